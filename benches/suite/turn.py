"""Cases, and the measurements of one turn."""

import argparse
import contextlib
import resource
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from cpu_profile import cpu_profile
from local_cluster import process_cpu_seconds
from suite.report import CLIENT, LEADER, P50, P99, RATE, SERVER, SWITCHES, SYSTEM_CALLS, Figures, Scaling
from suite.systems import Nomad, Shape, System
from system_calls import counting_system_calls

SECONDS = "seconds"
# Returns the seconds and the totals of the figures since its previous call.
type Lap = Callable[[], Figures]


@dataclass
class Turn:
    system: System
    options: argparse.Namespace
    size: int
    # With 0, the turn is a single operation without a warm-up.
    seconds: float
    # Whether the figures include percentiles, the leader's CPU time and context switches.
    is_detailed: bool
    # A temporary folder that lasts as long as the group.
    folder: Path
    is_profiled: bool = False
    # The figures of each phase. Most cases have only the phase "".
    results: dict[str, Figures] = field(default_factory=dict)

    @property
    def nomad(self) -> Nomad:
        assert isinstance(self.system, Nomad)
        return self.system

    def scaled(self, size: int) -> int:
        return max(1, round(size * float(self.options.scale)))

    def load_once(self, name: str, load: Callable[[], object]) -> Any:
        """Loads data unless an earlier turn has loaded it into this system. Returns the result of `load`."""
        if name not in self.system.loaded:
            self.system.loaded[name] = load()
            self.system.settle(timeout=10)
        return self.system.loaded[name]

    @contextlib.contextmanager
    def meter(self) -> Iterator[Lap]:
        """Measures the servers, and as the client all child processes that end."""
        pids = self.system.pids
        with contextlib.ExitStack() as stack:
            if self.is_profiled:
                stack.enter_context(cpu_profile(pids))
            system_calls = stack.enter_context(counting_system_calls(pids)) if self.options.system_calls else None
            switches: Counter[Path] = Counter()

            def read() -> Figures:
                nonlocal switches
                children, servers = resource.getrusage(resource.RUSAGE_CHILDREN), list(map(process_cpu_seconds, pids))
                totals = {
                    SECONDS: time.monotonic(),
                    SERVER: sum(servers) * 1e6,
                    CLIENT: (children.ru_utime + children.ru_stime) * 1e6,
                }
                if self.is_detailed:
                    # The counter keeps the threads that have ended.
                    switches |= context_switches(pids)
                    totals |= {LEADER: servers[0] * 1e6, SWITCHES: switches.total()}
                return totals | ({SYSTEM_CALLS: system_calls()} if system_calls else {})

            last = read()

            def lap() -> Figures:
                nonlocal last
                before, last = last, read()
                return {name: last[name] - before[name] for name in last}

            yield lap

    def record(self, operations: float, totals: Figures, others: Figures | None = None, phase: str = "") -> None:
        """Divides the totals of a lap by the operations. `others` adds or replaces figures."""
        each = {name: total / operations for name, total in totals.items() if name != SECONDS}
        figures = {RATE: operations / totals[SECONDS], **each, **(others or {})}
        self.results[phase] = {name: value for name, value in figures.items() if self.is_detailed or name not in (P50, P99)}


def context_switches(pids: list[int]) -> Counter[Path]:
    switches: Counter[Path] = Counter()
    for status in (status for pid in pids for status in Path(f"/proc/{pid}/task").glob("*/status")):
        with contextlib.suppress(OSError):
            switches[status] = sum(int(line.split()[1]) for line in status.read_text().splitlines() if "ctxt_switches" in line)
    return switches


@dataclass(frozen=True)
class Case:
    # GROUP/FEATURE/INTERFACE, or other parts after the group.
    name: str
    run: Callable[[Turn], None]
    peers: Sequence[str] = ()
    shape: Shape = Shape()
    # Only the group `features` has an input.
    scaling: Scaling | None = None

    @property
    def group(self) -> str:
        return self.name.partition("/")[0]
