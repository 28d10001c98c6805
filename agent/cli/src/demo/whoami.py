"""The demo's web server. It responds with its own name and the client's address."""

import socket
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        client = self.client_address[0].removeprefix("::ffff:")
        self.send_response(200)
        self.end_headers()
        self.wfile.write(f"{socket.gethostname()} sees client {client}\n".encode())


class DualStackServer(ThreadingTCPServer):
    address_family = socket.AF_INET6


DualStackServer(("::", 80), Handler).serve_forever()
