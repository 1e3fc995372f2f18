"""Compares recorded requests to AWS with those that botocore builds, and exits with status 1 if one differs.

Usage: compare_botocore.py SERVICE CALLS

CALLS is a JSON array. Each has an `operation` with `parameters`, and the recorded `line`, `headers` and `body`.
The credentials and the region come from the environment. Nothing is sent.

The order of parameters, their escaping and the content type may differ, and a signature covers these too. So botocore
signs the recorded bytes, for the region and the service that it chose for its own request.
"""

import json
import sys
from urllib.parse import parse_qsl, urlsplit
from xml.etree.ElementTree import canonicalize

import botocore.session
from botocore import xform_name
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest

SESSION = botocore.session.get_session()
CLIENT = SESSION.create_client(sys.argv[1])


class Built(Exception):
    """Carries a finished request out of botocore, before it is sent."""


def intercept(request, **_):
    raise Built(request)


def in_model_order(value, shape):
    """Orders the keys of parameters as AWS's model does, because botocore writes XML elements in the given order."""
    if shape.type_name == "list":
        return [in_model_order(item, shape.member) for item in value]
    if shape.type_name != "structure":
        return value

    names = sorted(value, key=list(shape.members).index)
    return {name: in_model_order(value[name], shape.members[name]) for name in names}


def build(operation, parameters):
    parameters = in_model_order(parameters, CLIENT.meta.service_model.operation_model(operation).input_shape)
    try:
        getattr(CLIENT, xform_name(operation))(**parameters)
    except Built as built:
        return built.args[0]


def meaning(method, url, body):
    """Returns a request in a form that does not depend on the order of parameters or on their escaping."""
    url = urlsplit(url)
    body = body.decode() if isinstance(body, bytes) else body or ""
    content = canonicalize(body) if body.startswith("<") else sorted(parse_qsl(body, keep_blank_values=True))
    return method, url.path, sorted(parse_qsl(url.query, keep_blank_values=True)), content


def authorization(method, target, headers, body, model):
    """Returns botocore's `Authorization` header for a recorded request. `model` is botocore's own request."""
    _, _, region, service, _ = model.headers["Authorization"].decode().split(",")[0].split("/")
    signer = SigV4Auth(SESSION.get_credentials(), service, region)

    signed = {name: value for name, value in headers.items() if name.startswith("x-amz-") or name == "content-type"}
    request = AWSRequest(method, f"http://{headers['host']}{target}", signed, body.encode())

    # Take the steps of `add_auth` one by one, because it would use the current time.
    request.context["timestamp"] = headers["x-amz-date"]
    text = signer.string_to_sign(request, signer.canonical_request(request))
    signer._inject_signature_to_request(request, signer.signature(text, request))
    return request.headers["Authorization"]


def assert_equal(operation, ours, theirs):
    if ours != theirs:
        sys.exit(f"{operation} differs:\n  scrimp:   {ours}\n  botocore: {theirs}")


CLIENT.meta.events.register("before-send", intercept)
for call in json.loads(sys.argv[2]):
    operation = call["operation"]
    model = build(operation, call["parameters"])
    method, target, _ = call["line"].split(" ")
    headers = dict(call["headers"])

    assert_equal(operation, meaning(method, target, call["body"]), meaning(model.method, model.url, model.body))
    assert_equal(operation, headers["x-amz-security-token"], model.headers["X-Amz-Security-Token"].decode())
    assert_equal(operation, headers["authorization"], authorization(method, target, headers, call["body"], model))
