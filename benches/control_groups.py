"""CPU quotas and memory limits, through Linux control groups of version 1 or 2."""

import contextlib
import os
import tempfile
from pathlib import Path

ROOT = Path("/sys/fs/cgroup")
CONTROLLERS = ["cpu", "memory"]
# With the default of 100 ms, a small quota would resemble a stalling machine instead of a slow one.
PERIOD_US = 20_000


def create_group(stack: contextlib.ExitStack, parent: Path) -> Path:
    """The group's processes must end before `stack` removes it."""
    group = Path(tempfile.mkdtemp(prefix="nodenomad-", dir=parent))
    stack.callback(group.rmdir)
    return group


def limit_memory(group: Path, limit_bytes: int) -> None:
    name = "memory.max" if (group / "memory.max").exists() else "memory.limit_in_bytes"
    (group / name).write_text(str(limit_bytes))


def move_process(group: Path, pid: int) -> None:
    (group / "cgroup.procs").write_text(str(pid))


def own_groups(stack: contextlib.ExitStack) -> dict[str, Path]:
    """Returns this process's group for each controller, prepared for child groups until `stack` ends."""
    entries = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
    paths = {name: path.lstrip("/") for _, names, path in entries for name in names.split(",")}
    if "cpu" in paths:
        return {name: ROOT / name / paths[name] for name in CONTROLLERS}
    own = ROOT / paths[""]
    # In version 2, a group that passes controllers to its children cannot contain processes.
    move_process(create_group(stack, own), os.getpid())
    stack.callback(move_process, own, os.getpid())
    control = own / "cgroup.subtree_control"
    for name in set(CONTROLLERS) - set(control.read_text().split()):
        control.write_text(f"+{name}")
        stack.callback(control.write_text, f"-{name}")
    return dict.fromkeys(CONTROLLERS, own)


class Limits:
    """The control groups of one node. A quota of 0 cores is unlimited."""

    def __init__(self, stack: contextlib.ExitStack, parents: dict[str, Path], cores: float, memory_bytes: int) -> None:
        self.cores = cores
        self._groups = {parent: create_group(stack, parent) for parent in set(parents.values())}
        self._cpu = self._groups[parents["cpu"]]
        limit_memory(self._groups[parents["memory"]], memory_bytes)
        self.enforce_quota(True)

    def enforce_quota(self, is_enforced: bool) -> None:
        quota_us = round(self.cores * PERIOD_US) if is_enforced else 0
        if (self._cpu / "cpu.max").exists():
            (self._cpu / "cpu.max").write_text(f"{quota_us or 'max'} {PERIOD_US}")
        else:
            (self._cpu / "cpu.cfs_period_us").write_text(str(PERIOD_US))
            (self._cpu / "cpu.cfs_quota_us").write_text(str(quota_us or -1))

    def command_prefix(self) -> list[str]:
        """Enters the groups before `exec`, because a node sizes its thread pools when it starts."""
        enter = ["sh", "-c", 'echo $$ > "$0/cgroup.procs" && exec "$@"']
        return [word for group in self._groups.values() for word in [*enter, str(group)]]

    def pids(self) -> list[int]:
        return [int(pid) for pid in (self._cpu / "cgroup.procs").read_text().split()]
