"""Builds Ethernet frames with TCP or UDP, valid or with chosen defects."""

import struct
from dataclasses import dataclass

TCP, UDP = 6, 17


@dataclass
class Station:
    """An endpoint or a host. `ips` has its packed addresses by IP version."""

    name: str
    mac: bytes
    ips: dict[int, bytes]
    vni: int = 0


def ones_sum(data: bytes) -> int:
    """The Internet checksum (RFC 1071), before its final inversion."""
    return int.from_bytes(data + b"\0" * (len(data) % 2), "big") % 0xFFFF or 0xFFFF


def checksum(data: bytes, is_right: bool) -> bytes:
    """Never zero, which UDP reads as absent."""
    right = 0xFFFF - ones_sum(data)
    return struct.pack(">H", right or 0xFFFF if is_right else (right + 0x100) % 0xFFFF + 1)


@dataclass
class Frame:
    """The defaults give a valid frame. The fields that end in `_error` are added to the right value."""

    version: int
    protocol: int
    source_mac: bytes
    destination_mac: bytes
    source: bytes
    destination: bytes
    source_port: int
    destination_port: int
    payload: bytes = b""
    vlan: bytes = b""
    ethertype: int | None = None
    version_error: int = 0
    header_words: int | None = None
    tos: int = 0
    ttl: int = 64
    ident: int = 0
    # IPv4 flags and offset, or the same word of an IPv6 fragment header.
    fragment: int | None = None
    # IPv4 options, or the type of an IPv6 extension header.
    options: bytes = b""
    extension: int | None = None
    length_error: int = 0
    header_checksum_is_right: bool = True
    tcp_flags: int = 0x02
    tcp_words: int = 5
    udp_length_error: int = 0
    # "right", "wrong", "zero", or "partial" for checksum offload.
    checksum: str = "right"
    segment_size: int = 0
    padding: bytes = b""

    @classmethod
    def between(cls, source: Station, to: Station, version: int, protocol: int, ports: tuple[int, int]) -> "Frame":
        return cls(version, protocol, source.mac, to.mac, source.ips[version], to.ips[version], *ports)

    def headers_size(self) -> int:
        """Of the plain IP and transport headers."""
        return (20 if self.version == 4 else 40) + (20 if self.protocol == TCP else 8)

    def has_bad_checksum(self) -> bool:
        """Only UDP over IPv4 may omit its checksum."""
        return self.checksum == "wrong" or (self.checksum == "zero" and (self.version, self.protocol) != (4, UDP))

    def transport(self) -> bytes:
        head = struct.pack(">HH", self.source_port, self.destination_port)
        if self.protocol == TCP:
            head += struct.pack(">IIBBH", self.ident, 0, self.tcp_words << 4, self.tcp_flags, 8192)
            tail = b"\0\0" + self.payload
        else:
            head += struct.pack(">H", 8 + len(self.payload) + self.udp_length_error)
            tail = self.payload
        pseudo = self.source + self.destination + struct.pack(">HH", self.protocol, len(head) + 2 + len(tail))
        if self.checksum == "zero":
            return head + b"\0\0" + tail
        if self.checksum == "partial":
            return head + struct.pack(">H", ones_sum(pseudo)) + tail
        return head + checksum(pseudo + head + b"\0\0" + tail, self.checksum == "right") + tail

    def ipv4(self, body: bytes) -> bytes:
        words = 5 + len(self.options) // 4
        first = (4 + self.version_error) << 4 | (words if self.header_words is None else self.header_words)
        length = 4 * words + len(body) + self.length_error
        head = struct.pack(">BBHHHBB", first, self.tos, length, self.ident, self.fragment or 0, self.ttl, self.protocol)
        tail = self.source + self.destination + self.options
        return head + checksum(head + tail, self.header_checksum_is_right) + tail + body

    def ipv6(self, body: bytes) -> bytes:
        following = self.protocol
        if self.fragment is not None:
            following, body = 44, struct.pack(">BBHI", following, 0, self.fragment, self.ident) + body
        if self.extension is not None:
            following, body = self.extension, bytes([following, 0, 1, 0, 0, 0, 0, 0]) + body
        first = (6 + self.version_error) << 28 | self.tos << 20 | self.ident
        head = struct.pack(">IHBB", first, len(body) + self.length_error, following, self.ttl)
        return head + self.source + self.destination + body

    def encode(self) -> bytes:
        ethertype, packet = (0x0800, self.ipv4) if self.version == 4 else (0x86DD, self.ipv6)
        head = self.destination_mac + self.source_mac + self.vlan + struct.pack(">H", self.ethertype or ethertype)
        return head + packet(self.transport()) + self.padding

    def offload_header(self) -> bytes:
        """The `virtio_net_hdr` that a packet socket with `PACKET_VNET_HDR` takes before the frame."""
        if self.checksum != "partial":
            return bytes(10)
        start, offset = 34 if self.version == 4 else 54, 16 if self.protocol == TCP else 6
        kind = 0 if not self.segment_size else 1 if self.version == 4 else 4
        return struct.pack("=BBHHHH", 1, kind, 0, self.segment_size, start, offset)
