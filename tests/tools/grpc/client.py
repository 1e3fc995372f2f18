"""A gRPC client that tries every kind of call. Prints the name of each case that passes. Stops at the first failure."""

import queue
import sys
import time
from concurrent import futures

import grpc

channel = grpc.insecure_channel(
    sys.argv[1],
    options=[("grpc.max_receive_message_length", 32 << 20), ("grpc.default_authority", "grpc.example")],
)
grpc.channel_ready_future(channel).result(timeout=10)


def method(kind, name):
    return getattr(channel, kind)("/test.Test/" + name)


def case(name):
    def run(check):
        check()
        print(name, flush=True)

    return run


def error_of(call):
    try:
        call()
    except grpc.RpcError as error:
        return error
    raise AssertionError("the call did not fail")


def until(what, condition):
    start = time.monotonic()
    while not condition():
        assert time.monotonic() - start < 10, what
        time.sleep(0.02)


echo = method("unary_unary", "Echo")
cancelled_calls = method("unary_unary", "CancelledCalls")


@case("unary")
def _():
    response, call = echo.with_call(b"hello", timeout=10)
    assert response == b"hello"
    assert ("x-initial", "first") in call.initial_metadata(), call.initial_metadata()
    trailing = dict(call.trailing_metadata())
    assert trailing["x-trailing"] == "last" and trailing["x-bytes-bin"] == bytes(range(256)), trailing
    assert call.code() == grpc.StatusCode.OK


@case("empty and large messages (4 MiB)")
def _():
    for size in (0, 1, 16384, 65535, 65536, 4 << 20):
        message = bytes(index % 251 for index in range(1000)) * (size // 1000 + 1)
        assert echo(message[:size], timeout=30) == message[:size], size


@case("50 calls at once")
def _():
    with futures.ThreadPoolExecutor(50) as pool:
        messages = [str(number).encode() for number in range(1000)]
        assert list(pool.map(lambda message: echo(message, timeout=30), messages)) == messages


@case("server streaming")
def _():
    count = method("unary_stream", "Count")
    assert list(count(b"1000", timeout=30)) == [str(number).encode() for number in range(1000)]
    assert list(count(b"0", timeout=10)) == []


@case("client streaming")
def _():
    total = method("stream_unary", "Total")
    assert total((b"x" * size for size in range(1000)), timeout=30) == str(sum(range(1000))).encode()
    assert total(iter(()), timeout=10) == b"0"


@case("both streaming, an answer to each message")
def _():
    words = queue.Queue()
    answers = method("stream_stream", "Talk")(iter(words.get, None), timeout=30)
    for number in range(100):
        words.put(str(number).encode())
        assert next(answers) == b"answer to " + str(number).encode()
    words.put(None)
    assert list(answers) == []


@case("an error has a code, a text and metadata")
def _():
    error = error_of(lambda: method("unary_unary", "Fail")(b"", timeout=10))
    assert error.code() == grpc.StatusCode.FAILED_PRECONDITION and error.details() == "with ü and %", error
    assert dict(error.trailing_metadata())["x-why"] == "test"
    error = error_of(lambda: method("unary_unary", "Missing")(b"", timeout=10))
    assert error.code() == grpc.StatusCode.UNIMPLEMENTED, error


@case("a deadline ends the call on both sides")
def _():
    start = time.monotonic()
    error = error_of(lambda: method("unary_unary", "Slow")(b"deadline", timeout=3))
    assert error.code() == grpc.StatusCode.DEADLINE_EXCEEDED, error
    assert time.monotonic() - start < 20
    until("the server notices the deadline", lambda: b"deadline" in cancelled_calls(b"", timeout=10))


@case("a cancelled call ends on both sides")
def _():
    call = method("unary_unary", "Slow").future(b"cancel", timeout=30)
    until("the server has the call", lambda: b"cancel" in method("unary_unary", "SlowCalls")(b"", timeout=10))
    call.cancel()
    assert call.code() == grpc.StatusCode.CANCELLED
    until("the server notices the cancelled call", lambda: b"cancel" in cancelled_calls(b"", timeout=10))


@case("a cancelled stream ends on both sides")
def _():
    call = method("unary_stream", "Endless")(b"endless", timeout=30)
    assert [next(call) for _ in range(5)] == [b"0", b"1", b"2", b"3", b"4"]
    call.cancel()
    until("the server notices the cancelled stream", lambda: b"endless" in cancelled_calls(b"", timeout=10))


@case("metadata reaches the server")
def _():
    sent = (("x-one", "1"), ("x-two", "a, b"), ("x-bytes-bin", b"\x00\xff"))
    # The proxy adds fields about the client.
    received = eval(method("unary_unary", "Metadata")(b"", metadata=sent, timeout=10))
    received = [field for field in received if "forwarded" not in field[0] and field[0] not in ("x-real-ip", "x-request-id")]
    assert received == sorted(sent), received


@case("too large metadata is refused, and the connection stays usable")
def _():
    error = error_of(lambda: echo(b"", metadata=(("x-large", "x" * (1 << 20)),), timeout=10))
    assert error.code() in (
        grpc.StatusCode.RESOURCE_EXHAUSTED,
        grpc.StatusCode.UNAVAILABLE,
        grpc.StatusCode.INTERNAL,
        grpc.StatusCode.UNKNOWN,
    ), error
    error = error_of(lambda: echo(b"", metadata=(("x-large", "x" * 40000),), timeout=10))
    assert error.code() != grpc.StatusCode.OK
    assert echo(b"still here", timeout=10, wait_for_ready=True) == b"still here"


print("all", flush=True)
