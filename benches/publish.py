#!/usr/bin/env python3
"""Runs the published measurements, writes `results/NAME.json` for each, and regenerates the pages with `tables.py`.

    cargo install --locked --path .
    benches/publish.py --nomad ~/.cargo/bin/nomad [NAME ...]

Build the executable from the checked-out commit, which the result files name. README.md has the methods and requirements.
"""

import argparse
import json
import math
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import tables
from suite import report
from tables import NOMAD, RESULTS

FOLDER = Path(__file__).resolve().parent
PEER_NAMES = {"etcd": "etcd", "redis-server": "Redis", "valkey-server": "Valkey", "kvrocks": "Kvrocks"}


@dataclass(frozen=True)
class Measurement:
    command: str
    # The programs of the peers.
    programs: tuple[str, ...] = ()
    # With `--trial`, these flags follow those of the command.
    trial: str = "--rounds 1 --seconds 0.3 --scale 0.02"


MEASUREMENTS = {
    "processes": Measurement("features.py --peer etcd --rounds 3 --seconds 2 processes", ("etcd",)),
    "shared": Measurement("features.py --peer etcd --rounds 3 --seconds 3 shared", ("etcd",)),
    "contention": Measurement(
        "popular_keys.py --etcd etcd --rounds 3 --seconds 5"
        + "".join(f" --workload {workload}" for workload in tables.TRANSACTIONS),
        ("etcd",),
        "--rounds 1 --seconds 0.5",
    ),
    "redis": Measurement(
        "features.py --peer redis-replicated --peer redis --peer valkey --peer kvrocks --rounds 3 --seconds 2 "
        + " ".join(tables.COMMANDS),
        ("redis-server", "valkey-server", "kvrocks"),
    ),
    "overload": Measurement("features.py --peer none --rounds 3 --seconds 10 fairness"),
    "failover": Measurement("failover.py --network loopback --rounds 3", ("etcd",), "--rounds 1"),
    "growth": Measurement(
        "scale.py --images images --before 60 --seconds 180 --window 30",
        trial="--mib 2 --before 3 --seconds 5 --window 2 --interval 1 --clients 8",
    ),
}


def output(*command: str) -> str:
    return subprocess.check_output(command, cwd=FOLDER, text=True).strip()


def version(program: str) -> str:
    return str(re.findall(r"\d+\.\d+\.\d+", output(program, "--version"))[0])


def processor() -> str:
    models = re.findall(r"^model name\s*: (.*)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    return " ".join(models[0].split()) if models else os.uname().machine


def compact(value: Any) -> Any:
    """Rounds to five digits. JSON has no infinity, so a time that was never reached becomes null."""
    if isinstance(value, dict):
        return {name: compact(item) for name, item in value.items()}
    if isinstance(value, list):
        return list(map(compact, value))
    if isinstance(value, float):
        return float(f"{value:.5g}") if math.isfinite(value) else None
    return value


def read_results(path: Path, nomad: str) -> dict[str, Any]:
    """Returns the rounds by case and system, and any timelines."""
    content: dict[str, Any] = json.loads(path.read_text())
    if "cases" not in content:
        content = {"cases": {}}
        for result in report.load([path]):
            if result.status != "ok":
                sys.exit(f"{result.case} failed with {result.system}: {result.error}")
            content["cases"].setdefault(result.case, {})[nomad if result.role == "subject" else result.system] = result.rounds
    cases = content["cases"].items()
    renamed = {case: {NOMAD if name == nomad else name: runs for name, runs in systems.items()} for case, systems in cases}
    return content | {"cases": renamed}


def measure(measurement: Measurement, nomad: str, is_trial: bool) -> dict[str, Any]:
    header = {
        "version": version(nomad),
        "commit": output("git", "rev-parse", "--short=8", "HEAD"),
        "processor": processor(),
        "cores": len(os.sched_getaffinity(0)),
        "peers": {PEER_NAMES[program]: version(program) for program in measurement.programs},
        "command": measurement.command,
    }
    script, *flags = measurement.command.split() + (measurement.trial.split() if is_trial else [])
    # Writes of earlier runs must not compete for the disk.
    os.sync()
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "results.json")
        with subprocess.Popen([sys.executable, FOLDER / script, "--nomad", nomad, "--output", path, *flags], cwd=folder) as child:
            try:
                if child.wait():
                    sys.exit(f"{script} exited with {child.returncode}")
            finally:
                # The script ends its servers after SIGTERM, but could not after SIGKILL.
                child.terminate()
                child.wait()
        return {**header, **compact(read_results(path, nomad))}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nomad", required=True, help="the executable to measure")
    parser.add_argument("--trial", action="store_true", help="check the setup with tiny runs, and only print their tables")
    parser.add_argument("names", nargs="*", choices=MEASUREMENTS, metavar="NAME", help=f"[default: {' '.join(MEASUREMENTS)}]")
    options = parser.parse_args()
    names = options.names or list(MEASUREMENTS)
    for program in [options.nomad, *(program for name in names for program in MEASUREMENTS[name].programs)]:
        if not shutil.which(program):
            parser.error(f"{program} is neither an executable file nor on the path")
    if "redis" in names and not output("redis-server", "--version").startswith("Redis"):
        parser.error("`redis-server` is not Redis; put Redis before Valkey on the path")
    nomad = os.path.abspath(shutil.which(options.nomad) or "")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    for name in names:
        result = measure(MEASUREMENTS[name], nomad, options.trial)
        if options.trial:
            print("", *filter(None, tables.regions({name: result}).values()), sep="\n")
        else:
            RESULTS.mkdir(exist_ok=True)
            (RESULTS / f"{name}.json").write_text(json.dumps(result, ensure_ascii=False, separators=(",", ":")) + "\n")
            tables.write()


if __name__ == "__main__":
    main()
