"""Discovery, health probes and round-robin selection of gateways, and the switch to a replaced context file.

A gateway receives calls only while it is *ready*: it has answered a `Gateways` probe, and no transport failure or
timeout has occurred since. Probes run in the background, so a broken gateway delays no call while another is ready.
Because a write is never used to test a connection, a write that finds no ready gateway has certainly changed nothing.

Calls check the context file at most once per `RELOAD_INTERVAL`, and whenever a node refuses a request. A new context
gets its own connections, the *candidates*. They replace the gateways in use once one of them has answered a probe, so a
wrong token, CA or cluster cannot break a working client. The old gateways are then *retired*: they finish their calls,
and closing them makes their streams resume with the new context.
"""

import functools
import math
import os
import random
import threading
import time
from collections.abc import Callable, Iterable, Sequence

import grpc

from ._breaker import Breaker
from ._context import Context, ContextFile
from ._errors import AttemptError, ClosedError, Error, UnavailableError
from ._gateway import Gateway
from ._hooks import Attempt, Hooks, notify
from ._leaders import Leaders
from ._methods import GATEWAYS
from ._multiplex import FEATURE
from ._proto import kv_pb2
from ._runtime import Runtime, log

RELOAD_INTERVAL = 1.0
DRAIN_INTERVAL = 1.0
_NO_QUORUM_PAUSE = 5.0
_REFRESH_INTERVAL = 15.0
_REJECTED_PROBE_INTERVAL = 0.5
# Calls wait this long for the first probes of a new context, because the old one may have stopped working unnoticed.
_SWITCH_WAIT = 1.0
# A request that is in progress when its token is revoked fails with the second status.
_REFUSALS = (grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.PERMISSION_DENIED)


class Pool:
    """The gateways of one cluster. Thread-safe."""

    def __init__(
        self,
        runtime: Runtime,
        source: Context | ContextFile,
        *,
        discovery: bool,
        probe_timeout: float,
        new_breaker: Callable[[], Breaker],
        observe: Callable[[int], None],
        hooks: Sequence[Hooks],
    ) -> None:
        self._runtime = runtime
        self._discovery = discovery
        self.leaders = Leaders() if discovery else None
        self._probe_timeout = probe_timeout
        self._new_breaker = new_breaker
        self._observe = observe
        self._hooks = hooks
        self._process = os.getpid()
        self._lock = threading.Lock()
        self._changed = runtime.signal()
        self._file = source if isinstance(source, ContextFile) else None
        self._context = source.context if isinstance(source, ContextFile) else source
        # The context of the candidates, if there are any, and otherwise the context in use.
        self._latest = self._context
        self._reload_at = time.monotonic() + RELOAD_INTERVAL
        self._switch_by = 0.0
        self._discovered: list[str] = []
        self._gateways = self._connect(self._context, self._context.gateways)
        self._candidates: dict[str, Gateway] = {}
        self._retired: set[Gateway] = set()
        self._turn = random.randrange(1 << 16)
        self._cluster_id: str | None = None

    async def acquire(self, deadline: float, avoid: Gateway | None, *, prefer: Gateway | None = None) -> Gateway:
        """Waits for a ready gateway. `avoid` is the last choice."""
        if os.getpid() != self._process:
            # Both processes would allocate the same write IDs, and the cluster would drop writes as duplicates.
            raise ClosedError("the operation began before a fork", hint="begin it again in this process")
        self._runtime.check_caller()
        began = now = time.monotonic()
        while True:
            with self._lock:
                if self._runtime.closed.is_set():
                    raise ClosedError("the client is closed")
                if now >= self._reload_at:
                    self._reload()
                ready = [gateway for gateway in self._gateways.values() if gateway.ready]
                if now >= deadline:
                    raise self._rejection(began) or self._unavailable(bool(ready))
                if not ready and (rejection := self._final_rejection(began)):
                    raise rejection
                wake = self._start_probes(now, urgent=not ready)
                if ready and self._candidates and (switch_by := self._expected_switch(began, deadline)) > now:
                    wake = min(wake, switch_by)
                elif prefer is not None and prefer in ready and prefer.avoided_until <= now:
                    return prefer
                elif ready:
                    choices = ready if avoid is None else [g for g in ready if g is not avoid] or ready
                    choices = [g for g in choices if g.avoided_until <= now] or choices
                    self._turn += 1
                    return choices[self._turn % len(choices)]
                changed = self._changed
            await changed.wait(min(wake, deadline, self._reload_at) - now)
            now = time.monotonic()

    def record(self, gateway: Gateway, method: str, began: float, error: AttemptError | None) -> None:
        """Reports the end of a call's attempt. Makes the error retryable if a new context may resolve it."""
        self._report_attempt(gateway, method, began, error)
        if error is None or error.report is not None:
            gateway.liveness.record_response()
            if error and error.report and error.report.reason == "no_quorum":
                gateway.avoided_until = time.monotonic() + _NO_QUORUM_PAUSE
            if error and error.status in _REFUSALS and self._can_switch(gateway, error):
                error.retryable = True
            return
        # Calls that fail together on one broken connection count once.
        was_ready = self.withdraw(gateway)
        # A timeout can be caused by a shard without a quorum. The next probe shows whether the gateway is at fault.
        if was_ready and error.status != grpc.StatusCode.DEADLINE_EXCEEDED:
            self._update_breaker(gateway, responded=False)

    def withdraw(self, gateway: Gateway) -> bool:
        """Gives the gateway no calls until it has answered a probe. Returns whether it was ready."""
        with self._lock:
            was_ready, gateway.ready = gateway.ready, False
        return was_ready

    def at(self, address: str) -> Gateway | None:
        return self._gateways.get(address)

    def other_than(self, gateway: Gateway) -> Gateway | None:
        """Returns a gateway at another address whose last probe, if any, has not failed."""
        with self._lock:
            others = [g for g in self._gateways.values() if g.address != gateway.address and not g.probe_error]
        return random.choice(others) if others else None

    def close(self) -> None:
        if os.getpid() != self._process:
            return
        with self._lock:
            self._runtime.closed.set()
            gateways = [*self._probed(), *self._retired]
            for gateway in gateways:
                gateway.retired = True
            self._gateways = {}
            self._candidates = {}
            self._changed.set()
        for gateway in gateways:
            gateway.close()

    def _connect(self, context: Context, addresses: Iterable[str]) -> dict[str, Gateway]:
        return {
            address: Gateway(
                self._runtime,
                address,
                context,
                self._new_breaker(),
                leaders=self.leaders,
                other_than=lambda gateway: self.other_than(gateway),
                withdraw=self.withdraw,
            )
            for address in dict.fromkeys(addresses)
        }

    def _probed(self) -> Iterable[Gateway]:
        return [*self._gateways.values(), *self._candidates.values()] if self._candidates else self._gateways.values()

    def _reload(self) -> bool:
        """Reads the context file, and returns whether it has changed. The caller holds the lock."""
        now = time.monotonic()
        self._reload_at = now + RELOAD_INTERVAL
        if self._file is None or self._runtime.closed.is_set() or (context := self._file.reload()) == self._latest:
            return False
        self._retire(self._candidates.values())
        if context == self._context:
            self._latest = self._context
            self._candidates = {}
        else:
            self._latest = context
            self._candidates = self._connect(context, self._addresses(context))
            self._switch_by = now + _SWITCH_WAIT
        self._wake_callers()
        return True

    def _can_switch(self, gateway: Gateway, refusal: AttemptError) -> bool:
        """Returns whether a retry can use a newer context than the one that a node has refused."""
        with self._lock:
            self._reload()
            if gateway.context is self._latest:
                return False
            if refusal.status == grpc.StatusCode.UNAUTHENTICATED:
                gateway.ready = False
                return True
            # The old token may still be valid, so the call would be refused until its deadline if no candidate works.
            return gateway.retired or not all(candidate.probe_error for candidate in self._candidates.values())

    def _expected_switch(self, began: float, deadline: float) -> float:
        """Returns the time until which a call waits for the candidates. It keeps half its time for the old gateways."""
        is_undecided = any(gateway.probed_at == -math.inf for gateway in self._candidates.values())
        return min(self._switch_by, (began + deadline) / 2) if is_undecided else 0

    def _addresses(self, context: Context) -> list[str]:
        # The context's addresses always stay, because they may be the only ones that the client can reach.
        return [*context.gateways, *filter(context.allows, self._discovered)]

    def _wake_callers(self) -> None:
        self._changed.set()
        self._changed = self._runtime.signal()

    def _rejection(self, since: float) -> Error | None:
        """Returns a permanent error, such as an invalid token, with which a node has recently answered a probe."""
        # A new token can reach a node just after a probe, so only a probe during the call counts against it.
        recent = since if self._candidates else since - _REJECTED_PROBE_INTERVAL
        for gateway in (self._candidates or self._gateways).values():
            error = gateway.probe_error
            if error and not error.retryable and gateway.probed_at >= recent:
                return error.public()
        return None

    def _final_rejection(self, since: float) -> Error | None:
        """Returns a rejection that neither a pending probe nor a new context can overturn."""
        rejection = None if any(gateway.probing for gateway in self._probed()) else self._rejection(since)
        return None if rejection and self._reload() else rejection

    def _unavailable(self, any_ready: bool) -> Error:
        if any_ready:
            return UnavailableError("the deadline passed before the request was sent")
        causes = (str(g.probe_error or f"{g.address}: no response") for g in self._probed())
        return UnavailableError("no gateway is reachable", because=["; ".join(causes)], hint="nomad status")

    def _start_probes(self, now: float, *, urgent: bool) -> float:
        """Starts the probes that are due, and returns when the next one is due."""
        wake = math.inf
        for gateway in self._probed():
            if gateway.probing:
                continue
            if gateway.ready:
                due = gateway.probed_at + _REFRESH_INTERVAL
            elif gateway.probe_error and gateway.probe_error.report:
                due = gateway.probed_at + _REJECTED_PROBE_INTERVAL
            else:
                due = gateway.breaker.next_probe(urgent=urgent)
            if due <= now:
                self._runtime.spawn("probe", functools.partial(self._probe, gateway))
                gateway.probing = True
            elif due < wake:
                wake = due
        return wake

    async def _probe(self, gateway: Gateway) -> None:
        began = time.monotonic()
        error = None
        try:
            request = kv_pb2.GatewaysRequest()
            self._adopt(gateway, await gateway.channel.call(GATEWAYS, request, self._probe_timeout, gateway.metadata))
        except AttemptError as cause:
            error = cause
        if gateway.retired:
            return
        self._report_attempt(gateway, GATEWAYS.name, began, error)
        self._update_breaker(gateway, responded=error is None or error.report is not None)
        with self._lock:
            if error and not gateway.probe_error and gateway.context is not self._context:
                log.warning("the new context does not work yet: %s", error)
            gateway.ready = error is None and not gateway.retired
            gateway.probe_error = error
            gateway.probed_at = time.monotonic()
            gateway.probing = False
            self._wake_callers()

    def _adopt(self, source: Gateway, response: kv_pb2.GatewaysResponse) -> None:
        """Checks that a probe reached the right cluster, and updates the context in use and the list of gateways."""
        with self._lock:
            self._cluster_id = self._cluster_id or response.cluster_id
            if response.cluster_id != self._cluster_id:
                raise AttemptError(source.address, grpc.StatusCode.UNAVAILABLE, "the node belongs to another cluster")
            self._observe(response.seen)
            source.multiplexer.is_supported = FEATURE in response.features
            if source.retired:
                return
            if source.context is not self._context:
                self._retire(self._gateways.values())
                self._context = source.context
                self._gateways, self._candidates = self._candidates, {}
            if not self._discovery or not response.gateways:
                return
            self._discovered = [gateway.address for gateway in response.gateways]
            if self.leaders:
                self.leaders.set_nodes(response.gateways)
            listed = set(self._addresses(self._context))
            self._gateways |= self._connect(self._context, listed - self._gateways.keys())
            # A lagging node may not list a new one, so an unlisted gateway stays for as long as it works.
            failed = [a for a, g in self._gateways.items() if a not in listed and g.probe_error and g is not source]
            self._retire([self._gateways.pop(address) for address in failed])

    def _retire(self, gateways: Iterable[Gateway]) -> None:
        for gateway in gateways:
            gateway.retired = True
            gateway.ready = False
            self._retired.add(gateway)
            self._runtime.spawn("drain", functools.partial(self._drain, gateway))

    async def _drain(self, gateway: Gateway) -> None:
        self._update_breaker(gateway, responded=True)
        # The first wait covers a call that has acquired the gateway and is about to use it.
        while not await self._runtime.closed.wait(DRAIN_INTERVAL) and not gateway.liveness.is_idle:
            pass
        gateway.close()
        with self._lock:
            self._retired.discard(gateway)

    def _update_breaker(self, gateway: Gateway, *, responded: bool) -> None:
        with self._lock:
            was_open = gateway.breaker.is_open
            if responded:
                gateway.breaker.record_response()
            elif not gateway.retired:
                gateway.breaker.record_failure(time.monotonic())
            is_open = gateway.breaker.is_open
        if is_open != was_open:
            notify(self._hooks, lambda hook: hook.on_breaker(gateway.address, is_open))

    def _report_attempt(self, gateway: Gateway, method: str, began: float, error: AttemptError | None) -> None:
        if self._hooks:
            attempt = Attempt(method, gateway.address, time.monotonic() - began, error.public() if error else None)
            notify(self._hooks, lambda hook: hook.on_attempt(attempt))
