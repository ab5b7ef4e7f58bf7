"""The interpreter of a scenario's steps."""

import time
from concurrent.futures import Future
from dataclasses import dataclass

from .bank import Bank
from .cluster import Cluster
from .contexts import Contexts
from .keyspaces import Keyspace
from .patterns import ConformanceError, Json, brief, expand, mismatch
from .proxy import Loss, Proxies
from .runner import Runner

_MODIFIERS = ("expect", "save", "times", "eventually")
_EVENTUALLY_TIMEOUT = 30
# For each request that opens something: the field with its name, and the request that closes it.
_CLOSED_BY = {
    "connect": ("client", "close"),
    "watch": ("watch", "unwatch"),
    "observe": ("watch", "unwatch"),
    "subscribe": ("watch", "unwatch"),
    "lock": ("lease", "release"),
    "register": ("lease", "release"),
}


@dataclass(frozen=True)
class Stage:
    """What the scenarios of one language run on. Only the cluster and its users are shared with other languages."""

    cluster: Cluster
    contexts: Contexts
    proxies: Proxies
    runner: Runner


def disturbs_nodes(steps: list[Json]) -> bool:
    """Whether a scenario must have the cluster to itself."""
    return any(step["op"] in ("kill", "move") or disturbs_nodes(step.get("during", [])) for step in steps)


class Scenario:
    """One run of one scenario with one runner, over one keyspace."""

    def __init__(self, stage: Stage, keyspace: Keyspace) -> None:
        self.summary = ""
        self._cluster = stage.cluster
        self._contexts = stage.contexts
        self._proxies = stage.proxies
        self._runner = stage.runner
        self._keyspace = keyspace
        self._addresses = stage.proxies.addresses | {node: stage.cluster.gateway(node) for node in stage.cluster.nodes}
        self._saved: Json = {"address": self._addresses, "keyspace": keyspace.definition}
        self._background: dict[str, tuple[Json, Future[Json]]] = {}
        # The requests that will close what is open, in the order of opening.
        self._closers: list[Json] = []

    def run(self, steps: list[Json]) -> None:
        prefix = self._keyspace.prefix(self._runner.language)
        try:
            for number, step in enumerate(steps, 1):
                try:
                    self._check(expand(step, prefix, self._saved))
                except ConformanceError as error:
                    raise ConformanceError(f"step {number}, {brief(step)}:\n{error}") from None
        finally:
            self._proxies.heal()
            self._cluster.restart()
            for request in reversed(self._closers):
                self._runner.call(request)

    def _check(self, step: Json) -> None:
        request = {name: value for name, value in step.items() if name not in _MODIFIERS}
        pattern = {"error": None, **step.get("expect", {})}
        deadline = time.monotonic() + (_EVENTUALLY_TIMEOUT if step.get("eventually") else 0)
        for _ in range(step.get("times", 1)):
            while difference := mismatch(pattern, response := self._execute(request)):
                if time.monotonic() >= deadline:
                    raise ConformanceError(f"{difference}\nin {brief(response)}")
                time.sleep(0.05)
            if "save" in step:
                self._saved[step["save"]] = response

    def _execute(self, step: Json) -> Json:
        match step["op"]:
            case "connect":
                return self._connect(step)
            case "start":
                self._background[step["name"]] = self._send(step["request"])
            case "await":
                return self._receive(*self._background.pop(step["name"]))
            case "crash":
                self._runner.crash()
                self._closers.clear()
            case "proxy":
                self._proxies.set_mode(step["proxies"], step["mode"])
            case "lose":
                match = step["match"].encode("latin-1")
                self._proxies.lose(Loss(step["what"], match, step["count"], step.get("after_bytes", 0)))
            case "heal":
                lost, multiplexed = self._proxies.heal()
                return {"lost": lost, "multiplexed": multiplexed}
            case "is_multiplexed":
                before = self._proxies.multiplexed_calls
                return self._call(step["request"]) | {"multiplexed": self._proxies.multiplexed_calls > before}
            case "cut":
                self._proxies.cut()
            case "kill":
                self._cluster.kill(step["nodes"])
            case "restart":
                self._cluster.restart()
            case "move":
                self._cluster.move(step["key"])
            case "bank":
                self.summary = Bank(step, self._call).run(self._check)
            case _:
                return self._call(step)
        return {}

    def _call(self, step: Json) -> Json:
        return self._receive(*self._send(step))

    def _send(self, step: Json) -> tuple[Json, Future[Json]]:
        request = {"client": "main", **step}
        if step["op"] != "connect" and {"op": "close", "client": request["client"]} not in self._closers:
            self._check({"op": "connect", "client": request["client"]})
        if "feed" in request:
            request["feed"] = request["feed"].replace("/", ".")
        return request, self._runner.send(self._keyspace.wrap(request))

    def _receive(self, request: Json, pending: Future[Json]) -> Json:
        response: Json = self._keyspace.unwrap(self._runner.receive(pending))
        if request["op"] in _CLOSED_BY and not response.get("error") and response.get("held", True):
            field, closer = _CLOSED_BY[request["op"]]
            self._closers.append({"op": closer, field: request[field]})
        else:
            self._closers = [closer for closer in self._closers if not closer.items() <= request.items()]
        return response

    def _connect(self, step: Json) -> Json:
        request = {"client": "main", **step}
        via, then = request.pop("via", self._cluster.nodes), request.pop("then", None)
        if via != "environment":
            gateways = None if via == "cli" else [self._addresses[name] for name in via]
            user, tls = request.pop("user", self._keyspace.user), request.pop("tls", False)
            request["context"] = str(self._contexts.write(gateways, user, tls, request.pop("encoding", None)))
        response = self._call(request)
        return self._call({**then, "client": request["client"]}) if then and not response.get("error") else response
