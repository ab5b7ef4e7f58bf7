"""The interpreter of a scenario's steps."""

import time

from .bank import Bank
from .cluster import NODES, Cluster
from .contexts import Contexts
from .patterns import ConformanceError, Json, brief, expand, mismatch
from .proxy import Loss, Proxies
from .runner import Runner

_MODIFIERS = ("expect", "save", "times", "eventually")
_EVENTUALLY_TIMEOUT = 30


class Scenario:
    """One run of one scenario with one runner."""

    def __init__(self, cluster: Cluster, proxies: Proxies, contexts: Contexts, runner: Runner, prefix: str) -> None:
        self.summary = ""
        self._cluster = cluster
        self._proxies = proxies
        self._contexts = contexts
        self._runner = runner
        self._prefix = prefix
        self._addresses = proxies.addresses | {node: cluster.gateway(node) for node in NODES}
        self._saved: Json = {"address": self._addresses}
        self._clients: set[str] = set()
        self._watches: set[str] = set()

    def run(self, steps: list[Json]) -> None:
        try:
            for number, step in enumerate(steps, 1):
                try:
                    self._check(expand(step, self._prefix, self._saved))
                except ConformanceError as error:
                    raise ConformanceError(f"step {number}, {brief(step)}:\n{error}") from None
        finally:
            self._proxies.heal()
            self._cluster.restart()
            for watch in self._watches:
                self._runner.call({"op": "unwatch", "watch": watch})
            for client in self._clients:
                self._runner.call({"op": "close", "client": client})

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
            case "proxy":
                self._proxies.set_mode(step["proxies"], step["mode"])
            case "lose":
                match = step["match"].encode("latin-1")
                self._proxies.lose(Loss(step["what"], match, step["count"], step.get("after_bytes", 0)))
            case "heal":
                return {"lost": self._proxies.heal()}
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
        request = {"client": "main", **step}
        if request["client"] not in self._clients:
            self._check({"op": "connect", "client": request["client"]})
        response = self._runner.call(request)
        if step["op"] == "watch" and not response.get("error"):
            self._watches.add(step["watch"])
        return response

    def _connect(self, step: Json) -> Json:
        request = {"client": "main", **step}
        via, then = request.pop("via", NODES), request.pop("then", None)
        gateways = None if via == "cli" else [self._addresses[name] for name in via]
        context = self._contexts.write(gateways, request.pop("user", "admin"), request.pop("tls", False))
        response = self._runner.call({**request, "context": str(context)})
        if response.get("error"):
            return response
        self._clients.add(request["client"])
        return self._call({**then, "client": request["client"]}) if then else response
