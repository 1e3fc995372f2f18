"""A gRPC client that prints the message of a server stream that is silent at first. Arguments: address and seconds."""

import sys

import grpc

for message in grpc.insecure_channel(sys.argv[1]).unary_stream("/test.Test/Late")(sys.argv[2].encode(), timeout=30):
    print(message.decode())
