#!/usr/bin/env python3
"""Times every feature through each of its interfaces, and typical workloads, beside other executables and peers.

    cargo build --profile dist --package nodenomad
    benches/features.py --nomad path/to/release --sdk REVISION --nomad target/dist/nomad [PATTERN ...]

features      one caller uses each feature with a small input, and with one that is a hundred times larger
processes     1 to 64 processes of the Go SDK make one call at a time, beside etcd in its faster configuration
sdks          one caller and 32 callers share a client of an SDK
collections   50 callers write to one large collection, beside Redis alone and with two replicas
applications  BullMQ and YCSB use a follower's Redis gateway
bulk          an import, a restore, a deletion by prefix and its undo, each in a new cluster
shards        native callers share a client, on one shard and on 64

These groups run only if a pattern selects them:

shared        256 callers share a native client or one of the Go SDK, beside as many that share etcd's Go client
gateways      256 callers use each protocol
redis         50 callers send more Redis commands, to the leader and to a follower
graph         the phases of `nomad bench graph`
fairness      a light user's latency while another user overloads the shard

A pattern is a case or its first parts, and can have wildcards: `bulk`, `features/range`, `features/*/python`. The systems
take turns, and the last executable is compared with all others. The exit code is 1 if a case fails with that executable.
The defaults give a quick survey. Before you rely on a figure, repeat its case with `--rounds 5 --seconds 3`.

Needs Linux, git, Go, Node.js, and TMPDIR on a real disk. Peers that are not on the path are left out; conda-forge has
`etcd`, `redis-server`, `valkey-server` and `kvrocks`. Install Valkey in its own environment, because it replaces `redis-server`.
"""

import argparse
import contextlib
import dataclasses
import fnmatch
import itertools
import math
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from launcher import ClusterError
from local_cluster import add_setting_option
from suite import catalog, report, sdks, workloads
from suite.report import RATE, Result, Role
from suite.systems import Build, Etcd, Nomad, Redis, Shape, System
from suite.turn import Case, Turn

# The program of each peer.
PEERS = {
    "etcd": "etcd",
    "redis": "redis-server",
    "redis-replicated": "redis-server",
    "valkey": "valkey-server",
    "kvrocks": "kvrocks",
}
DEFAULT_PEERS = ["etcd", "redis", "redis-replicated"]
# The options that a result file keeps. The others name files of the machine.
RECORDED_OPTIONS = ["rounds", "seconds", "scale", "keys", "nodes", "memory", "set"]
# A turn in the group `features` lasts this share of `--seconds`.
FEATURE_SHARE = 0.1
# A turn fails after this time, which grows with its duration and its rows.
DEADLINE_SECONDS = 180
# How the interfaces and the SDKs report that their release lacks a feature.
ABSENT = re.compile(
    r"unrecognized subcommand|unexpected argument|no_endpoint|Unimplemented|unknown (command|call|field)"
    r"|is not a (command|function)|has no (attribute|kind)"
)


@dataclass(frozen=True)
class Contestant:
    name: str
    role: Role
    start: Callable[[contextlib.ExitStack], System]
    shape: Shape = Shape()


class Group:
    """Runs the cases of one group, on systems that start at their first turn and last as long as `stack`."""

    def __init__(self, stack: contextlib.ExitStack, options: argparse.Namespace) -> None:
        self.options, self.stack = options, stack
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.running: dict[tuple[str, Shape], tuple[System, contextlib.ExitStack]] = {}

    def contestants(self, case: Case) -> Iterator[Contestant]:
        # The plain protocols and the peers use one build of the load program.
        options, revision = self.options, self.options.sdk[-1]
        for name, nomad, sdk in zip(options.names, options.nomad, options.sdk):
            is_last = name == options.names[-1]
            build = Build(nomad, sdk, options.nodes, options.memory, options.set if is_last else [])
            start = partial(Nomad, build=build, shape=case.shape, plain_revision=revision)
            yield Contestant(name, "subject" if is_last else "baseline", start, case.shape)
        for name in case.peers:
            if not (program := options.peers.get(name.removesuffix("-all"))):
                continue
            if name.startswith("etcd"):
                yield Contestant(
                    name, "peer", partial(Etcd, revision=revision, program=program, uses_all_members=name == "etcd-all")
                )
            else:
                yield Contestant(
                    name, "peer", partial(Redis, revision=revision, program=program, replicas=2 * (name == "redis-replicated"))
                )

    @contextlib.contextmanager
    def system(self, contestant: Contestant) -> Iterator[System]:
        """Keeps the system for the next turn, unless it is disposable, has not started, or has lost a node."""
        key = contestant.name, contestant.shape
        known, stack = self.running.pop(key, None) or (None, self.stack.enter_context(contextlib.ExitStack()))
        with contextlib.ExitStack() as disposal:
            disposal.push(stack)
            system = known or contestant.start(stack)
            try:
                yield system
            except Exception:
                # A load process can still be busy, or have an unread report.
                system.stop_processes()
                raise
            finally:
                system.check_running()
                if not contestant.shape.is_disposable:
                    self.running[key] = system, stack
                    disposal.pop_all()

    def take_turn(self, case: Case, contestant: Contestant, size: int, is_profiled: bool = False) -> dict[str, report.Figures]:
        options = self.options
        seconds = options.seconds * (FEATURE_SHARE if case.scaling else 1)
        rows = options.keys if case.group == "bulk" else size
        signal.alarm(math.ceil(DEADLINE_SECONDS + 20 * seconds + rows / 1000))
        try:
            with self.system(contestant) as system:
                turn = Turn(system, options, size, seconds, case.scaling is None, self.folder, is_profiled)
                case.run(turn)
                if not contestant.shape.is_disposable:
                    system.settle(timeout=min(5, 5 * seconds))
                return turn.results
        finally:
            signal.alarm(0)

    def run(self, case: Case, position: int) -> list[Result]:
        small = case.scaling and case.scaling.small and max(1, round(case.scaling.small * self.options.scale))
        sizes = [small, small * report.LARGE_FACTOR] if small else [0]
        contestants = list(self.contestants(case))
        results: dict[tuple[str, str, int], Result] = {}
        stopped: set[tuple[str, int]] = set()
        for number, size in itertools.product(range(self.options.rounds), sizes):
            # Each round and each case starts with another system, so that none always comes first.
            first = (position + number) % len(contestants)
            for contestant in contestants[first:] + contestants[:first]:
                if (contestant.name, size) in stopped:
                    continue
                blank = Result(case.name, contestant.name, contestant.role, size, case.scaling)
                try:
                    for phase, figures in self.take_turn(case, contestant, size).items():
                        new = dataclasses.replace(blank, case=f"{case.name}/{phase}".rstrip("/"), rounds=[])
                        results.setdefault((phase, contestant.name, size), new).rounds.append(figures)
                except Exception as error:
                    result = results.setdefault(("", contestant.name, size), blank)
                    result.error = describe(error)
                    result.status = "absent" if ABSENT.search(result.error) else "failed"
                    stopped.add((contestant.name, size))
        subject = contestants[len(self.options.nomad) - 1]
        if self.options.profile and (subject.name, sizes[-1]) not in stopped:
            print(f"The profile of {case.name}:", flush=True)
            try:
                self.take_turn(case, subject, sizes[-1], is_profiled=True)
            except Exception as error:
                print(f"cannot profile {case.name}: {describe(error)}", file=sys.stderr)
        return without_slower_etcd(list(results.values()))


def describe(error: Exception) -> str:
    if isinstance(error, subprocess.CalledProcessError) and (output := error.stderr or error.stdout):
        return os.fsdecode(output).strip()
    return str(error).strip() if isinstance(error, ClusterError) else f"{type(error).__name__}: {error}"


def without_slower_etcd(results: list[Result]) -> list[Result]:
    """Of `etcd`, whose clients use the leader, and `etcd-all`, whose clients use all members, keeps the faster one."""
    variants = [result for result in results if result.system.startswith("etcd") and result.status == "ok"]
    if len({result.system for result in variants}) > 1:
        results.remove(min(variants, key=lambda result: result.median(RATE)))
    return results


def select(patterns: list[str], parser: argparse.ArgumentParser) -> list[Case]:
    def matches(case: Case, pattern: str) -> bool:
        return fnmatch.fnmatchcase(f"{case.name}/", f"{pattern.rstrip('/')}/*")

    defaults = [*catalog.CASES, *workloads.default_cases()]
    cases = [*defaults, *workloads.further_cases()]
    if unknown := [pattern for pattern in patterns if not any(matches(case, pattern) for case in cases)]:
        parser.error(f"no case matches {', '.join(unknown)}; --list prints the cases")
    return [case for case in cases if any(matches(case, pattern) for pattern in patterns)] if patterns else defaults


def create_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--nomad", action="append", default=[], help="an executable; repeat it for each one")
    text = "the git revision of the first executable's SDKs; repeat it for the next ones [default: `.`, the working tree]"
    add("--sdk", action="append", default=[], metavar="REVISION", help=text)
    add("--peer", action="append", choices=[*PEERS, "none"], help=f"can be repeated [default: {', '.join(DEFAULT_PEERS)}]")
    add("--etcd", default="etcd", help="etcd's executable")
    add("--rounds", type=int, default=1, help="the turns of each system in each case [default: 1]")
    add("--seconds", type=float, default=0.5, help=f"the duration of a turn, times {FEATURE_SHARE} in `features` [default: 0.5]")
    add("--scale", type=float, default=1, help="multiplies the sizes of all inputs")
    add("--keys", type=int, help=f"the rows in `bulk` [default: {workloads.BULK_KEYS} times the scale]")
    add("--nodes", type=int, default=3, help="[default: 3]")
    add("--memory", default="2GiB", help="the memory budget of each node [default: 2GiB]")
    add_setting_option(parser)
    add("--system-calls", action="store_true", help="count the servers' system calls, which slows them; needs root and tracefs")
    add("--profile", action="store_true", help="profile one more turn of the last executable with `perf`")
    add(
        "--output",
        type=Path,
        default=sdks.CACHE / "results.json",
        help="the result file [default: target/tools/features/results.json]",
    )
    add("--report", type=Path, nargs="+", metavar="FILE", help="only print the tables of these result files")
    add("--list", action="store_true", help="only print the names of the selected cases")
    add("patterns", nargs="*", metavar="PATTERN")
    return parser


def complete_options(options: argparse.Namespace, parser: argparse.ArgumentParser) -> None:
    if not options.nomad or len(options.sdk) > len(options.nomad):
        parser.error("pass --nomad, and at most one --sdk for each executable")
    if min(options.rounds, options.seconds, options.scale, options.nodes, 1 if options.keys is None else options.keys) <= 0:
        parser.error("--rounds, --seconds, --scale, --keys and --nodes must be positive")
    programs = PEERS | {"etcd": options.etcd}
    for program in [*options.nomad, *(programs[peer] for peer in options.peer or [] if peer != "none")]:
        if not shutil.which(program):
            parser.error(f"{program} is neither an executable file nor on the path")
    options.peers = {peer: shutil.which(programs[peer]) for peer in options.peer or DEFAULT_PEERS if peer != "none"}
    if missing := [peer for peer, program in options.peers.items() if not program]:
        print(f"These peers are left out, because they are not on the path: {', '.join(missing)}", file=sys.stderr)
    options.keys = options.keys or math.ceil(workloads.BULK_KEYS * options.scale)
    options.sdk += [sdks.WORKING_TREE] * (len(options.nomad) - len(options.sdk))
    names = [Path(nomad).name for nomad in options.nomad]
    options.names = names if len(set(names)) == len(names) else [f"{name} {number}" for number, name in enumerate(names, 1)]


def miss_deadline(*_: object) -> None:
    raise TimeoutError("the turn has not ended in time")


def main() -> None:
    parser = create_parser()
    options = parser.parse_intermixed_args()
    cases = select(options.patterns, parser)
    if options.report or options.list:
        print(*(report.markdown(report.load(options.report)) if options.report else (case.name for case in cases)), sep="\n")
        return
    complete_options(options, parser)
    signal.signal(signal.SIGALRM, miss_deadline)
    # Ends the servers, as ctrl-C does.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    results: list[Result] = []
    began = time.monotonic()
    for _, own in itertools.groupby(cases, lambda case: case.group):
        with contextlib.ExitStack() as stack:
            group = Group(stack, options)
            for position, case in enumerate(own):
                results += (new := group.run(case, position))
                problems = dict.fromkeys(
                    f"{one.system} {one.status}: {one.error.splitlines()[0]:.200}" for one in new if one.error
                )
                print(
                    f"{time.monotonic() - began:5.0f} s  {case.name}", *problems, sep="\n         ", file=sys.stderr, flush=True
                )
                report.save(options.output, results, {name: vars(options)[name] for name in RECORDED_OPTIONS})
    print(*report.markdown(results), sep="\n")
    sys.exit(any(result.role == "subject" and result.status == "failed" for result in results))


if __name__ == "__main__":
    main()
