"""A WebSocket server, and clients that hold one idle connection each. See domains.rs.

connections.py serve ADDRESS         echoes WebSocket messages at $PORT
connections.py websocket HOST PATH   holds a WebSocket
connections.py redis                 holds a transaction in Redis
connections.py postgres              holds a transaction in Postgres

A client prints `open`, and waits for the file /tmp/finish. It then uses its connection again, and prints `kept`.
"""
import base64, hashlib, http.server, os, socket, ssl, sys, time


class Chat(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        key = self.headers["sec-websocket-key"]
        if not key:
            self.wfile.write(b"HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nchat\n")
            return

        accept = base64.b64encode(hashlib.sha1((key + "258EAFA5-E914-47DA-95CA-C5AB0DC85B11").encode()).digest())
        self.wfile.write(b"HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\n")
        self.wfile.write(b"sec-websocket-accept: " + accept + b"\r\n\r\n")

        # The client sends only short frames with a mask of zeros.
        while head := self.rfile.read(6):
            length = head[1] & 127
            self.wfile.write(bytes([head[0], length]) + self.rfile.read(length))
        self.close_connection = True


def serve(address):
    http.server.ThreadingHTTPServer((address, int(os.environ["PORT"])), Chat).serve_forever()


def hold():
    print("open", flush=True)
    while not os.path.exists("/tmp/finish"):
        time.sleep(0.1)


def exchange(stream, request, expected):
    stream.write(request)
    stream.flush()
    response = stream.read(len(expected))
    assert response == expected, response


def websocket(host, path):
    tls = ssl.create_default_context().wrap_socket(socket.create_connection((host, 443), 30), server_hostname=host)
    stream = tls.makefile("rwb")
    head = (
        f"GET {path} HTTP/1.1\r\nhost: {host}\r\nconnection: upgrade\r\nupgrade: websocket\r\n"
        "sec-websocket-version: 13\r\nsec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
    )
    exchange(stream, head.encode(), b"HTTP/1.1 101")
    while stream.readline().strip():
        pass

    exchange(stream, b"\x81\x83\0\0\0\0one", b"\x81\x03one")
    hold()
    exchange(stream, b"\x81\x83\0\0\0\0two", b"\x81\x03two")


def redis():
    stream = socket.create_connection(("127.0.0.1", 6379), 30).makefile("rwb")
    exchange(stream, b"MULTI\r\nINCR orders\r\n", b"+OK\r\n+QUEUED\r\n")
    hold()
    exchange(stream, b"EXEC\r\n", b"*1\r\n:1\r\n")


def postgres():
    import psycopg2

    database = psycopg2.connect("postgresql://shop:CHANGE-ME@127.0.0.1/shop")
    database.cursor().execute("CREATE TABLE held (id int)")
    hold()
    database.commit()


globals()[sys.argv[1]](*sys.argv[2:])
print("kept")
