"""Discovery, health probes and round-robin selection of gateways.

A gateway receives calls only while it is *ready*: it has answered a `Gateways` probe, and no transport failure or
timeout has occurred since. Probes run in the background, so a broken gateway delays no call while another is ready.
Because a write is never used to test a connection, a write that finds no ready gateway has certainly changed nothing.
"""

import os
import random
import threading
import time
from collections.abc import Callable, Sequence

import grpc

from ._breaker import Breaker
from ._context import Context
from ._errors import AttemptError, ClosedError, Error, UnavailableError
from ._hooks import Attempt, Hooks, notify
from ._liveness import Liveness
from ._proto import kv_pb2, kv_pb2_grpc

MAX_MESSAGE_BYTES = 80 << 20
_REFRESH_INTERVAL = 15.0
_REJECTED_PROBE_INTERVAL = 0.5


def _open_channel(address: str, context: Context) -> grpc.Channel:
    options = [
        ("grpc.max_send_message_length", MAX_MESSAGE_BYTES),
        ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
        # An error object can contain a 4 KiB key several times.
        ("grpc.max_metadata_size", 128 << 10),
        ("grpc.enable_retries", 0),
        ("grpc.initial_reconnect_backoff_ms", 100),
        ("grpc.max_reconnect_backoff_ms", 1000),
        ("grpc.keepalive_time_ms", 20_000),
        ("grpc.keepalive_timeout_ms", 10_000),
        ("grpc.http2.max_pings_without_data", 0),
        ("grpc.use_local_subchannel_pool", 1),
        # A proxy from the environment could read a plaintext token.
        ("grpc.enable_http_proxy", int(context.encrypted)),
    ]
    # With an explicit scheme, gRPC cannot mistake a host name such as `unix` for one.
    target = f"dns:///{address}"
    if context.encrypted:
        roots = context.gateway_ca.encode() if context.gateway_ca else None
        return grpc.secure_channel(target, grpc.ssl_channel_credentials(roots), options)
    return grpc.insecure_channel(target, options)


class Gateway:
    """The connection to one address. The pool's lock guards the mutable fields."""

    def __init__(self, address: str, context: Context, breaker: Breaker, pool: "Pool") -> None:
        self._context = context
        self.channel = _open_channel(address, context)
        self.stub = kv_pb2_grpc.KvStub(self.channel)
        self.address = address
        self.breaker = breaker
        self.liveness = Liveness(self, lambda: pool.other_than(self), lambda: pool.withdraw(self))
        self.ready = False
        self.probing = False
        self.closed = False
        self.probed_at = float("-inf")
        self.probe_error: AttemptError | None = None

    def reconnect(self) -> None:
        """Ends all requests in progress, by replacing the channel."""
        old, self.channel = self.channel, _open_channel(self.address, self._context)
        self.stub = kv_pb2_grpc.KvStub(self.channel)
        old.close()
        if self.closed:
            self.channel.close()

    def close(self) -> None:
        self.closed = True
        self.channel.close()


class Pool:
    """The gateways of one cluster. Thread-safe."""

    def __init__(
        self,
        context: Context,
        *,
        discovery: bool,
        probe_timeout: float,
        new_breaker: Callable[[], Breaker],
        observe: Callable[[int], None],
        hooks: Sequence[Hooks],
    ) -> None:
        self.metadata = (("authorization", f"Bearer {context.token}"),) if context.token else ()
        self.closed = threading.Event()
        self._context = context
        self._discovery = discovery
        self._probe_timeout = probe_timeout
        self._new_breaker = new_breaker
        self._observe = observe
        self._hooks = hooks
        self._process = os.getpid()
        self._changed = threading.Condition()
        self._gateways = {address: Gateway(address, context, new_breaker(), self) for address in context.gateways}
        self._turn = random.randrange(1 << 16)
        self._cluster_id: str | None = None

    def acquire(self, deadline: float, avoid: Gateway | None) -> Gateway:
        """Waits for a ready gateway. Returns `avoid` only if no other gateway is ready."""
        if os.getpid() != self._process:
            # Both processes would allocate the same write IDs, and the cluster would drop writes as duplicates.
            raise ClosedError("the client was created before a fork", hint="create a client in each process")
        began = time.monotonic()
        with self._changed:
            while True:
                if self.closed.is_set():
                    raise ClosedError("the client is closed")
                now = time.monotonic()
                gateways = self._gateways.values()
                ready = [gateway for gateway in gateways if gateway.ready]
                if now >= deadline:
                    raise self._rejection(began) or self._unavailable(bool(ready))
                if not ready and not any(g.probing for g in gateways) and (rejection := self._rejection(began)):
                    raise rejection
                wake = self._start_probes(now, urgent=not ready)
                if ready:
                    choices = [gateway for gateway in ready if gateway is not avoid] or ready
                    self._turn += 1
                    return choices[self._turn % len(choices)]
                self._changed.wait(min(wake, deadline) - now)

    def record(self, gateway: Gateway, method: str, began: float, error: AttemptError | None) -> None:
        """Reports the end of a call's attempt."""
        self._report_attempt(gateway, method, began, error)
        if error is None or error.report is not None:
            gateway.liveness.record_response()
            return
        # Calls that fail together on one broken connection count once.
        was_ready = self.withdraw(gateway)
        # A timeout can be caused by a shard without a quorum. The next probe shows whether the gateway is at fault.
        if was_ready and error.status != grpc.StatusCode.DEADLINE_EXCEEDED:
            self._update_breaker(gateway, responded=False)

    def withdraw(self, gateway: Gateway) -> bool:
        """Gives the gateway no calls until it has answered a probe. Returns whether it was ready."""
        with self._changed:
            was_ready, gateway.ready = gateway.ready, False
        return was_ready

    def other_than(self, gateway: Gateway) -> Gateway | None:
        """Returns another gateway whose last probe, if any, has not failed."""
        with self._changed:
            others = [g for g in self._gateways.values() if g is not gateway and not g.probe_error]
        return random.choice(others) if others else None

    def close(self) -> None:
        if os.getpid() != self._process:
            return
        with self._changed:
            self.closed.set()
            gateways, self._gateways = self._gateways, {}
            self._changed.notify_all()
        for gateway in gateways.values():
            gateway.close()

    def _rejection(self, since: float) -> Error | None:
        """Returns a permanent error, such as an invalid token, with which a node has recently answered a probe."""
        for gateway in self._gateways.values():
            error = gateway.probe_error
            if error and not error.retryable and gateway.probed_at >= since - _REJECTED_PROBE_INTERVAL:
                return error.public()
        return None

    def _unavailable(self, any_ready: bool) -> Error:
        if any_ready:
            return UnavailableError("the deadline passed before the request was sent")
        causes = (str(g.probe_error or f"{g.address}: no response") for g in self._gateways.values())
        return UnavailableError("no gateway is reachable", because=["; ".join(causes)], hint="nomad status")

    def _start_probes(self, now: float, *, urgent: bool) -> float:
        """Starts the probes that are due, and returns when the next one is due."""
        wake = float("inf")
        for gateway in self._gateways.values():
            if gateway.probing:
                continue
            if gateway.ready:
                due = gateway.probed_at + _REFRESH_INTERVAL
            elif gateway.probe_error and gateway.probe_error.report:
                due = gateway.probed_at + _REJECTED_PROBE_INTERVAL
            else:
                due = gateway.breaker.next_probe(urgent=urgent)
            if due <= now:
                threading.Thread(target=self._probe, args=[gateway], name="nodenomad-probe", daemon=True).start()
                gateway.probing = True
            else:
                wake = min(wake, due)
        return wake

    def _probe(self, gateway: Gateway) -> None:
        began = time.monotonic()
        error = None
        stub = gateway.stub
        try:
            request = kv_pb2.GatewaysRequest()
            self._adopt(gateway, stub.Gateways(request, timeout=self._probe_timeout, metadata=self.metadata))
        except grpc.RpcError as cause:
            error = AttemptError.from_grpc(gateway.address, cause)
        except AttemptError as cause:
            error = cause
        except ValueError:
            if not gateway.closed and gateway.stub is stub:
                raise
            error = AttemptError(gateway.address, grpc.StatusCode.CANCELLED, "the connection is closed")
        if gateway.closed:
            return
        self._report_attempt(gateway, "Gateways", began, error)
        self._update_breaker(gateway, responded=error is None or error.report is not None)
        with self._changed:
            gateway.ready = error is None
            gateway.probe_error = error
            gateway.probed_at = time.monotonic()
            gateway.probing = False
            self._changed.notify_all()

    def _adopt(self, source: Gateway, response: kv_pb2.GatewaysResponse) -> None:
        """Checks that a probe reached the right cluster, and updates the list of gateways."""
        with self._changed:
            self._cluster_id = self._cluster_id or response.cluster_id
            if response.cluster_id != self._cluster_id:
                raise AttemptError(source.address, grpc.StatusCode.UNAVAILABLE, "the node belongs to another cluster")
            self._observe(response.seen)
            if not self._discovery or not response.gateways or self.closed.is_set():
                return
            # The context's addresses always stay, because they may be the only ones that the client can reach.
            listed = {g.address for g in response.gateways if self._context.allows(g.address)}
            listed.update(self._context.gateways)
            for address in listed - self._gateways.keys():
                self._gateways[address] = Gateway(address, self._context, self._new_breaker(), self)
            # A lagging node may not list a new one, so an unlisted gateway stays for as long as it works.
            failed = [a for a, g in self._gateways.items() if a not in listed and g.probe_error]
            removed = [self._gateways.pop(address) for address in failed]
        for gateway in removed:
            gateway.close()
            self._update_breaker(gateway, responded=True)

    def _update_breaker(self, gateway: Gateway, *, responded: bool) -> None:
        with self._changed:
            was_open = gateway.breaker.is_open
            if responded:
                gateway.breaker.record_response()
            else:
                gateway.breaker.record_failure(time.monotonic())
            is_open = gateway.breaker.is_open
        if is_open != was_open:
            notify(self._hooks, lambda hook: hook.on_breaker(gateway.address, is_open))

    def _report_attempt(self, gateway: Gateway, method: str, began: float, error: AttemptError | None) -> None:
        if self._hooks:
            attempt = Attempt(method, gateway.address, time.monotonic() - began, error.public() if error else None)
            notify(self._hooks, lambda hook: hook.on_attempt(attempt))
