"""Sets, maps and lists for asyncio."""

from typing import Unpack

from .._collections import CollectionCalls, Entries, ReadOptions, UpdateOptions, fields, names, values
from .._operations import Data
from .._proto import collections_pb2 as pb
from .._results import UpdateResult
from ._stream import Stream


class _Collection:
    def __init__(self, calls: CollectionCalls) -> None:
        self._calls = calls

    async def size(self, **options: Unpack[ReadOptions]) -> int:
        """Returns the number of elements."""
        return await self._calls.size(**options)


class Set(_Collection):
    """Like `nodenomad.Set`."""

    async def add(self, *members: Data, **options: Unpack[UpdateOptions]) -> UpdateResult:
        """Adds members, and counts those that are new."""
        return await self._calls.update(pb.COLLECTION_OPERATION_SET_ADD, names(members), **options)

    async def remove(self, *members: Data, **options: Unpack[UpdateOptions]) -> UpdateResult:
        """Removes members, and counts those that existed."""
        return await self._calls.update(pb.COLLECTION_OPERATION_SET_REMOVE, names(members), **options)

    async def contains(self, member: Data, **options: Unpack[ReadOptions]) -> bool:
        """Returns whether the set has the member."""
        return await self._calls.get(member, **options) is not None

    def members(self, **options: Unpack[ReadOptions]) -> Stream[bytes]:
        """Iterates over the members, at one snapshot."""
        return Stream(self._calls.retrier().runtime, self._calls.scan(lambda element: element.name, **options))


class Map(_Collection):
    """Like `nodenomad.Map`."""

    async def put(self, entries: Entries, **options: Unpack[UpdateOptions]) -> UpdateResult:
        """Sets fields, and counts those that are new."""
        return await self._calls.update(pb.COLLECTION_OPERATION_MAP_PUT, fields(entries), **options)

    async def remove(self, *field_names: Data, **options: Unpack[UpdateOptions]) -> UpdateResult:
        """Deletes fields, and counts those that existed."""
        return await self._calls.update(pb.COLLECTION_OPERATION_MAP_REMOVE, names(field_names), **options)

    async def incr(self, field: Data, by: int = 1, **options: Unpack[UpdateOptions]) -> UpdateResult:
        """Adds to the decimal integer in a field, and returns the sum. A missing field counts as 0."""
        return await self._calls.update(pb.COLLECTION_OPERATION_MAP_INCR, names([field]), by, **options)

    async def turn_on(self, *flags: Data, **options: Unpack[UpdateOptions]) -> UpdateResult:
        """Sets fields to `1`, and counts those that are new."""
        return await self._calls.update(pb.COLLECTION_OPERATION_MAP_TURN_ON, names(flags), **options)

    async def turn_off(self, *flags: Data, **options: Unpack[UpdateOptions]) -> UpdateResult:
        """Like `remove`, but with `writes=available`, a concurrent `turn_on` wins."""
        return await self._calls.update(pb.COLLECTION_OPERATION_MAP_TURN_OFF, names(flags), **options)

    async def get(self, field: Data, **options: Unpack[ReadOptions]) -> bytes | None:
        """Returns the field's value, or `None` if the field does not exist."""
        return await self._calls.get(field, **options)

    def items(self, **options: Unpack[ReadOptions]) -> Stream[tuple[bytes, bytes]]:
        """Iterates over the fields and their values, at one snapshot."""
        return Stream(
            self._calls.retrier().runtime, self._calls.scan(lambda element: (element.name, element.value), **options)
        )


class List(_Collection):
    """Like `nodenomad.List`."""

    async def push(self, *items: Data, **options: Unpack[UpdateOptions]) -> UpdateResult:
        """Appends items, and returns the new length."""
        return await self._calls.update(pb.COLLECTION_OPERATION_LIST_PUSH, values(items), **options)

    async def push_front(self, *items: Data, **options: Unpack[UpdateOptions]) -> UpdateResult:
        """Adds items to the front, so that the last becomes the first, and returns the new length."""
        return await self._calls.update(pb.COLLECTION_OPERATION_LIST_PUSH_FRONT, values(items), **options)

    def items(self, **options: Unpack[ReadOptions]) -> Stream[bytes]:
        """Iterates over the items, at one snapshot."""
        return Stream(self._calls.retrier().runtime, self._calls.scan(lambda element: element.value, **options))
