"""The connection to one address, with the credentials of one context."""

import functools
from collections.abc import Callable

import grpc

from ._breaker import Breaker
from ._context import Context
from ._errors import AttemptError
from ._leaders import Leaders
from ._liveness import Liveness
from ._multiplex import Multiplexer
from ._multiplex_protocol import MAX_MESSAGE_BYTES
from ._runtime import ChannelOptions, Metadata, Runtime


def channel_options(address: str, context: Context) -> ChannelOptions:
    return [
        ("grpc.max_send_message_length", MAX_MESSAGE_BYTES),
        ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
        # An error object can contain a 4 KiB key several times.
        ("grpc.max_metadata_size", 128 << 10),
        ("grpc.enable_retries", 0),
        ("grpc.initial_reconnect_backoff_ms", 100),
        ("grpc.max_reconnect_backoff_ms", 1000),
        # A restarted node can have another IP address. By default, gRPC resolves a name at most every 30 s.
        ("grpc.dns_min_time_between_resolutions_ms", 1000),
        ("grpc.keepalive_time_ms", 20_000),
        ("grpc.keepalive_timeout_ms", 10_000),
        ("grpc.http2.max_pings_without_data", 0),
        ("grpc.use_local_subchannel_pool", 1),
        ("grpc.enable_http_proxy", int(context.allows_proxy(address))),
    ]


class Gateway:
    """The pool's lock guards the mutable fields. `other_than` and `withdraw` are the pool's methods."""

    def __init__(
        self,
        runtime: Runtime,
        address: str,
        context: Context,
        breaker: Breaker,
        *,
        leaders: Leaders | None,
        other_than: Callable[[Gateway], Gateway | None],
        withdraw: Callable[[Gateway], object],
    ) -> None:
        credentials = None
        if context.encrypted:
            credentials = grpc.ssl_channel_credentials(context.gateway_ca.encode() if context.gateway_ca else None)
        self._open_channel = functools.partial(runtime.channel, address, credentials, channel_options(address, context))
        self._closed = False
        self.channel = self._open_channel()
        self.address = address
        self.context = context
        self.metadata: Metadata = (("authorization", f"Bearer {context.token}"),) if context.token else ()
        self.breaker = breaker
        self.liveness = Liveness(runtime, self, lambda: other_than(self), lambda: withdraw(self))
        self.multiplexer = Multiplexer(runtime, address, context, self.metadata, leaders)
        self.ready = False
        # Until when other gateways are preferred, because this one has reported that it reaches no quorum.
        self.avoided_until = float("-inf")
        self.probing = False
        self.retired = False
        self.probed_at = float("-inf")
        self.probe_error: AttemptError | None = None

    def reconnect(self) -> None:
        """Ends all requests in progress, by replacing the channel and closing the multiplexed streams."""
        old, self.channel = self.channel, self._open_channel()
        old.close()
        self.multiplexer.disconnect()
        if self._closed:
            self.channel.close()

    def close(self) -> None:
        self._closed = True
        self.channel.close()
        self.multiplexer.close()
