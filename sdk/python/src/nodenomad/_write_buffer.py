"""The writes of a transaction before its commit. Each key has one operation, which combines all writes of that key."""

import re

from ._errors import BoundExceededError, InvalidRequestError
from ._operations import encode_incr, encode_put
from ._proto import kv_pb2
from ._results import Row

_INT64 = range(-(2**63), 2**63)


class WriteBuffer:
    def __init__(self) -> None:
        self._writes: dict[bytes, kv_pb2.Operation] = {}

    def __bool__(self) -> bool:
        return bool(self._writes)

    def written_keys(self) -> list[bytes]:
        return list(self._writes)

    def operations(self) -> list[kv_pb2.Operation]:
        """The additions come first, because the first key of a transaction takes no lock."""
        return sorted(self._writes.values(), key=lambda write: _addition(write) is None)

    def overwrites(self, key: bytes) -> bool:
        """Whether the key's stored value no longer matters."""
        return key in self._writes and _addition(self._writes[key]) is None

    def write(self, operation: kv_pb2.Operation) -> None:
        key, added = operation.key, _addition(operation)
        earlier = self._writes.get(key)
        if earlier is None:
            pass
        elif (before := _addition(earlier)) is not None:
            operation = operation if added is None else _combined(key, before, added)
        elif added is not None:
            operation = _with_value(earlier, _sum(key, self.overlay(key, None), added))
        elif operation.HasField("put_keeping_ttl") and earlier.HasField("delete"):
            operation = kv_pb2.Operation(key=key, put=operation.put_keeping_ttl)
        elif operation.HasField("put_keeping_ttl"):
            operation = _with_value(earlier, operation.put_keeping_ttl.value)
        self._writes[key] = operation

    def overlay(self, key: bytes, stored: Row | None) -> Row | None:
        """Applies the key's write to its row in the snapshot."""
        write = self._writes.get(key)
        if write is None:
            return stored
        if (added := _addition(write)) is not None:
            return Row(key, _sum(key, stored, added), 0)
        return None if write.HasField("delete") else Row(key, _put_of(write).value, 0)


def _addition(write: kv_pb2.Operation) -> kv_pb2.AddOperation | None:
    if write.HasField("incr"):
        return kv_pb2.AddOperation(by=write.incr.by)
    return write.add if write.HasField("add") else None


def _put_of(write: kv_pb2.Operation) -> kv_pb2.PutOperation:
    return write.put_keeping_ttl if write.HasField("put_keeping_ttl") else write.put


def _with_value(earlier: kv_pb2.Operation, value: bytes) -> kv_pb2.Operation:
    """Replaces the value of an earlier put or delete, and keeps its time to live."""
    if earlier.HasField("delete"):
        return encode_put(earlier.key, value, None)
    _put_of(earlier).value = value
    return earlier


def _combined(key: bytes, first: kv_pb2.AddOperation, then: kv_pb2.AddOperation) -> kv_pb2.Operation:
    """Returns one addition that succeeds exactly if both would. The first bounds move by the second amount."""

    def shifted(bound: int) -> int:
        return min(max(bound + then.by, _INT64[0]), _INT64[-1])

    lows = [shifted(first.min)] * first.HasField("min") + [then.min] * then.HasField("min")
    highs = [shifted(first.max)] * first.HasField("max") + [then.max] * then.HasField("max")
    return encode_incr(key, _checked(key, first.by + then.by), None, max(lows, default=None), min(highs, default=None))


def _sum(key: bytes, row: Row | None, added: kv_pb2.AddOperation) -> bytes:
    if row and not re.fullmatch(rb"[+-]?[0-9]{1,64}", row.value):
        raise InvalidRequestError("the value is not a number", code="not_a_number", key=key)
    total = _checked(key, (int(row.value) if row else 0) + added.by)
    if (added.HasField("min") and total < added.min) or (added.HasField("max") and total > added.max):
        code = "bound_exceeded"
        raise BoundExceededError("the sum would be outside its bounds", code=code, reason=code, key=key)
    return str(total).encode()


def _checked(key: bytes, number: int) -> int:
    if number not in _INT64:
        raise InvalidRequestError("the sum does not fit in 64 bits", code="overflow", key=key)
    return number
