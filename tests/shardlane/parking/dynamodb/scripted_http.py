"""The request handler of a loopback server that stands in for DynamoDB."""

import json
from http.server import BaseHTTPRequestHandler


class Handler(BaseHTTPRequestHandler):
    """Appends each request to ``server.requests``, and replies with ``server.respond()``."""

    def do_POST(self):
        size = int(self.headers["Content-Length"])
        if len(body := self.rfile.read(size)) < size:
            return
        self.server.requests.append(json.loads(body))
        status, response = self.server.respond()
        self.send_response(status)
        if isinstance(response, bytes):
            self.send_header("Content-Length", str(len(response)))
        self.end_headers()
        self.wfile.write(response if isinstance(response, bytes) else json.dumps(response).encode())

    def log_message(self, *args):
        pass
