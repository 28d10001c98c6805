"""An HTTP server on port 80: ADDRESS MODE. The address * listens in both families.

serve: responds. hang: never accepts. overflow: never accepts, and its accept queue is full.
"""

import contextlib
import signal
import socket
import sys

address, mode = sys.argv[1:]
server = socket.create_server(
    (address.replace("*", "::"), 80),
    family=socket.AF_INET if "." in address else socket.AF_INET6,
    backlog=0 if mode == "overflow" else 128,
    dualstack_ipv6=address == "*",
)
if mode == "overflow":
    queued = socket.create_connection(("127.0.0.1", 80))
if mode != "serve":
    signal.pause()
while True:
    with contextlib.suppress(OSError), server.accept()[0] as client:
        client.settimeout(1)
        if client.recv(4096):
            client.sendall(b"HTTP/1.0 204 No Content\r\n\r\n")
