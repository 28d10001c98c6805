"""Generates the test's frames from a seed: valid ones, and others with one or two mutations."""

import random
import struct
from dataclasses import dataclass
from itertools import product
from typing import Iterator

from frames import TCP, UDP, Frame, Station

PORT, VXLAN_PORT, MTU = 9000, 7948, 1400
# Source and destination. A frame from a remote endpoint is sent to host 1 as VXLAN.
ROUTES = [("sender", "local"), ("sender", "remote"), ("remote", "local"), ("other-remote", "other-local")]
# Routes that are isolated, encrypted or invalid.
SPECIAL_ROUTES = [
    ("sender", "isolated-local"), ("sender", "isolated-remote"), ("isolated-local", "local"),
    ("isolated-local", "remote"), ("remote", "isolated-local"), ("isolated-remote", "local"),
    ("secret-local", "secret-remote"), ("secret-remote", "secret-local"),
    ("sender", "other-local"), ("sender", "other-remote"), ("remote", "other-local"), ("remote", "secret-local"),
    ("sender", "sender"), ("remote", "isolated-remote"), ("remote", "remote"),
]


@dataclass
class Case:
    """A frame, with the outer headers that it has if it arrives from the fabric."""

    number: int
    source: Station
    destination: Station
    inner: Frame
    outer: Frame
    vni: int
    vxlan_flags: int = 0x0800_0000
    vxlan_reserved: int = 0
    kind: str = "valid"

    def is_vxlan(self) -> bool:
        return self.source.name.endswith("remote")

    def tag(self) -> bytes:
        """Starts the payload, and identifies the case wherever its frame appears."""
        return b"ovt#%06d" % self.number

    def encode(self) -> bytes:
        if not self.is_vxlan():
            return self.inner.offload_header() + self.inner.encode()
        header = struct.pack(">II", self.vxlan_flags, self.vni << 8 | self.vxlan_reserved)
        self.outer.payload = header + self.inner.encode()
        return self.outer.offload_header() + self.outer.encode()

    def __str__(self) -> str:
        transport = "TCP" if self.inner.protocol == TCP else "UDP"
        route = f"{self.source.name} to {self.destination.name}"
        return f"case {self.number} ({self.kind}; {transport}, IPv{self.inner.version}, {route})"


class Generator:
    def __init__(self, seed: int, stations: dict[str, Station], underlay: int) -> None:
        """`underlay` is the IP version that the hosts use for VXLAN."""
        self.random, self.stations, self.underlay = random.Random(seed), stations, underlay
        self.cases: list[Case] = []

    def plain(self, route: tuple[str, str], protocol: int = 0, version: int = 0) -> Case:
        """Each case is a flow of its own, so that neither GRO nor conntrack relates it to another."""
        number, pick = len(self.cases) + 1, self.random.choice
        source, to = (self.stations[name] for name in route)
        version, protocol = version or pick([4, 6]), protocol or pick([TCP, UDP])
        inner = Frame.between(source, to, version, protocol, (10000 + number, PORT))
        h1, h2 = self.stations["h1"], self.stations["h2"]
        outer = Frame.between(h2, h1, self.underlay, UDP, (40000 + number, VXLAN_PORT))
        inner.ident = outer.ident = number
        outer.checksum = pick(["right", "zero"]) if self.underlay == 4 else "right"
        case = Case(number, source, to, inner, outer, source.vni)
        inner.payload = case.tag() + self.random.randbytes(pick([0, 1, 30, 200, 1000]))
        self.cases.append(case)
        return case

    def generate(self, rounds: int) -> list[Case]:
        """Each round adds two valid frames for each route, and five with two random mutations."""
        pick = self.random.choice
        for route in ROUTES * 2 * rounds:
            frame = self.plain(route).inner
            frame.tcp_flags, frame.ttl = pick([0x02, 0x10, 0x12, 0x18, 0x11, 0x04]), pick([1, 64, 255])
            frame.fragment = pick([0, 0x4000]) if frame.version == 4 else None
            if pick([True, False, False]):
                frame.payload = frame.payload.ljust(MTU - frame.headers_size(), b".")
        for route in SPECIAL_ROUTES * 16:
            case = self.plain(route)
            case.kind, case.inner.destination_port = "special route", pick([PORT, PORT + 1])
        for route in ROUTES[:2] * 20:
            case = self.plain(route)
            case.kind, case.inner.checksum = "checksum offload", "partial"
        for inner, outer in product(range(4), range(4)):
            for version in [4, 6]:
                case = self.plain(("remote", "local"), version=version)
                case.kind, case.inner.tos, case.outer.tos = f"ECN {inner} in {outer}", inner, outer
        for inner, outer in product(["right", "wrong", "zero"], ["right", "wrong"] * 4):
            case = self.plain(("remote", "local"))
            case.kind, case.inner.checksum, case.outer.checksum = f"checksum {inner} in {outer}", inner, outer
        for route in ROUTES[:2] * 20:
            case = self.plain(route, TCP)
            frame, size = case.inner, pick([500, MTU - case.inner.headers_size()])
            case.kind, frame.checksum, frame.segment_size = f"segments of {size}", "partial", size
            frame.tcp_flags, frame.payload = 0x18, frame.payload.ljust(3000, b".")
        for route in ROUTES[:3]:
            for version in [4, 6]:
                # The list of mutations depends only on the route and the IP version.
                count = len(list(self.mutations(self.plain(route, version=version))))
                for index, protocol in product(range(count), [TCP, UDP]):
                    self.mutate(self.plain(route, protocol, version), index)
        for route in ROUTES * 5 * rounds:
            self.mutate(self.mutate(self.plain(route)))
        return list(self.cases)

    def mutate(self, case: Case, index: int | None = None) -> Case:
        options = list(self.mutations(case))
        target, changes = self.random.choice(options) if index is None else options[index]
        vars(target).update(changes)
        prefix = "outer " if target is case.outer else ""
        kind = prefix + " and ".join(f"{name}={describe(value)}" for name, value in changes.items())
        case.kind = kind if case.kind == "valid" else f"{case.kind}, {kind}"
        return case

    def mutations(self, case: Case) -> Iterator[tuple[object, dict]]:
        """Every mutation that applies, as the object to change and its new fields."""
        inner = case.inner
        choices = [(inner, self.header_defects(inner)), (inner, self.inner_defects(case))]
        if case.is_vxlan():
            choices += [(case.outer, self.header_defects(case.outer)), (case.outer, self.outer_defects(case))]
            vnis = [self.stations[name].vni for name in ["local", "other-local", "secret-local"]] + [0, 7]
            choices.append((case, {
                "vni": [vni for vni in vnis if vni != case.source.vni],
                "vxlan_flags": [0, 0x0C00_0000, 0x8800_0000, 0x0800_0001, 0x0880_0000],
                "vxlan_reserved": [1],
            }))
        for target, fields in choices:
            yield from ((target, {name: value}) for name, values in fields.items() for value in values)
        for name in ["local", "isolated-local", "isolated-remote", "other-remote"]:
            other = self.stations[name]
            yield inner, {"source_mac": other.mac, "source": other.ips[inner.version]}
        if case.is_vxlan():
            version = 4 if self.underlay == 6 else 6
            source, to = (self.stations[name].ips[version] for name in ["h2", "h1"])
            yield case.outer, {"version": version, "source": source, "destination": to, "checksum": "right"}

    def header_defects(self, frame: Frame) -> dict[str, list]:
        """For inner and outer headers alike."""
        common = {
            "vlan": [b"\x81\x00\x00\x05", b"\x81\x00\x00\x00", b"\x88\xa8\x00\x05"],
            "ethertype": [0x88B5, 0x86DD if frame.version == 4 else 0x0800],
            "version_error": [1],
            "tos": [1, 2, 3, 0xB8],
            "ttl": [0],
            "length_error": [-8, -1, 1, 300],
            "udp_length_error": [-8, -1, 1],
            "checksum": ["wrong", "zero" if frame.checksum == "right" else "right"],
            "protocol": [136],
            "padding": [bytes(4), b"pad"],
        }
        if frame.version == 6:
            return common | {"fragment": [0, 1, 8], "extension": [0, 43, 60]}
        return common | {
            "fragment": [0x2000, 1, 0x8000],
            "options": [b"\1\1\1\0"],
            "header_words": [4, 6],
            "header_checksum_is_right": [False],
        }

    def inner_defects(self, case: Case) -> dict[str, list]:
        frame = case.inner
        others = [self.stations[name] for name in ["sender", "local", "remote", "isolated-local", "other-local"]]
        macs = [other.mac for other in others] + [b"\2\0\0\0\0\x99", b"\xff" * 6, bytes(6)]
        own = case.source.ips[frame.version]
        addresses = [other.ips[frame.version] for other in others] + [own[:-1] + b"\x63", bytes(len(own))]
        # A packet socket refuses what exceeds the MTU, so only VXLAN can carry it.
        excess = [1, 4, 5, 30] if case.is_vxlan() else []
        return {
            "source_mac": macs,
            "destination_mac": macs,
            "source": addresses,
            "destination": addresses,
            "source_port": [67, 68, 546, 547, 0],
            "destination_port": [67, 68, 546, 547, VXLAN_PORT],
            "tcp_words": [0, 15],
            "payload": [frame.payload.ljust(MTU + more - frame.headers_size(), b".") for more in excess],
        }

    def outer_defects(self, case: Case) -> dict[str, list]:
        h1, h2, h3 = (self.stations[name].ips[case.outer.version] for name in ["h1", "h2", "h3"])
        unused, broadcast = h1[:-1] + b"\x63", h1[:-1] + b"\xff"
        return {
            "source": [h3, h1, unused],
            "destination": [h2, unused, broadcast],
            "destination_mac": [b"\2\0\0\0\0\x99", b"\xff" * 6],
            "destination_port": [VXLAN_PORT + 2, 4789],
        }


def describe(value: object) -> str:
    if isinstance(value, bytes):
        return value.hex() if len(value) <= 16 else f"{len(value)} bytes"
    return str(value)
