"""The soak test's application. Its argument is the role: web, broken-web or worker.

The web service inserts rows, and the worker marks them as done. No request is retried.
"""

import ctypes
import os
import signal
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

ROLE = sys.argv[1]
DATABASE = (
    b"host=db user=postgres sslmode=disable gssencmode=disable "
    b"connect_timeout=15 keepalives_idle=5 tcp_user_timeout=15000"
)
COMMAND_OK, TUPLES_OK = 1, 2

libpq = ctypes.CDLL("libpq.so.5")
libpq.PQconnectdb.restype = libpq.PQexec.restype = ctypes.c_void_p
libpq.PQerrorMessage.restype = libpq.PQgetvalue.restype = ctypes.c_char_p


def query(sql):
    """Returns the first column, a row per line. Each call resolves the name and connects again."""
    connection = ctypes.c_void_p(libpq.PQconnectdb(DATABASE))
    result = ctypes.c_void_p(libpq.PQexec(connection, sql.encode()))
    try:
        if libpq.PQresultStatus(result) not in (COMMAND_OK, TUPLES_OK):
            raise OSError(" ".join(libpq.PQerrorMessage(connection).decode().split()))
        return b"\n".join(libpq.PQgetvalue(result, row, 0) for row in range(libpq.PQntuples(result)))
    finally:
        libpq.PQclear(result)
        libpq.PQfinish(connection)


def page(path):
    if ROLE == "broken-web":
        raise OSError("this release is broken")
    if path == "/version":
        return Path("/version").read_bytes()
    if path == "/rows":
        return query("SELECT id FROM orders")
    if path == "/done":
        return query("SELECT id FROM orders WHERE done")
    row = int(path.removeprefix("/write/"))
    return query(f"INSERT INTO orders VALUES ({row}) ON CONFLICT (id) DO UPDATE SET done = false")


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        try:
            body = page(self.path)
        except OSError as error:
            self.send_error(500, str(error))
            return
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_request(self, *_):
        pass


def work():
    while True:
        try:
            query("UPDATE orders SET done = true WHERE NOT done")
        except OSError as error:
            print(error, file=sys.stderr)
        time.sleep(2)


# There is no graceful shutdown, so only overlayd's drain protects requests.
signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
if ROLE == "worker":
    work()
else:
    ThreadingHTTPServer(("", 8000), Handler).serve_forever()
