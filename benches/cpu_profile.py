"""Samples all processors with `perf` during a benchmark, and prints where their time went."""

import contextlib
import signal
import subprocess
import tempfile
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

FUNCTIONS_SHOWN = 5


@contextlib.contextmanager
def cpu_profile(node_pids: list[int]) -> Iterator[None]:
    """Profiles the context. Needs the permission to profile the whole machine."""
    with tempfile.TemporaryDirectory() as folder:
        data = Path(folder) / "perf.data"
        record = ["perf", "record", "--quiet", "--all-cpus", "--no-buildid", "-e", "cpu-clock", "-F", "499"]
        with subprocess.Popen([*record, "-o", data]) as perf:
            try:
                yield
            finally:
                perf.send_signal(signal.SIGINT)
        samples = subprocess.check_output(["perf", "script", "-i", data, "-F", "pid,ip,sym"], text=True)
    parts: Counter[str] = Counter()
    functions: Counter[str] = Counter()
    for pid, address, function in (line.split(maxsplit=2) for line in samples.splitlines()):
        if int(pid) in node_pids:
            parts["nodes (kernel)" if int(address, 16) >> 63 else "nodes (user)"] += 1
            functions[function] += 1
        else:
            parts["idle" if int(pid) == 0 else "clients and others"] += 1
    print("   ", ", ".join(f"{part} {count / parts.total():.0%}" for part, count in sorted(parts.items())))
    for function, count in functions.most_common(FUNCTIONS_SHOWN):
        print(f"    {count / parts.total():5.1%} {function:.100}", flush=True)
