"""Feeds: watches whose position the cluster stores, so that changes wait for their consumer."""

from dataclasses import dataclass, field

from ._methods import CREATE_FEED, DELETE_FEED, FOLLOW_FEED, LIST_FEEDS, TXN
from ._operations import Data, Ttl, to_bytes, ttl_ms
from ._proto import kv_pb2
from ._retry import Retrier
from ._stream import Stream
from ._watch import HEARTBEAT, Change, Event, decode_changes


@dataclass(frozen=True, slots=True)
class Feed:
    """The definition and the state of a feed. `position`, `lag` and `held_bytes` are updated every 10 s.

    Attributes:
        keep: How long a change waits for the consumer before the feed breaks, in seconds.
        state: `ready`, `paused` while the owner lacks the permission, or `broken`. `error` has the cause.
        position: All changes up to this timestamp have been consumed. `lag` is its age, in seconds.
        held_bytes: The size of the history that is kept only for this feed.
    """

    name: str
    prefix: bytes
    keep: float
    owner: str
    state: str
    error: str
    position: int
    lag: float
    held_bytes: int


@dataclass(frozen=True, slots=True)
class FeedBatch:
    """Whole writes and transactions, in timestamp order. Pass each batch to `advance` before you read the next."""

    events: tuple[Event, ...]
    cursor: str = field(repr=False)

    @property
    def changes(self) -> tuple[Change, ...]:
        """The changes of all events."""
        return tuple(change for event in self.events for change in event.changes)


class FeedCursor:
    """Each page is one batch. A new connection starts at the stored position."""

    def __init__(self, retrier: Retrier, name: str, *, previous: bool, once: bool, timeout: float | None) -> None:
        request = kv_pb2.FollowFeedRequest(name=name, previous=previous, once=once)
        self._stream = Stream(retrier, FOLLOW_FEED, lambda: request, timeout, heartbeat=HEARTBEAT, endless=not once)

    async def next_page(self) -> tuple[FeedBatch] | None:
        while (batch := await self._stream.receive()) is not None:
            if batch.sets:
                return (FeedBatch(tuple(Event(each.ts, decode_changes(each)) for each in batch.sets), batch.cursor),)
        return None

    def close(self) -> None:
        self._stream.close()


async def create(retrier: Retrier, name: str, prefix: Data, keep: Ttl | None, timeout: float | None) -> Feed:
    request = kv_pb2.CreateFeedRequest(name=name, prefix=to_bytes(prefix), keep_ms=ttl_ms(keep))
    return _decode(await retrier.write_idempotent(CREATE_FEED, request, retrier.deadline(timeout)))


async def feeds(retrier: Retrier, timeout: float | None) -> tuple[Feed, ...]:
    response = await retrier.read(LIST_FEEDS, kv_pb2.ListFeedsRequest(), retrier.deadline(timeout))
    return tuple(map(_decode, response.feeds))


async def delete(retrier: Retrier, name: str, timeout: float | None) -> bool:
    request = kv_pb2.DeleteFeedRequest(name=name)
    return (await retrier.write_without_id(DELETE_FEED, request, retrier.deadline(timeout))).existed


async def advance(retrier: Retrier, batch: FeedBatch, timeout: float | None) -> None:
    await retrier.write(TXN, kv_pb2.TxnRequest(advance=batch.cursor), retrier.deadline(timeout))


def _decode(feed: kv_pb2.Feed) -> Feed:
    keep, lag = feed.keep_ms / 1000, feed.lag_ms / 1000
    return Feed(feed.name, feed.prefix, keep, feed.owner, feed.state, feed.error, feed.position, lag, feed.held_bytes)
