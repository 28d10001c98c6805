"""Fills or flushes the conntrack table of this network namespace, over ctnetlink.

fill    keeps the table at its limit until the process is killed, and prints "full" when it gets there
flush   deletes all entries

nf_conntrack_max is machine-wide, so a test must not lower it, but each namespace has its own count. The entries
are assured, so the kernel cannot evict them to make room. They share the machine's hash table, so dumps in other
namespaces are slower until the flush.
"""

import itertools
import socket
import struct
import sys
import time
from pathlib import Path

NETLINK_NETFILTER = 12
CT_NEW, CT_DELETE = 0x100, 0x102
REQUEST, ACK, CREATE = 0x1, 0x4, 0x400
NESTED = 0x8000
TUPLE_ORIG, TUPLE_REPLY, STATUS, TIMEOUT = 1, 2, 3, 7
TUPLE_IP, TUPLE_PROTO = 1, 2
SEEN_REPLY, ASSURED, CONFIRMED = 0x2, 0x4, 0x8
BATCH = 256
# About 1 GiB of kernel memory.
MAX_ENTRIES = 1 << 21


def attribute(kind: int, data: bytes) -> bytes:
    return struct.pack("HH", 4 + len(data), kind) + data + bytes(-len(data) % 4)


def nested(kind: int, *values: bytes) -> bytes:
    """A nested attribute whose members have the types 1, 2 and so on."""
    return attribute(NESTED | kind, b"".join(attribute(n, value) for n, value in enumerate(values, 1)))


def message(kind: int, flags: int, family: int, body: bytes) -> bytes:
    return struct.pack("IHHIIBxxx", 20 + len(body), kind, REQUEST | flags, 0, 0, family) + body


def entry(client: bytes) -> bytes:
    """A request to create the entry of a UDP flow. No packet is sent."""
    server, port = socket.inet_aton("198.51.100.9"), struct.pack("!H", 9)
    udp = nested(TUPLE_PROTO, bytes([socket.IPPROTO_UDP]), port, port)
    body = attribute(NESTED | TUPLE_ORIG, nested(TUPLE_IP, client, server) + udp)
    body += attribute(NESTED | TUPLE_REPLY, nested(TUPLE_IP, server, client) + udp)
    body += attribute(STATUS, struct.pack("!I", SEEN_REPLY | ASSURED | CONFIRMED))
    body += attribute(TIMEOUT, struct.pack("!I", 120))
    return message(CT_NEW, CREATE, socket.AF_INET, body)


def sysctl(name: str) -> int:
    return int(Path(f"/proc/sys/net/netfilter/nf_conntrack_{name}").read_text())


def fill(netlink: socket.socket) -> None:
    limit = sysctl("max")
    if not 0 < limit <= MAX_ENTRIES:
        sys.exit(f"nf_conntrack_max is {limit}, and this test fills at most {MAX_ENTRIES} entries")
    placeholder = b"addr"
    template = entry(placeholder)
    for first in itertools.count(int.from_bytes(socket.inet_aton("100.64.0.0"), "big"), BATCH):
        clients = (address.to_bytes(4, "big") for address in range(first, first + BATCH))
        netlink.send(b"".join(template.replace(placeholder, client) for client in clients))
        # Older entries still expire or are evicted, and each frees a slot.
        while sysctl("count") >= limit:
            print("full", flush=True)
            time.sleep(0.05)


def flush(netlink: socket.socket) -> None:
    netlink.send(message(CT_DELETE, ACK, socket.AF_UNSPEC, b""))
    (error,) = struct.unpack_from("i", netlink.recv(4096), 16)
    if error:
        sys.exit(f"cannot flush the table: errno {-error}")


with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER) as connection:
    {"fill": fill, "flush": flush}[sys.argv[1]](connection)
