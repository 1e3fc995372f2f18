"""A gRPC server without .proto files: all methods take and return bytes. Prints its port once it listens.
With the files of a key and a chain as arguments, it speaks TLS."""

import sys
import time
from concurrent import futures

import grpc


def echo(request, context):
    context.send_initial_metadata((("x-initial", "first"),))
    context.set_trailing_metadata((("x-trailing", "last"), ("x-bytes-bin", bytes(range(256)))))
    return request


def fail(request, context):
    context.set_trailing_metadata((("x-why", "test"),))
    context.abort(grpc.StatusCode.FAILED_PRECONDITION, "with ü and %")


def slow(request, context):
    # The callback runs when the client cancels the call or its deadline passes.
    ended = []
    context.add_callback(lambda: ended.append(True))
    begun.append(request)
    for _ in range(3000):
        if ended:
            cancelled.append(request)
            break
        time.sleep(0.02)
    return request


def count(request, context):
    for number in range(int(request)):
        yield str(number).encode()


def endless(request, context):
    number = 0
    context.add_callback(lambda: cancelled.append(request))
    while context.is_active():
        yield str(number).encode()
        number += 1
        time.sleep(0.01)


def late(request, context):
    time.sleep(int(request))
    yield b"late"


def total(requests, context):
    return str(sum(len(request) for request in requests)).encode()


def talk(requests, context):
    for request in requests:
        yield b"answer to " + request


def metadata(request, context):
    return repr(sorted((key, value) for key, value in context.invocation_metadata() if key.startswith("x-"))).encode()


def slow_calls(request, context):
    return b",".join(begun)


def cancelled_calls(request, context):
    return b",".join(sorted(cancelled))


# The requests of slow calls that have begun.
begun = []
# The requests of calls that the client has cancelled.
cancelled = []
handlers = {
    "Echo": grpc.unary_unary_rpc_method_handler(echo),
    "Fail": grpc.unary_unary_rpc_method_handler(fail),
    "Slow": grpc.unary_unary_rpc_method_handler(slow),
    "SlowCalls": grpc.unary_unary_rpc_method_handler(slow_calls),
    "Count": grpc.unary_stream_rpc_method_handler(count),
    "Endless": grpc.unary_stream_rpc_method_handler(endless),
    "Late": grpc.unary_stream_rpc_method_handler(late),
    "Total": grpc.stream_unary_rpc_method_handler(total),
    "Talk": grpc.stream_stream_rpc_method_handler(talk),
    "Metadata": grpc.unary_unary_rpc_method_handler(metadata),
    "CancelledCalls": grpc.unary_unary_rpc_method_handler(cancelled_calls),
}
server = grpc.server(
    futures.ThreadPoolExecutor(max_workers=32), options=[("grpc.max_receive_message_length", 32 << 20)]
)
server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("test.Test", handlers),))
if sys.argv[1:]:
    pair = [open(file, "rb").read() for file in sys.argv[1:]]
    port = server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([pair]))
else:
    port = server.add_insecure_port("127.0.0.1:0")
server.start()
print(port, flush=True)
server.wait_for_termination()
