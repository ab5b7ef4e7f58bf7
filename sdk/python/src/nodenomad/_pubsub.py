"""Publish and subscribe. Messages are not stored, so a broken subscription cannot resume: it reports a gap."""

from collections.abc import Iterable
from dataclasses import dataclass

from ._methods import PUBLISH, SUBSCRIBE
from ._operations import Data, to_bytes, to_bytes_list
from ._proto import pubsub_pb2
from ._retry import Retrier
from ._stream import Stream

# Two of a node's keepalive intervals, in seconds.
_HEARTBEAT = 10.0


@dataclass(frozen=True, slots=True)
class Message:
    """A published message. It arrives once for its channel, and once for each matching `pattern`."""

    channel: bytes
    data: bytes
    pattern: bytes | None


@dataclass(frozen=True, slots=True)
class Gap:
    """Messages may have been lost. The subscription is active again, so a read of the current state misses nothing."""


async def publish(retrier: Retrier, channel: Data, message: Data, timeout: float | None) -> int:
    request = pubsub_pb2.PublishRequest(channel=to_bytes(channel), message=to_bytes(message))
    return (await retrier.write_without_id(PUBLISH, request, retrier.deadline(timeout))).receivers


class SubscriptionCursor:
    def __init__(
        self, retrier: Retrier, channels: Data | Iterable[Data], patterns: Data | Iterable[Data], timeout: float | None
    ) -> None:
        request = pubsub_pb2.SubscribeRequest(channels=to_bytes_list(channels), patterns=to_bytes_list(patterns))
        self._stream = Stream(retrier, SUBSCRIBE, lambda: request, timeout, heartbeat=_HEARTBEAT, endless=True)
        self._opened = False

    async def open(self) -> None:
        """Waits for the first response, which confirms the subscription and has no messages."""
        if not self._opened:
            await self._stream.receive()
            self._opened = True

    async def next_page(self) -> Iterable[Message | Gap] | None:
        await self.open()
        response = await self._stream.receive()
        if response is None:
            return None
        if response.subscribed:
            return [Gap()]
        return (Message(each.channel, each.message, each.pattern or None) for each in response.messages)

    def close(self) -> None:
        self._stream.close()
