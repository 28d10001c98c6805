# Updates large files in place, by comparing their blocks at equal offsets. rsync searches each
# changed block byte by byte for moved data, which cannot keep up with a busy database.
#
# `send LIST` and `receive LIST` are connected by their standard streams. The sender reads the paths
# from its LIST. The receiver appends an rsync pattern to its own for each file that it has updated.
# Such a file has the size and the time of the original, so rsync skips its contents.
#
# It runs on Python 3.6.

import os
import re
import stat
import struct
import sys
import zlib
from typing import Dict, List, Optional, Sequence

# Each round trip covers one segment, which bounds the memory.
SEGMENT_BYTES = 64 << 20
READ_BYTES = 256 << 10
# A changed page is compared again in pieces, because a database changes only a few of its rows.
PAGE_BYTES = 8192
PIECE_BYTES = 512
# The size and the modification time of a file, as seconds and nanoseconds. Its path follows.
HEADER = struct.Struct("<QqI")


def write_message(message: bytes) -> None:
    sys.stdout.buffer.write(struct.pack("<I", len(message)) + message)
    sys.stdout.buffer.flush()


def read_exactly(length: int) -> bytes:
    # A buffered read would take the start of the rsync session that follows.
    data = bytearray()
    while len(data) < length:
        part = os.read(0, min(length - len(data), 1 << 20))
        if not part:
            sys.exit("the connection has closed")
        data += part
    return bytes(data)


def read_message() -> bytes:
    (length,) = struct.unpack("<I", read_exactly(4))
    if length > 2 * SEGMENT_BYTES:
        sys.exit("a message is too long")
    return read_exactly(length)


def write_flag(flag: bool) -> None:
    write_message(bytes([flag]))


def read_flag() -> bool:
    return read_message() == bytes([True])


def write_numbers(numbers: Sequence[int]) -> None:
    write_message(struct.pack(f"<{len(numbers)}I", *numbers))


def read_numbers() -> Sequence[int]:
    message = read_message()
    return struct.unpack(f"<{len(message) // 4}I", message)


def open_regular(path: bytes, mode: int) -> Optional[int]:
    """Returns None for a path that is missing, is no regular file, or passes through a link."""
    try:
        if os.path.realpath(path) != os.path.abspath(path) or not os.path.isfile(path):
            return None
        file = os.open(path, mode | os.O_NOFOLLOW | os.O_NONBLOCK)
    except OSError:
        return None
    if stat.S_ISREG(os.fstat(file).st_mode):
        return file
    os.close(file)
    return None


class Segment:
    """A part of a file. Pages and pieces are named by their offsets from its start."""

    def __init__(self, file: int, start: int, file_size: int) -> None:
        self.file = file
        self.start = start
        self.length = min(SEGMENT_BYTES, file_size - start)

    def read(self, offset: int, length: int) -> memoryview:
        """Pads with zeros, because the original may have shrunk."""
        wanted = min(length, self.length - offset)
        return memoryview(os.pread(self.file, wanted, self.start + offset).ljust(wanted, b"\0"))

    def checksums(self, reads: Sequence[int], read_bytes: int, block_bytes: int) -> Dict[int, int]:
        """Reads at each of the offsets, and maps the offset of each block in that data to its CRC."""
        sums = {}
        for offset in reads:
            data = self.read(offset, read_bytes)
            for block in range(0, len(data), block_bytes):
                sums[offset + block] = zlib.crc32(data[block:block + block_bytes])
        return sums

    def page_checksums(self) -> Dict[int, int]:
        return self.checksums(range(0, self.length, READ_BYTES), READ_BYTES, PAGE_BYTES)

    def piece_checksums(self, pages: Sequence[int]) -> Dict[int, int]:
        return self.checksums(pages, PAGE_BYTES, PIECE_BYTES)


def write_checksums(sums: Dict[int, int]) -> None:
    write_numbers(list(sums.values()))


def find_changed(own: Dict[int, int]) -> List[int]:
    """Reads the receiver's checksums, and returns the offsets at which they differ."""
    return [offset for (offset, original), copy in zip(own.items(), read_numbers()) if original != copy]


def send_file(file: int, path: bytes) -> None:
    # The time precedes all reads, so the next pass notices a write during this one.
    status = os.fstat(file)
    write_message(HEADER.pack(status.st_size, *divmod(status.st_mtime_ns, 10**9)) + path)
    if not read_flag():
        return
    changed_bytes = 0
    for start in range(0, status.st_size, SEGMENT_BYTES):
        segment = Segment(file, start, status.st_size)
        pages = find_changed(segment.page_checksums())
        changed_bytes += len(pages) * PAGE_BYTES
        # rsync compresses faster, so it gets a file that is mostly new, such as a reused log segment.
        continues = changed_bytes <= status.st_size // 2
        write_flag(continues)
        if not continues:
            return
        write_numbers(pages)
        if pages:
            pieces = find_changed(segment.piece_checksums(pages))
            write_numbers(pieces)
            write_message(zlib.compress(b"".join(segment.read(piece, PIECE_BYTES) for piece in pieces), 1))


def receive_file(file: int, size: int, modified_ns: int) -> bool:
    """Returns whether the file is up to date. Otherwise it is empty, so that rsync searches nothing."""
    os.ftruncate(file, size)
    for start in range(0, size, SEGMENT_BYTES):
        segment = Segment(file, start, size)
        write_checksums(segment.page_checksums())
        if not read_flag():
            os.ftruncate(file, 0)
            return False
        pages = read_numbers()
        if pages:
            write_checksums(segment.piece_checksums(pages))
            pieces = read_numbers()
            data = zlib.decompressobj().decompress(read_message(), SEGMENT_BYTES)
            for index, piece in enumerate(pieces):
                os.pwrite(file, data[index * PIECE_BYTES:(index + 1) * PIECE_BYTES], start + piece)
    os.utime(file, ns=(modified_ns, modified_ns))
    return True


def send(list_path: str) -> None:
    with open(list_path, "rb") as listed:
        paths = listed.read().split(b"\0")[:-1]
    for path in paths:
        file = open_regular(path, os.O_RDONLY)
        if file is not None:
            send_file(file, path)
            os.close(file)
    write_message(b"")


def receive(list_path: str) -> None:
    for message in iter(read_message, b""):
        size, seconds, nanoseconds = HEADER.unpack_from(message)
        modified_ns = seconds * 10**9 + nanoseconds
        path = message[HEADER.size:]
        file = open_regular(path, os.O_RDWR)
        if file is None:
            write_flag(False)
            continue
        status = os.fstat(file)
        differs = (status.st_size, status.st_mtime_ns) != (size, modified_ns)
        write_flag(differs)
        if differs and receive_file(file, size, modified_ns):
            with open(list_path, "ab") as patterns:
                patterns.write(re.sub(rb"[^\w/.-]", b"?", path[1:]) + b"\n")
        os.close(file)


try:
    {"send": send, "receive": receive}[sys.argv[1]](sys.argv[2])
except OSError as error:
    sys.exit(f"cannot copy the changed blocks: {error}")
