"""Runs the conformance scenarios with the SDKs against a real cluster. README.md describes both."""

import argparse
import contextlib
import functools
import json
import shutil
import signal
import sys
import tempfile
import time
from pathlib import Path

from harness.cluster import NODES, Cluster, ClusterError
from harness.contexts import Contexts
from harness.patterns import ConformanceError, Json, expand
from harness.proxy import Proxies
from harness.runner import Runner
from harness.scenario import Scenario

HERE = Path(__file__).resolve().parent
LANGUAGES = ("python", "go", "typescript")


def run(nomad: Path, directory: Path, languages: list[str], split_at: list[str], scenarios: list[Json]) -> int:
    """Returns the number of failures."""
    failures = 0
    prefixes = [f"{language}/" for language in languages]
    cluster = Cluster(nomad, directory)
    with contextlib.ExitStack() as cleanup:
        cleanup.callback(cluster.stop)
        began = time.monotonic()
        cluster.start(sorted(key for prefix in prefixes for key in expand(split_at, prefix, {})))
        contexts = Contexts(cluster, directory, prefixes)
        proxies = Proxies({node.replace("n", "p"): functools.partial(cluster.gateway, node) for node in NODES})
        print(f"started the cluster in {time.monotonic() - began:.1f} s", flush=True)
        for language, prefix in zip(languages, prefixes, strict=True):
            with contextlib.closing(Runner(HERE.parent / language)) as runner:
                for definition in scenarios:
                    began = time.monotonic()
                    scenario = Scenario(cluster, proxies, contexts, runner, prefix)
                    try:
                        scenario.run(definition["steps"])
                        verdict, details = "ok", scenario.summary
                    except ConformanceError as error:
                        failures += 1
                        verdict, details = "FAILED", str(error)
                    print(f"{verdict:6} {time.monotonic() - began:5.1f} s  {language}: {definition['name']}")
                    print("".join(f"{'':16}{line}\n" for line in details.splitlines()), end="", flush=True)
    return failures


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nomad", type=Path, required=True, help="the executable to test against")
    parser.add_argument("--only", action="append", metavar="TEXT", help="run the scenarios with TEXT in their name")
    parser.add_argument("languages", nargs="*", metavar="LANGUAGE", help=f"{', '.join(LANGUAGES)}; all by default")
    arguments = parser.parse_intermixed_args()
    languages = list(dict.fromkeys(arguments.languages or LANGUAGES))
    definitions = json.loads((HERE / "scenarios.json").read_text())
    scenarios = [s for s in definitions["scenarios"] if any(text in s["name"] for text in arguments.only or [""])]
    if not set(languages) <= set(LANGUAGES):
        parser.error(f"the languages are {', '.join(LANGUAGES)}")
    if not scenarios:
        parser.error("no scenario matches --only")
    if not arguments.nomad.is_file():
        parser.error(f"{arguments.nomad} does not exist; build it with `cargo build`")

    # Stops the nodes when a CI job is cancelled.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    directory = Path(tempfile.mkdtemp(prefix="nomad-conformance-"))
    began = time.monotonic()
    try:
        failures = run(arguments.nomad.resolve(), directory, languages, definitions["split_at"], scenarios)
    except ClusterError as error:
        print(f"error: {error}\nthe nodes' logs are in {directory}")
        return 1
    finally:
        for node in NODES:
            shutil.rmtree(directory / node, ignore_errors=True)
    print(f"{len(languages) * len(scenarios) - failures} passed, {failures} failed in {time.monotonic() - began:.0f} s")
    if failures:
        print(f"the nodes' logs are in {directory}")
        return 1
    shutil.rmtree(directory)
    return 0


if __name__ == "__main__":
    sys.exit(main())
