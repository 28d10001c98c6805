"""Sends one packet of each kind to each address, and prints their labels.

Its arguments are the client's name and the addresses. A packet ends with `#CLIENT FAMILY KIND`.
"""

import socket
import struct
import sys
from socket import IPPROTO_IP, IPPROTO_IPV6

PORT, OTHER_PORT = 90, 91
SCTP, EXPERIMENTAL = 132, 253
SO_NO_CHECK = 11
# Wherever a parser mistakes these bytes for ports, it finds the allowed one.
DECOY = struct.pack(">H", PORT)
# An experimental IPv4 option (RFC 4727), and an IPv6 extension header with only padding.
OPTION = b"\x1e\x04" + DECOY
EXTENSION = b"\0\0\1\4\0\0\0\0"
# The socket options of each kind of datagram.
HEADERS = {
    socket.AF_INET: {
        "plain": [],
        "options": [(IPPROTO_IP, socket.IP_OPTIONS, OPTION)],
        "no checksum": [(socket.SOL_SOCKET, SO_NO_CHECK, 1)],
    },
    socket.AF_INET6: {
        "plain": [],
        "hop-by-hop options": [(IPPROTO_IPV6, socket.IPV6_HOPOPTS, EXTENSION)],
        "destination options": [(IPPROTO_IPV6, socket.IPV6_DSTOPTS, EXTENSION)],
    },
}
TTL = {socket.AF_INET: (IPPROTO_IP, socket.IP_TTL), socket.AF_INET6: (IPPROTO_IPV6, socket.IPV6_UNICAST_HOPS)}
GROUPS = {
    socket.AF_INET: {"multicast": "224.0.0.1", "broadcast": "255.255.255.255"},
    socket.AF_INET6: {"multicast": "ff02::1"},
}


def crc32c(data: bytes) -> int:
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    return crc ^ 0xFFFFFFFF


def sctp_init(text: bytes) -> bytes:
    """A valid INIT (RFC 9260, section 3.3.2), with `text` in a parameter that receivers skip."""
    text += b" " * (-len(text) % 4)
    parameter = struct.pack(">HH", 0x8FFF, 4 + len(text)) + text
    chunk = struct.pack(">BBHIIHHI", 1, 0, 20 + len(parameter), 1, 65535, 1, 1, 1) + parameter
    head = struct.pack(">HHI", 40000, PORT, 0)
    return head + struct.pack("<I", crc32c(head + bytes(4) + chunk)) + chunk


class Sender:
    def __init__(self, client: str, address: str) -> None:
        self.client, self.address = client, address
        self.family = socket.AF_INET6 if ":" in address else socket.AF_INET

    def label(self, kind: str) -> bytes:
        text = f"{self.client} {self.family.name} {kind}"
        print(text)
        return f"#{text}".encode()

    def datagram(self, data: bytes, to: tuple[str, int], options: list) -> None:
        with socket.socket(self.family, socket.SOCK_DGRAM) as opened:
            for option in options:
                opened.setsockopt(*option)
            opened.sendto(data, to)

    def raw(self, protocol: int, data: bytes) -> None:
        with socket.socket(self.family, socket.SOCK_RAW, protocol) as opened:
            opened.sendto(data, (self.address, 0))

    def send_all(self) -> None:
        """The packets that more policies allow go last, so that they arrive after any leak."""
        for kind, group in GROUPS[self.family].items():
            self.datagram(self.label(kind), (group, PORT), [(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)])
        self.raw(SCTP, sctp_init(self.label("SCTP")))
        self.raw(EXPERIMENTAL, DECOY * 4 + self.label("protocol 253"))
        for ttl in [1, 2, 3]:
            label = self.label(f"port {PORT}, TTL {ttl}")
            self.datagram(label, (self.address, PORT), [(*TTL[self.family], ttl)])
        for port in [OTHER_PORT, PORT]:
            for kind, options in HEADERS[self.family].items():
                to = (self.address, port)
                self.datagram(self.label(f"port {port}, {kind}"), to, options)
                self.datagram(DECOY * 800 + self.label(f"port {port}, {kind}, fragmented"), to, options)


if __name__ == "__main__":
    for address in sys.argv[2:]:
        Sender(sys.argv[1], address).send_all()
