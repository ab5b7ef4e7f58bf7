"""Runs the conformance scenarios with the SDKs against a real cluster. README.md describes both."""

import argparse
import functools
import json
import sys
import time
from dataclasses import dataclass
from pathlib import Path

from harness.command import Fixture, parse_arguments, run_test
from harness.contexts import Contexts
from harness.keyspaces import Keyspace
from harness.patterns import ConformanceError, Json, expand
from harness.proxy import Proxies
from harness.scenario import Scenario, Stage, disturbs_nodes

DEFINITIONS = json.loads((Path(__file__).resolve().parent / "scenarios.json").read_text())
KEYSPACES = {name: Keyspace(name, definition) for name, definition in DEFINITIONS["keyspaces"].items()}
DEFAULT_KEYSPACE = KEYSPACES["persistent"]


@dataclass(frozen=True)
class Case:
    """One scenario over one keyspace."""

    name: str
    keyspace: Keyspace
    steps: list[Json]


def all_cases() -> list[Case]:
    return [
        Case(f"{scenario['name']} [{name}]", KEYSPACES[name], scenario["steps"])
        for scenario in DEFINITIONS["scenarios"]
        for name in scenario.get("over", [DEFAULT_KEYSPACE.name])
    ]


def passes(stage: Stage, case: Case) -> bool:
    began = time.monotonic()
    scenario = Scenario(stage, case.keyspace)
    try:
        scenario.run(case.steps)
        verdict, details = "ok", scenario.summary
    except ConformanceError as error:
        verdict, details = "FAILED", str(error)
    lines = [f"{verdict:6} {time.monotonic() - began:5.1f} s  {stage.runner.language}: {case.name}"]
    lines += [f"{'':16}{line}" for line in details.splitlines()]
    print("".join(f"{line}\n" for line in lines), end="", flush=True)
    return verdict == "ok"


def set_up(fixture: Fixture) -> list[Stage]:
    def for_each_language(templates: list[str]) -> list[str]:
        prefixes = [DEFAULT_KEYSPACE.prefix(language) for language in fixture.languages]
        return list(dict.fromkeys(key for prefix in prefixes for key in expand(templates, prefix, {})))

    cluster = fixture.cluster(4, for_each_language(DEFINITIONS["split_at"]))
    for keyspace in KEYSPACES.values():
        keyspace.create(cluster)
    cluster.settle()
    contexts = Contexts(cluster, for_each_language(DEFINITIONS["allowed"]))
    gateways = {node.replace("n", "p"): functools.partial(cluster.gateway, node) for node in cluster.nodes}
    default_context = contexts.write([cluster.gateway(node) for node in cluster.nodes], "admin", True, None)
    runners = [fixture.runner(language, default_context) for language in fixture.languages]
    return [Stage(cluster, contexts, Proxies(gateways), runner) for runner in runners]


def run(cases: list[Case], fixture: Fixture) -> None:
    stages = set_up(fixture)
    shared = [case for case in cases if not disturbs_nodes(case.steps)]
    exclusive = [case for case in cases if disturbs_nodes(case.steps)]
    by_language = fixture.threads.map(lambda stage: [passes(stage, case) for case in shared], stages)
    results = [result for results in by_language for result in results]
    results += [passes(stage, case) for stage in stages for case in exclusive]
    if not all(results):
        raise ConformanceError(f"{results.count(False)} of {len(results)} scenarios failed")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", action="append", metavar="TEXT", help="run the scenarios with TEXT in their name")
    arguments = parse_arguments(parser)
    cases = [case for case in all_cases() if any(text in case.name for text in arguments.only or [""])]
    if not cases:
        parser.error("no scenario matches --only")
    return run_test(arguments, functools.partial(run, cases))


if __name__ == "__main__":
    sys.exit(main())
