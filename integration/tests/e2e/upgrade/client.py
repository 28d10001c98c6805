"""Runs probes in a loop, prints a line after each round, and exits at the first failure.

Each argument is KIND:HOST:PORT:

hold      one connection, opened at the start, answers in every round
connect   the name resolves, and a new connection answers
deny      a new connection fails
"""

import socket
import sys
import time

TIMEOUT = 10


def exchange(connection):
    connection.sendall(b"x")
    if not connection.recv(99):
        raise ConnectionError("closed by the peer")


def probe(kind, address, held):
    if kind == "hold":
        if address not in held:
            held[address] = socket.create_connection(address, TIMEOUT)
        exchange(held[address])
    elif kind == "connect":
        with socket.create_connection(address, TIMEOUT) as connection:
            exchange(connection)
    else:
        try:
            socket.create_connection(address, 0.2).close()
        except OSError:
            return
        raise ConnectionError("the connection was allowed")


def main():
    held = {}
    while True:
        for argument in sys.argv[1:]:
            kind, host, port = argument.split(":")
            try:
                probe(kind, (host, int(port)), held)
            except OSError as error:
                sys.exit(f"{argument}: {error!r}")
        print("round", flush=True)
        time.sleep(0.05)


main()
