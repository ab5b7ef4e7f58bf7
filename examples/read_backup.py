#!/usr/bin/env python3
"""Reads a backup of NodeNomad without NodeNomad, as a folder of backups explains it (FORMAT.md there).

    read_backup.py FOLDER [BACKUP]

prints each row of a backup as a line of JSON; if none is named, of the newest with all that was logged since. Bytes
that are no text are in base64, and their field's name says so. Encrypted backups are not read. Needs Python 3.14, or
`zstandard` from PyPI; checks every block, which takes Python a second for each 6 MB or so.
"""

import base64
import json
import signal
import struct
import sys
from collections.abc import Callable, Iterator
from itertools import groupby
from pathlib import Path
from typing import NamedTuple


def unpacker() -> Callable[[bytes], bytes]:
    try:
        from compression import zstd

        return zstd.decompress
    except ImportError:
        import zstandard

        return zstandard.ZstdDecompressor().decompress


decompress = unpacker()
FORM = 1
KINDS = ["value", "collection", "page"]
FIRST_DATABASE = 16


class Row(NamedTuple):
    """One version of a key. Without a value: an older tile has that."""

    key: bytes
    stamp: int
    kind: int
    ends_at_ms: int | None
    value: bytes | None


def crc_table() -> Iterator[int]:
    """CRC-32C of each byte."""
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
    """An unpacked block, read from its beginning."""

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.at = 0

    def take(self, length: int) -> bytes:
        taken = self.data[self.at : self.at + length]
        if len(taken) < length:
            raise ValueError("a row ends too soon")
        self.at += length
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
        while self.at < len(self.data):
            flags = self.take(1)[0]
            shared = self.varint()
            key = key[:shared] + self.take(self.varint())
            (stamp,) = struct.unpack("<Q", self.take(8))
            ends_at_ms = self.varint() if flags & 4 else None
            value = self.take(self.varint()) if flags & 8 else None
            yield Row(key, stamp, flags & 3, ends_at_ms, value)


def rows_of_tile(path: Path) -> Iterator[Row]:
    with path.open("rb") as file:
        if file.read(8) != b"NMTILE1\n":
            raise ValueError(f"{path} is no tile of form {FORM}")
        while length := struct.unpack("<I", file.read(4))[0]:
            (checksum,) = struct.unpack("<I", file.read(4))
            content = file.read(length)
            if crc32c(content) != checksum:
                raise ValueError(f"{path} is damaged")
            yield from Block(decompress(content)).rows()


def rows_of_part(tiles: list[Path]) -> Iterator[Row]:
    """All rows that the first tile names, with their values. All tiles are in the order of their keys."""
    older = [(tile, next(tile, None)) for tile in map(rows_of_tile, tiles[1:])]
    for row in rows_of_tile(tiles[0]) if tiles else ():
        for n, (tile, there) in enumerate(older):
            while there and there.key < row.key:
                there = next(tile, None)
            older[n] = (tile, there)
            if row.value is None and there and (there.key, there.stamp) == (row.key, row.stamp):
                row = row._replace(value=there.value)
        if row.value is None:
            raise ValueError(f"no tile has the value of {row.key!r}")
        yield row


def last_change(log: Path) -> int:
    """How far the log must reach; 0 if nobody says."""
    try:
        return int((log / "last-change").read_bytes())
    except (FileNotFoundError, ValueError):
        return 0


def logged(log: Path, since: int) -> dict[bytes, Row]:
    """The newest row of each key that has changed after a timestamp. Here one without a value is a deletion."""
    furthest = last_change(log)
    files = sorted(([int(number) for number in path.name.split("-")], path) for path in log.glob("*/[0-9]*"))
    newest: dict[bytes, Row] = {}
    end = since
    for _, of_segment in groupby(files, key=lambda file: file[0][:2]):
        names, paths = zip(*of_segment)
        if len(names[-1]) < 5:
            continue  # it was never written to its end
        after, _, last, _, upto = names[-1]
        furthest = max(furthest, upto)
        if after <= end < upto and len(paths) == last + 1:
            rows = [row for path in paths for row in rows_of_tile(path)]
            if len(rows) != sum(name[3] for name in names):
                raise ValueError(f"the segment of {paths[0]} lacks rows")
            newest.update((row.key, row) for row in sorted(rows, key=lambda row: row.stamp) if row.stamp > end)
            end = upto
    if end < furthest:
        raise ValueError(f"the log has a hole after {end}")
    return newest


def spelled(name: str, data: bytes) -> dict[str, str]:
    try:
        return {name: data.decode()}
    except UnicodeDecodeError:
        return {f"{name}_base64": base64.b64encode(data).decode()}


def line(row: Row) -> str:
    fields = {"database": row.key[0] - FIRST_DATABASE, "kind": KINDS[row.kind], "stamp": row.stamp}
    if row.ends_at_ms is not None:
        fields["ends_at_ms"] = row.ends_at_ms
    return json.dumps(fields | spelled("key", row.key[1:]) | spelled("value", row.value or b""))


def main(folder: Path, backup: str = "") -> None:
    about = json.loads((folder / "nomad-backup.json").read_text())
    if about["form"] != FORM or about["encrypted"]:
        sys.exit(f"{folder} is encrypted, or of another form than {FORM}")
    records = sorted(folder.glob(f"*/backups/{backup or '*'}.json"), key=lambda record: record.name)
    if not records:
        sys.exit(f"{folder} has no such backup")
    tiles = records[-1].parent.parent / "tiles"
    record = json.loads(records[-1].read_text())
    if not record.get("reliable_scan"):
        print(f"warning: backup {record['id']} may lack keys; see docs/upgrading.md", file=sys.stderr)
    changed = {} if backup or record.get("recovered") else logged(tiles.parent / "log", int(record["at"]))
    for row in changed.values():
        if row.value is not None:
            print(line(row))
    for part in record["parts"]:
        rows = 0
        for row in rows_of_part([tiles / tile["id"][:2] / tile["id"] for tile in part["tiles"]]):
            if row.key not in changed:
                print(line(row))
            rows += 1
        if rows != part["rows"]:
            raise ValueError(f"a part has {rows} rows instead of {part['rows']}")


if __name__ == "__main__":
    if len(sys.argv) not in (2, 3):
        sys.exit(__doc__)
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    main(Path(sys.argv[1]), *sys.argv[2:])
