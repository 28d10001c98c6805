"""Sends the generated frames through a lab, and prints as JSON what arrived and what was counted.

It runs in the fabric's namespace. Its argument describes the lab; see `fast_path_differential.rs`.
"""

import ctypes
import ipaddress
import json
import os
import re
import select
import socket
import struct
import subprocess
import sys
from collections import defaultdict
from contextlib import contextmanager
from pathlib import Path
from typing import Callable, Iterator

from cases import PORT, ROUTES, VXLAN_PORT, Case, Generator
from frames import UDP, Station

CLONE_NEWNET, ETH_P_ALL, SO_RCVBUFFORCE = 0x4000_0000, 3, 33
SOL_PACKET, PACKET_AUXDATA, PACKET_STATISTICS, PACKET_VNET_HDR = 263, 8, 6, 15
TP_STATUS_VLAN_VALID = 0x10
# Far below the kernel's backlog of 1000 packets.
BATCH = 100
TIMEOUT_S = 60
TAG = re.compile(rb"ovt#(\d{6})")
MUTE = "add table inet ovt-mute; add chain inet ovt-mute out { type filter hook output priority 0; policy drop; }"


@contextmanager
def inside(namespace: str | Path) -> Iterator[None]:
    def enter(file) -> None:
        if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), f"cannot enter {file.name}")

    with open("/proc/self/ns/net") as home, open(namespace) as there:
        enter(there)
        try:
            yield
        finally:
            enter(home)


def sender(device: str) -> socket.socket:
    opened = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0)
    opened.setsockopt(SOL_PACKET, PACKET_VNET_HDR, 1)
    opened.bind((device, 0))
    return opened


def tap(device: str | None) -> socket.socket:
    opened = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ETH_P_ALL))
    opened.setsockopt(SOL_PACKET, PACKET_AUXDATA, 1)
    if device:
        opened.bind((device, ETH_P_ALL))
    return opened


def is_icmp(frame: bytes) -> bool:
    """ICMP errors quote a frame's tag, and are rate-limited."""
    return (frame[12:14], frame[23:24]) == (b"\x08\0", b"\1") or (frame[12:14], frame[20:21]) == (b"\x86\xdd", b":")


class Replay:
    def __init__(self, layout: dict) -> None:
        self.senders = {"fabric": sender("h1")}
        # Each socket's handler, and the name of the place where it listens.
        self.listeners: dict[socket.socket, tuple[Callable, str]] = {}
        self.counted: dict[str, str | Path] = {}
        self.sandboxes = {name: place["namespace"] for name, place in layout["endpoints"].items()}
        # WireGuard delivers out of step with the markers. The underlay tap shows that nothing goes there in clear.
        del self.sandboxes["secret-remote"]
        self.observed: dict[str, list[str]] = defaultdict(list)
        self.received: set[int] = set()
        self.bridged: dict[str, set[int]] = {"h1": set(), "h2": set()}
        stations = {}
        for name, place in (layout["hosts"] | layout["endpoints"]).items():
            with inside(place["namespace"]):
                self.senders[name] = sender("eth0")
                if name in layout["endpoints"]:
                    self.listen_in_sandbox(name)
                elif name == "h2":
                    self.listen(tap("eth0"), self.on_underlay, name)
            ips = {ip.version: ip.packed for ip in map(ipaddress.ip_address, place["ips"])}
            stations[name] = Station(name, self.senders[name].getsockname()[4], ips, place.get("vni", 0))
        for name in self.bridged:
            self.counted[name] = layout["hosts"][name]["namespace"]
            for network in Path(layout["hosts"][name]["networks"]).glob("net-*"):
                self.counted[f"{name} {network.name}"] = network
                with inside(network):
                    self.listen(tap(None), self.on_bridge, name)
        self.generator = Generator(layout["seed"], stations, layout["underlay"])

    def listen(self, opened: socket.socket, handler: Callable, place: str) -> None:
        opened.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 16 << 20)
        opened.setblocking(False)
        self.listeners[opened] = (handler, place)

    def listen_in_sandbox(self, name: str) -> None:
        # Resets and ICMP errors would be further traffic, and would move the counters.
        subprocess.run(["nft", MUTE], check=True)
        if name in self.sandboxes:
            self.listen(tap("eth0"), self.on_frame, name)
            datagrams = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
            datagrams.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
            datagrams.bind(("::", PORT))
            self.listen(datagrams, self.on_datagram, name)

    def on_frame(self, place: str, case: Case, frame: bytes, control: list, address: tuple) -> None:
        # A bad checksum may be dropped anywhere. The UDP socket and the TCP statistics show that it was.
        if address[2] == socket.PACKET_OUTGOING or is_icmp(frame) or case.inner.has_bad_checksum():
            return
        status, _, _, _, _, vlan, _ = struct.unpack("=IIIHHHH", control[0][2])
        tagged = f" VLAN {vlan}" if status & TP_STATUS_VLAN_VALID else ""
        self.observed[f"{case} at {place}"].append(frame.hex() + tagged)

    def on_datagram(self, place: str, case: Case, payload: bytes, _control: list, _address: tuple) -> None:
        self.received.add(case.number)
        self.observed[f"{case} at the socket of {place}"].append(payload.hex())

    def on_underlay(self, place: str, case: Case, frame: bytes, _control: list, address: tuple) -> None:
        """Records the outer headers, except for the IP ID or flow label, the source port and the checksums."""
        if self.generator.underlay == 4:
            fields, udp = [frame[:18], frame[20:24], frame[26:34]], frame[34:]
        else:
            fields, udp = [frame[:15], bytes([frame[15] & 0xF0]), frame[18:54]], frame[54:]
        is_vxlan = udp[2:4] == struct.pack(">H", VXLAN_PORT) and not is_icmp(udp[16:])
        if is_vxlan and address[2] != socket.PACKET_OUTGOING and not case.is_vxlan():
            headers = " ".join(field.hex() for field in fields + [udp[2:6], udp[8:16]])
            self.observed[f"{case} on the underlay of {place}"].append(headers)

    def on_bridge(self, place: str, case: Case, _frame: bytes, _control: list, address: tuple) -> None:
        """The fast path may receive from the VXLAN device, but transmits no single packet on a bridge port."""
        if address[0] != "fp0" and address[2] == socket.PACKET_OUTGOING:
            self.bridged[place].add(case.number)

    def read(self) -> None:
        ready, _, _ = select.select(list(self.listeners), [], [], 0)
        for opened in ready:
            handler, place = self.listeners[opened]
            try:
                while True:
                    data, control, _, address = opened.recvmsg(8192, 64)
                    if tag := TAG.search(data):
                        handler(place, self.generator.cases[int(tag[1]) - 1], data, control, address)
            except BlockingIOError:
                pass

    def send(self, case: Case) -> None:
        try:
            self.senders["fabric" if case.is_vxlan() else case.source.name].send(case.encode())
        except OSError as error:
            self.observed[f"{case} at its sender"].append(str(error))

    def flush(self) -> None:
        """Sends a marker over each route and each path, and waits for all. IP options keep one on the bridge path."""
        markers = []
        for route in ROUTES + [("sender", "isolated-remote"), ("remote", "isolated-local")]:
            for options in [b"", b"\1\1\1\0"]:
                marker = self.generator.plain(route, UDP, 4)
                marker.kind, marker.inner.options = "marker", options
                markers.append(marker)
                self.send(marker)
        while missing := [str(marker) for marker in markers if marker.number not in self.received]:
            if not select.select([s for s in self.listeners if s.type == socket.SOCK_DGRAM], [], [], TIMEOUT_S)[0]:
                sys.exit(f"these never arrived: {missing}")
            self.read()
        self.read()

    def counters(self) -> dict[str, int]:
        found = {}
        for place, namespace in self.counted.items():
            with inside(namespace):
                listed = json.loads(subprocess.check_output(["nft", "-j", "list", "counters"]))["nftables"]
            for counter in (item["counter"] for item in listed if "counter" in item):
                found[f"counter {counter['name']} ({counter['family']}) of {place}"] = counter["packets"]
        for name, namespace in self.sandboxes.items():
            with inside(namespace):
                lines = Path("/proc/self/net/snmp").read_text().splitlines()
            tcp = dict(zip(*(line.split() for line in lines if line.startswith("Tcp:"))))
            found[f"TCP segments accepted by {name}"] = int(tcp["InSegs"]) - int(tcp["InErrs"])
        return found

    def run(self, rounds: int) -> dict:
        cases = self.generator.generate(rounds)
        self.flush()
        before = self.counters()
        for start in range(0, len(cases), BATCH):
            for case in cases[start:start + BATCH]:
                self.send(case)
            self.flush()
        # GRO can hold a TCP segment back while the marker behind it passes.
        self.flush()
        counts = {name: count - before[name] for name, count in self.counters().items()}
        for opened, (_, place) in self.listeners.items():
            if opened.family == socket.AF_PACKET and any(opened.getsockopt(SOL_PACKET, PACKET_STATISTICS, 8)[4:]):
                sys.exit(f"the tap in {place} has overflowed")
        valid = [case for case in cases if case.kind == "valid"]
        for case in valid:
            is_received = case.inner.protocol != UDP or case.number in self.received
            if not is_received or self.observed[f"{case} at {case.destination.name}"] != [case.inner.encode().hex()]:
                sys.exit(f"{case} did not arrive once and unchanged")
        for name in ["source_mac", "ip4_source", "ip6_source", "dhcp", "not_a_member", "foreign_mac", "refused_by"]:
            if not any(count for counter, count in counts.items() if counter.startswith(f"counter {name}")):
                sys.exit(f"no frame was counted as {name}")
        bridged = {host: sum(case.number in seen for case in valid) for host, seen in self.bridged.items()}
        return {"observed": self.observed | counts, "valid_bridged": bridged}


if __name__ == "__main__":
    # On one processor the kernel's queues keep a marker behind the frames that were sent before it.
    os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
    layout = json.loads(sys.argv[1])
    print(json.dumps(Replay(layout).run(layout["rounds"])))
