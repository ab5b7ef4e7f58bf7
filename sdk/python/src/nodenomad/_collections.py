"""Sets, maps and lists. A collection is the value of one key, and a missing key counts as an empty collection."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Literal, TypedDict, Unpack

from ._methods import READ, UPDATE
from ._operations import Data, Ttl, to_bytes, ttl_ms
from ._proto import collections_pb2 as pb
from ._results import UpdateResult
from ._retry import Retrier
from ._threads import iterate, run

Entries = Mapping[str, Data] | Mapping[bytes, Data] | Mapping[Data, Data]
_TYPES = {"set": pb.COLLECTION_TYPE_SET, "map": pb.COLLECTION_TYPE_MAP, "list": pb.COLLECTION_TYPE_LIST}


class UpdateOptions(TypedDict, total=False):
    """The options of an update of a collection. An update is atomic, and takes 1 to 1,000 elements.

    Attributes:
        ttl: Applies only if the update creates the collection.
        seen: With `writes=available`: the `at` of the read on which the update is based. Later changes are concurrent.
    """

    ttl: Ttl | None
    seen: int | None
    timeout: float | None


class ReadOptions(TypedDict, total=False):
    """The options of a read of a collection.

    Attributes:
        at: Reads the state at this timestamp.
        local: Reads one node's replica, with the updates that it has accepted. This needs no quorum, and can be stale.
    """

    at: int | None
    local: bool
    timeout: float | None


def names(items: Iterable[Data]) -> list[pb.CollectionElement]:
    return [pb.CollectionElement(name=to_bytes(item)) for item in items]


def values(items: Iterable[Data]) -> list[pb.CollectionElement]:
    return [pb.CollectionElement(value=to_bytes(item)) for item in items]


def fields(entries: Entries) -> list[pb.CollectionElement]:
    return [pb.CollectionElement(name=to_bytes(name), value=to_bytes(value)) for name, value in entries.items()]


class CollectionCursor[T]:
    """Reads all pages at the timestamp of the first."""

    def __init__(
        self,
        retrier: Retrier,
        request: pb.CollectionReadRequest,
        decode: Callable[[pb.CollectionElement], T],
        timeout: float | None,
    ) -> None:
        self._retrier = retrier
        self._request = request
        self._decode = decode
        self._timeout = timeout
        self._ended = False

    async def next_page(self) -> Iterable[T] | None:
        if self._ended:
            return None
        page = await self._retrier.read(READ, self._request, self._retrier.deadline(self._timeout))
        self._request.cursor = page.next_cursor
        if not self._request.local:
            self._request.at = page.at
        self._ended |= not page.next_cursor
        return map(self._decode, page.elements)

    def close(self) -> None:
        self._ended = True


class CollectionCalls:
    """The calls on one collection. `Set`, `Map` and `List` document them."""

    def __init__(self, retrier: Callable[[], Retrier], key: Data, kind: Literal["set", "map", "list"]) -> None:
        # A fork replaces the retrier.
        self.retrier = retrier
        self._key = to_bytes(key)
        self._type = _TYPES[kind]

    async def update(
        self,
        operation: pb.CollectionOperation.ValueType,
        elements: list[pb.CollectionElement],
        by: int = 0,
        /,
        *,
        ttl: Ttl | None = None,
        seen: int | None = None,
        timeout: float | None = None,
    ) -> UpdateResult:
        request = pb.CollectionUpdateRequest(
            key=self._key, operation=operation, elements=elements, by=by, ttl_ms=ttl_ms(ttl), seen=seen or 0
        )
        response = await self.retrier().write(UPDATE, request, self.retrier().deadline(timeout))
        copies = response.accepted_copies
        return UpdateResult(None if copies else response.result, response.ts, copies)

    async def size(self, *, at: int | None = None, local: bool = False, timeout: float | None = None) -> int:
        request = pb.CollectionReadRequest(key=self._key, type=self._type, limit=1, at=at or 0, local=local)
        return (await self.retrier().read(READ, request, self.retrier().deadline(timeout))).length

    async def get(
        self, name: Data, *, at: int | None = None, local: bool = False, timeout: float | None = None
    ) -> bytes | None:
        request = pb.CollectionReadRequest(key=self._key, type=self._type, name=to_bytes(name), at=at or 0, local=local)
        elements = (await self.retrier().read(READ, request, self.retrier().deadline(timeout))).elements
        return elements[0].value if elements else None

    def scan[T](
        self,
        decode: Callable[[pb.CollectionElement], T],
        *,
        at: int | None = None,
        local: bool = False,
        timeout: float | None = None,
    ) -> CollectionCursor[T]:
        request = pb.CollectionReadRequest(key=self._key, type=self._type, at=at or 0, local=local)
        return CollectionCursor(self.retrier(), request, decode, timeout)


class _Collection:
    def __init__(self, calls: CollectionCalls) -> None:
        self._calls = calls

    def size(self, **options: Unpack[ReadOptions]) -> int:
        """Returns the number of elements."""
        return run(self._calls.size(**options))


class Set(_Collection):
    """Distinct members, without an order. `UpdateOptions` and `ReadOptions` describe the options."""

    def add(self, *members: Data, **options: Unpack[UpdateOptions]) -> UpdateResult:
        """Adds members, and counts those that are new."""
        return run(self._calls.update(pb.COLLECTION_OPERATION_SET_ADD, names(members), **options))

    def remove(self, *members: Data, **options: Unpack[UpdateOptions]) -> UpdateResult:
        """Removes members, and counts those that existed."""
        return run(self._calls.update(pb.COLLECTION_OPERATION_SET_REMOVE, names(members), **options))

    def contains(self, member: Data, **options: Unpack[ReadOptions]) -> bool:
        """Returns whether the set has the member."""
        return run(self._calls.get(member, **options)) is not None

    def members(self, **options: Unpack[ReadOptions]) -> Iterator[bytes]:
        """Iterates over the members, at one snapshot."""
        return iterate(self._calls.scan(lambda element: element.name, **options))


class Map(_Collection):
    """Fields with values, which Redis calls a hash. `UpdateOptions` and `ReadOptions` describe the options."""

    def put(self, entries: Entries, **options: Unpack[UpdateOptions]) -> UpdateResult:
        """Sets fields, and counts those that are new."""
        return run(self._calls.update(pb.COLLECTION_OPERATION_MAP_PUT, fields(entries), **options))

    def remove(self, *field_names: Data, **options: Unpack[UpdateOptions]) -> UpdateResult:
        """Deletes fields, and counts those that existed."""
        return run(self._calls.update(pb.COLLECTION_OPERATION_MAP_REMOVE, names(field_names), **options))

    def incr(self, field: Data, by: int = 1, **options: Unpack[UpdateOptions]) -> UpdateResult:
        """Adds to the decimal integer in a field, and returns the sum. A missing field counts as 0."""
        return run(self._calls.update(pb.COLLECTION_OPERATION_MAP_INCR, names([field]), by, **options))

    def turn_on(self, *flags: Data, **options: Unpack[UpdateOptions]) -> UpdateResult:
        """Sets fields to `1`, and counts those that are new."""
        return run(self._calls.update(pb.COLLECTION_OPERATION_MAP_TURN_ON, names(flags), **options))

    def turn_off(self, *flags: Data, **options: Unpack[UpdateOptions]) -> UpdateResult:
        """Like `remove`, but with `writes=available`, a concurrent `turn_on` wins."""
        return run(self._calls.update(pb.COLLECTION_OPERATION_MAP_TURN_OFF, names(flags), **options))

    def get(self, field: Data, **options: Unpack[ReadOptions]) -> bytes | None:
        """Returns the field's value, or `None` if the field does not exist."""
        return run(self._calls.get(field, **options))

    def items(self, **options: Unpack[ReadOptions]) -> Iterator[tuple[bytes, bytes]]:
        """Iterates over the fields and their values, at one snapshot."""
        return iterate(self._calls.scan(lambda element: (element.name, element.value), **options))


class List(_Collection):
    """Items in order. `UpdateOptions` and `ReadOptions` describe the options."""

    def push(self, *items: Data, **options: Unpack[UpdateOptions]) -> UpdateResult:
        """Appends items, and returns the new length."""
        return run(self._calls.update(pb.COLLECTION_OPERATION_LIST_PUSH, values(items), **options))

    def push_front(self, *items: Data, **options: Unpack[UpdateOptions]) -> UpdateResult:
        """Adds items to the front, so that the last becomes the first, and returns the new length."""
        return run(self._calls.update(pb.COLLECTION_OPERATION_LIST_PUSH_FRONT, values(items), **options))

    def items(self, **options: Unpack[ReadOptions]) -> Iterator[bytes]:
        """Iterates over the items, at one snapshot."""
        return iterate(self._calls.scan(lambda element: element.value, **options))
