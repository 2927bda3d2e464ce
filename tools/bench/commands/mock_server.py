"""A chat server on loopback that answers at once, so that only its clients' cost is measured."""

import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Handler(BaseHTTPRequestHandler):
    """The handler of every request. Its one reply serves as an answer and as a judge's verdict."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self) -> None:
        self._send({"data": [{"id": "mock", "owned_by": "mock"}]})

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["content-length"]))
        message = {"content": "Yes <score>0.9</score>"}
        self._send({"choices": [{"message": message, "finish_reason": "stop"}]})

    def log_message(self, format: str, *args: object) -> None:
        """Log nothing."""

    def _send(self, values: object) -> None:
        body = json.dumps(values).encode()
        self.send_response(200)
        self.send_header("content-type", "application/json")
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


class Server(ThreadingHTTPServer):
    """A server whose queue holds all connections that a client opens at once."""

    request_queue_size = 256


def start() -> str:
    """Serve until this process exits, and return the base URL."""
    server = Server(("127.0.0.1", 0), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return f"http://127.0.0.1:{server.server_port}/v1"
