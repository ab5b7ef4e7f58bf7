"""Keys, ranges, conditions and operations, and their encoding for the API."""

import math
import warnings
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import timedelta
from typing import Self, assert_never

from ._proto import kv_pb2

# A key or a value. Text is encoded as UTF-8.
type Data = bytes | str
# A time to live. A number is in seconds.
type Ttl = timedelta | float


class _NoPrefix(bytes):
    """The default of `prefix`. It differs from `None`, which can be the result of a failed lookup."""


NO_PREFIX: bytes = _NoPrefix()


@dataclass(frozen=True, slots=True)
class Exists:
    """Holds if the key exists. `Exists(False)` holds if it does not."""

    exists: bool = True


@dataclass(frozen=True, slots=True)
class ValueIs:
    """Holds if the key has exactly this value."""

    value: Data


@dataclass(frozen=True, slots=True)
class TsIs:
    """Holds if the key was last written at this timestamp."""

    ts: int


@dataclass(frozen=True, slots=True)
class Get:
    """Reads a key in `Client.txn`."""

    key: Data


@dataclass(frozen=True, slots=True)
class Put:
    """Writes a key in `Client.txn`. With `keep_ttl`, an existing value keeps its expiry, and `ttl` is for a new key."""

    key: Data
    value: Data
    ttl: Ttl | None = None
    keep_ttl: bool = False


@dataclass(frozen=True, slots=True)
class Delete:
    """Deletes a key in `Client.txn`."""

    key: Data


@dataclass(frozen=True, slots=True)
class Incr:
    """Adds to the decimal integer that a key holds, in `Client.txn`. `ttl` applies only if it creates the key.

    If the sum would be below `min` or above `max`, the whole transaction fails with `BoundExceededError`.
    """

    key: Data
    by: int = 1
    ttl: Ttl | None = None
    min: int | None = None
    max: int | None = None


# These two are not `type` statements, so that callers can pass them to `isinstance`.
Condition = Exists | ValueIs | TsIs
Operation = Get | Put | Delete | Incr


@dataclass(frozen=True, slots=True)
class Bounds:
    """The keys from `start`, inclusive, to `end`, exclusive. An empty `end` means unbounded."""

    start: bytes
    end: bytes

    @classmethod
    def of(cls, prefix: Data | None, start: Data | None, end: Data | None) -> Self:
        if prefix is None and start is None and end is None:
            warnings.warn("prefix=None selects all keys; omit the prefix if that is intended", stacklevel=3)
        if prefix is None or prefix is NO_PREFIX:
            return cls(to_bytes(start or b""), to_bytes(end or b""))
        stem = to_bytes(prefix).rstrip(b"\xff")
        ends = (stem[:-1] + bytes([stem[-1] + 1]) if stem else b"", to_bytes(end or b""))
        return cls(max(to_bytes(prefix), to_bytes(start or b"")), min(filter(None, ends), default=b""))

    @classmethod
    def of_key(cls, key: Data) -> Self:
        return cls(to_bytes(key), to_bytes(key) + b"\0")

    def __contains__(self, key: bytes) -> bool:
        return self.start <= key and (not self.end or key < self.end)

    def encode(self) -> kv_pb2.KeyRange:
        return kv_pb2.KeyRange(start=self.start, end=self.end)


def to_bytes(data: Data) -> bytes:
    if isinstance(data, str):
        return data.encode()
    if isinstance(data, bytes):
        return data
    raise TypeError(f"a key or value must be bytes or str, not {type(data).__name__}")


def to_bytes_list(items: Data | Iterable[Data]) -> list[bytes]:
    """Takes one item or several. A string is one item, although it is iterable."""
    return [to_bytes(items)] if isinstance(items, str | bytes) else [to_bytes(item) for item in items]


def ttl_ms(ttl: Ttl | None) -> int:
    if ttl is None:
        return 0
    seconds = ttl.total_seconds() if isinstance(ttl, timedelta) else ttl
    # The API reads 0 as "never expires", so a short time must not round down.
    if seconds <= 0:
        raise ValueError("the time to live must be positive")
    return math.ceil(seconds * 1000)


def encode_condition(condition: Condition) -> kv_pb2.Condition:
    match condition:
        case Exists(exists):
            return kv_pb2.Condition(exists=exists)
        case ValueIs(value):
            return kv_pb2.Condition(value=to_bytes(value))
        case TsIs(ts):
            return kv_pb2.Condition(ts=ts)
    assert_never(condition)


def encode_put(key: Data, value: Data, ttl: Ttl | None, keep_ttl: bool = False) -> kv_pb2.Operation:
    put = kv_pb2.PutOperation(value=to_bytes(value), ttl_ms=ttl_ms(ttl))
    if keep_ttl:
        return kv_pb2.Operation(key=to_bytes(key), put_keeping_ttl=put)
    return kv_pb2.Operation(key=to_bytes(key), put=put)


def encode_delete(key: Data) -> kv_pb2.Operation:
    return kv_pb2.Operation(key=to_bytes(key), delete=kv_pb2.DeleteOperation())


def encode_incr(
    key: Data, by: int, ttl: Ttl | None, low: int | None = None, high: int | None = None
) -> kv_pb2.Operation:
    if low is None and high is None:
        return kv_pb2.Operation(key=to_bytes(key), incr=kv_pb2.IncrOperation(by=by, ttl_ms=ttl_ms(ttl)))
    return kv_pb2.Operation(key=to_bytes(key), add=kv_pb2.AddOperation(by=by, ttl_ms=ttl_ms(ttl), min=low, max=high))


def encode_operation(operation: Operation) -> kv_pb2.Operation:
    match operation:
        case Get():
            return kv_pb2.Operation(key=to_bytes(operation.key), get=kv_pb2.GetOperation())
        case Put():
            return encode_put(operation.key, operation.value, operation.ttl, operation.keep_ttl)
        case Delete():
            return encode_delete(operation.key)
        case Incr():
            return encode_incr(operation.key, operation.by, operation.ttl, operation.min, operation.max)
    assert_never(operation)
