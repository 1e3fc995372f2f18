"""Validates recorded HTTP requests against one API specification (OpenAPI 3 or Swagger 2).

Usage: validate_requests.py SPECIFICATION.json < REQUESTS

Each line of the input is a request as tests/support/specification.rs records it. Each line of the output is `valid`, or
the reason why that request is not. Unknown fields and query parameters are invalid, even if the specification tolerates
them: most do, so a misspelled optional field would pass.
"""

import json
import sys
from urllib.parse import parse_qsl, unquote, urlsplit

from jsonschema import Draft202012Validator, FormatChecker
from jsonschema.exceptions import best_match

# Cloudflare has one schema for a new record and for the response, so it requires these fields, which the server sets.
# lexicon's recording `create_record_for_A` shows that a request needs none of them.
RESPONSE_FIELDS = {"id", "proxiable", "created_on", "modified_on"}

with open(sys.argv[1], encoding="utf-8") as file:
    SPECIFICATION = json.load(file)


class Invalid(Exception):
    """The reason why a request does not fit the specification."""


def resolve(item):
    """Follows `$ref` until it reaches an item of the specification."""
    while "$ref" in item:
        pointer = unquote(item["$ref"])
        item = SPECIFICATION
        for key in pointer.split("/")[1:]:
            item = item[int(key)] if isinstance(item, list) else item[key.replace("~1", "/").replace("~0", "~")]
    return item


def strict_schema(schema, is_branch=False):
    """Converts a schema of OpenAPI to a JSON Schema that refuses unknown fields.

    A branch of `allOf`, `anyOf` or `oneOf` stays open, because it lists only some of the object's fields.
    """
    schema = dict(resolve(schema))

    if schema.pop("nullable", False) and "type" in schema:
        schema["type"] = [schema["type"], "null"]

    if "required" in schema:
        schema["required"] = [name for name in schema["required"] if name not in RESPONSE_FIELDS]

    for keyword in schema.keys() & {"allOf", "anyOf", "oneOf"}:
        schema[keyword] = [strict_schema(branch, is_branch=True) for branch in schema[keyword]]
    for keyword in schema.keys() & {"items", "additionalProperties"}:
        if isinstance(schema[keyword], dict):
            schema[keyword] = strict_schema(schema[keyword])
    if "properties" in schema:
        schema["properties"] = {name: strict_schema(field) for name, field in schema["properties"].items()}

    if not is_branch:
        schema["unevaluatedProperties"] = False
    return schema


def check_value(place, value, schema):
    validator = Draft202012Validator(strict_schema(schema), format_checker=FormatChecker(["ipv4", "ipv6"]))
    error = best_match(validator.iter_errors(value))
    if error:
        raise Invalid(f"{place}{error.json_path[1:]}: {error.message}")


def match_path(template, path):
    """Returns the values of the template's variables, or None if the path does not fit it."""
    expected = template.split("/")
    actual = path.split("/")
    if len(expected) != len(actual):
        return None

    variables = {}
    for pattern, segment in zip(expected, actual):
        if pattern.startswith("{") and segment:
            variables[pattern.strip("{}")] = unquote(segment)
        elif pattern != segment:
            return None
    return variables


def find_path(path):
    """Returns the specification's item for a path, and the values of its variables."""
    base = SPECIFICATION.get("basePath") or urlsplit(SPECIFICATION["servers"][0]["url"]).path
    matches = [(item, match_path(base + template, path)) for template, item in SPECIFICATION["paths"].items()]
    matches = [(item, variables) for item, variables in matches if variables is not None]
    if not matches:
        raise Invalid("unknown path")

    # Prefer literal segments: `/zones/actions/7` also fits a template for the zone named `actions`.
    return min(matches, key=lambda match: len(match[1]))


def check_parameters(place, given, parameters):
    """Checks the pairs of name and text in `given`. `place` is `path` or `query`."""
    known = {parameter["name"]: parameter for parameter in parameters if parameter["in"] == place}

    for name, parameter in known.items():
        if parameter.get("required") and name not in dict(given):
            raise Invalid(f"{place} lacks {name}")

    for name, text in given:
        if name not in known:
            raise Invalid(f"unknown {place} parameter {name}")

        # Swagger 2 has the type in the parameter itself.
        schema = resolve(known[name].get("schema") or {"type": known[name]["type"]})
        check_value(f"{place} parameter {name}", typed(text, schema), schema)


def typed(text, schema):
    """Converts the text of a parameter to the type of its schema. Returns it unchanged if that fails."""
    if schema.get("type") == "array":
        return [typed(text, resolve(schema["items"]))]
    if schema.get("type") not in ("integer", "number", "boolean"):
        return text

    try:
        return json.loads(text)
    except ValueError:
        return text


def check_body(request, operation, parameters):
    # Swagger 2 describes the body as a parameter.
    description = next((parameter for parameter in parameters if parameter["in"] == "body"), {})
    schema = description.get("schema")
    if "requestBody" in operation:
        description = resolve(operation["requestBody"])
        schema = description["content"].get("application/json", {}).get("schema")

    if not request["body"]:
        if schema and description.get("required"):
            raise Invalid("the body is missing")
        return

    if not schema:
        raise Invalid("the operation has no body")
    if request["content_type"] != "application/json":
        raise Invalid("the content type is not application/json")
    check_value("body", json.loads(request["body"]), schema)


def check_request(request):
    target = urlsplit(request["target"])
    item, variables = find_path(target.path)
    operation = item.get(request["method"].lower())
    if not operation:
        raise Invalid("unknown method")

    parameters = [resolve(parameter) for parameter in item.get("parameters", []) + operation.get("parameters", [])]
    check_parameters("path", list(variables.items()), parameters)
    check_parameters("query", parse_qsl(target.query, keep_blank_values=True), parameters)
    check_body(request, operation, parameters)


for line in sys.stdin:
    try:
        check_request(json.loads(line))
        print("valid")
    except Invalid as reason:
        print(reason)
