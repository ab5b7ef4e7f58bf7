"""Rows and the results of writes. A timestamp is milliseconds since 1970, times 65536, plus a counter.

If `accepted_copies` is not 0, a write under a prefix with `writes=available` is durable on that many nodes, but is not
committed yet. It must not be repeated. Its timestamp is then 0, and its other results are not known.
"""

from dataclasses import dataclass

from ._proto import kv_pb2


@dataclass(frozen=True, slots=True)
class Row:
    """A key with its value, the timestamp of its last write, and its expiry in milliseconds since 1970.

    If `collection` is true, the key holds a set, a map or a list, and `value` is empty.
    """

    key: bytes
    value: bytes
    ts: int
    expires_at_ms: int | None = None
    collection: bool = False


@dataclass(frozen=True, slots=True)
class PutResult:
    """True if the put was applied. Otherwise `current` is the row, without its expiry, that failed the condition."""

    done: bool
    ts: int
    current: Row | None
    accepted_copies: int = 0

    def __bool__(self) -> bool:
        return self.done


@dataclass(frozen=True, slots=True)
class DeleteResult:
    """True if the delete was applied, even to a missing key. Otherwise `current` is as in `PutResult`."""

    done: bool
    ts: int
    existed: bool
    current: Row | None
    accepted_copies: int = 0

    def __bool__(self) -> bool:
        return self.done


@dataclass(frozen=True, slots=True)
class IncrResult:
    """The sum, and the timestamp of the write. Both are 0 if the write was only accepted."""

    value: int
    ts: int
    accepted_copies: int = 0


@dataclass(frozen=True, slots=True)
class ExpireResult:
    """Whether the key exists, or `None` if the write was only accepted."""

    existed: bool | None
    accepted_copies: int


@dataclass(frozen=True, slots=True)
class UpdateResult:
    """`value` is the number that the collection's method describes, or `None` if the write was only accepted."""

    value: int | None
    ts: int
    accepted_copies: int


@dataclass(frozen=True, slots=True)
class PrefixDeletion:
    """`job` is the ID for `nomad job undo`, if any. The graphs and views at `skipped_prefixes` keep their rows."""

    deleted: int
    job: int | None
    skipped_prefixes: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class OperationResult:
    """`row` is the result of a `Get`, `existed` that of a `Delete`, and `value` that of an `Incr`."""

    row: Row | None
    existed: bool
    value: int


@dataclass(frozen=True, slots=True)
class TxnResult:
    """True if the conditions held.

    `results` has one entry for each operation of the executed branch. It is `None` if the transaction committed, but
    the response was lost and a retry could no longer obtain the results.
    """

    done: bool
    ts: int
    results: tuple[OperationResult, ...] | None

    def __bool__(self) -> bool:
        return self.done


def decode_row(row: kv_pb2.Row) -> Row:
    return Row(row.key, row.value, row.ts, row.expires_at_ms or None, row.collection)


def optional_row(message: kv_pb2.GetResponse | kv_pb2.OperationResult) -> Row | None:
    return decode_row(message.row) if message.HasField("row") else None


def current_row(message: kv_pb2.PutResponse | kv_pb2.DeleteResponse) -> Row | None:
    return decode_row(message.current) if message.HasField("current") else None
