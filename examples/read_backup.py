#!/usr/bin/env python3
"""Reads a NodeNomad backup without NodeNomad, following the file FORMAT.md in the backup folder.

    read_backup.py FOLDER [BACKUP]

Prints each row of the backup as a line of JSON. Without BACKUP, reads the newest backup and applies all changes that
were logged after it. A key or value that is not valid UTF-8 is printed in base64, in a field whose name ends in
`_base64`. Encrypted backups are not supported. Needs Python 3.15 or later. The script verifies the checksum of every
block, which takes about one second per 6 MB.
"""

import base64
import json
import signal
import struct
import sys
from collections.abc import Iterator
from compression import zstd
from itertools import groupby
from pathlib import Path
from typing import NamedTuple

FORMAT_VERSION = 1
KINDS = ["value", "collection", "page"]
FIRST_DATABASE = 16
DATABASES = range(FIRST_DATABASE, FIRST_DATABASE + 16)


class Row(NamedTuple):
    """One version of a key. If `value` is None in a backup, an older chunk (tile) contains the value."""

    key: bytes
    timestamp: int
    kind: int
    ends_at_ms: int | None
    value: bytes | None


def crc_table() -> Iterator[int]:
    """Yields the CRC-32C lookup table, with one entry for each byte value."""
    for crc in range(256):
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
        yield crc


CRC_TABLE = list(crc_table())


def crc32c(data: bytes) -> int:
    crc = 0xFFFFFFFF
    for byte in data:
        crc = CRC_TABLE[(crc ^ byte) & 255] ^ crc >> 8
    return crc ^ 0xFFFFFFFF


class Block:
    """A sequential reader of one decompressed block."""

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.offset = 0

    def take(self, length: int) -> bytes:
        taken = self.data[self.offset : self.offset + length]
        if len(taken) < length:
            raise ValueError("a row is truncated")
        self.offset += length
        return taken

    def varint(self) -> int:
        number = shift = 0
        while True:
            byte = self.take(1)[0]
            number |= (byte & 127) << shift
            shift += 7
            if byte < 128:
                return number

    def rows(self) -> Iterator[Row]:
        key = b""
        while self.offset < len(self.data):
            flags = self.take(1)[0]
            shared = self.varint()
            key = key[:shared] + self.take(self.varint())
            (timestamp,) = struct.unpack("<Q", self.take(8))
            ends_at_ms = self.varint() if flags & 4 else None
            value = self.take(self.varint()) if flags & 8 else None
            yield Row(key, timestamp, flags & 3, ends_at_ms, value)


def read_chunk(path: Path) -> Iterator[Row]:
    with path.open("rb") as file:
        if file.read(8) != b"NMTILE1\n":
            raise ValueError(f"{path} is not a backup chunk of format version {FORMAT_VERSION}")
        while length := struct.unpack("<I", file.read(4))[0]:
            (checksum,) = struct.unpack("<I", file.read(4))
            content = file.read(length)
            if crc32c(content) != checksum:
                raise ValueError(f"{path} is corrupt: checksum mismatch")
            yield from Block(zstd.decompress(content)).rows()


def read_part(chunks: list[Path]) -> Iterator[Row]:
    """Yields the rows that the first chunk lists, with their values, by a merge join of the key-sorted chunks."""
    older = [(chunk, next(chunk, None)) for chunk in map(read_chunk, chunks[1:])]
    for row in read_chunk(chunks[0]) if chunks else ():
        for n, (chunk, current) in enumerate(older):
            while current and current.key < row.key:
                current = next(chunk, None)
            older[n] = (chunk, current)
            if row.value is None and current and (current.key, current.timestamp) == (row.key, row.timestamp):
                row = row._replace(value=current.value)
        if row.value is None:
            raise ValueError(f"no chunk contains the value of {row.key!r}")
        yield row


def last_change(log: Path) -> int:
    """Returns the timestamp that the log must reach, or 0 if `last-change` is missing or invalid."""
    try:
        return int((log / "last-change").read_bytes())
    except (FileNotFoundError, ValueError):
        return 0


def read_log(log: Path, since: int) -> dict[bytes, Row]:
    """Returns the newest row of each key that changed after `since`. A row without a value is a deletion."""
    furthest = last_change(log)
    files = sorted(([int(number) for number in path.name.split("-")], path) for path in log.glob("*/[0-9]*"))
    newest: dict[bytes, Row] = {}
    end = since
    for _, segment_files in groupby(files, key=lambda file: file[0][:2]):
        names, paths = zip(*segment_files)
        if len(names[-1]) < 5:
            continue  # The segment is incomplete: it has no last file.
        after, _, last, _, upto = names[-1]
        furthest = max(furthest, upto)
        if after <= end < upto and len(paths) == last + 1:
            rows = [row for path in paths for row in read_chunk(path)]
            if len(rows) != sum(name[3] for name in names):
                raise ValueError(f"the segment of {paths[0]} is missing rows")
            newest.update((row.key, row) for row in sorted(rows, key=lambda row: row.timestamp) if row.timestamp > end)
            end = upto
    if end < furthest:
        raise ValueError(f"the log has a gap after {end}")
    return newest


def json_field(name: str, data: bytes) -> dict[str, str]:
    try:
        return {name: data.decode()}
    except UnicodeDecodeError:
        return {f"{name}_base64": base64.b64encode(data).decode()}


def format_row(row: Row) -> str:
    fields = {"database": row.key[0] - FIRST_DATABASE, "kind": KINDS[row.kind], "stamp": row.timestamp}
    if row.ends_at_ms is not None:
        fields["ends_at_ms"] = row.ends_at_ms
    return json.dumps(fields | json_field("key", row.key[1:]) | json_field("value", row.value or b""))


def main(folder: Path, backup: str = "") -> None:
    metadata = json.loads((folder / "nomad-backup.json").read_text())
    if metadata["form"] != FORMAT_VERSION or metadata["encrypted"]:
        sys.exit(f"{folder} is encrypted, or its format version is not {FORMAT_VERSION}")
    manifests = sorted(folder.glob(f"*/backups/{backup or '*'}.json"), key=lambda manifest: manifest.name)
    if not manifests:
        sys.exit(f"{folder} has no such backup")
    chunks = manifests[-1].parent.parent / "tiles"
    manifest = json.loads(manifests[-1].read_text())
    if not manifest.get("reliable_scan"):
        print(f"warning: backup {manifest['id']} may be missing keys; see docs/upgrading.md", file=sys.stderr)
    changed = {} if backup or manifest.get("recovered") else read_log(chunks.parent / "log", int(manifest["at"]))
    for row in changed.values():
        # The other rows of the log are changes of the catalog.
        if row.value is not None and row.key[0] in DATABASES:
            print(format_row(row))
    for part in manifest["parts"]:
        rows = 0
        for row in read_part([chunks / chunk["id"][:2] / chunk["id"] for chunk in part["tiles"]]):
            if row.key not in changed:
                print(format_row(row))
            rows += 1
        if rows != part["rows"]:
            raise ValueError(f"a part has {rows} rows instead of {part['rows']}")


if __name__ == "__main__":
    if len(sys.argv) not in (2, 3):
        sys.exit(__doc__)
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    main(Path(sys.argv[1]), *sys.argv[2:])
