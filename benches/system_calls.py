"""Counts the system calls of running processes with the kernel's tracepoint `raw_syscalls:sys_enter`.

`perf stat` uses the same counter, but cannot be read at a moment that the caller chooses.
"""

import contextlib
import ctypes
import os
import platform
import struct
from collections.abc import Callable, Iterator
from pathlib import Path

TRACEPOINT_ID = Path("/sys/kernel/tracing/events/raw_syscalls/sys_enter/id")
PERF_EVENT_OPEN = {"x86_64": 298, "aarch64": 241}
PERF_TYPE_TRACEPOINT = 2
PERF_ATTR_SIZE_VER0 = 64
PERF_FLAG_FD_CLOEXEC = 8
# The flag of `perf_event_attr` that includes the threads which a thread starts later.
INHERIT = 2


def open_counter(thread: int) -> int:
    if platform.machine() not in PERF_EVENT_OPEN:
        raise OSError(f"the number of perf_event_open on {platform.machine()} is unknown")
    tracepoint = int(TRACEPOINT_ID.read_text())
    attributes = struct.pack("IIQ24xQ16x", PERF_TYPE_TRACEPOINT, PERF_ATTR_SIZE_VER0, tracepoint, INHERIT)
    any_processor = no_group = -1
    arguments = map(ctypes.c_long, [thread, any_processor, no_group, PERF_FLAG_FD_CLOEXEC])
    libc = ctypes.CDLL(None, use_errno=True)
    counter: int = libc.syscall(PERF_EVENT_OPEN[platform.machine()], ctypes.create_string_buffer(attributes), *arguments)
    if counter < 0:
        raise OSError(ctypes.get_errno(), f"perf_event_open: {os.strerror(ctypes.get_errno())}")
    return counter


@contextlib.contextmanager
def counting_system_calls(pids: list[int]) -> Iterator[Callable[[], int]]:
    """Yields a function that returns the count so far. Raises `OSError` without the permission to use tracepoints."""
    with contextlib.ExitStack() as stack:
        counters = []
        for thread in [int(thread) for pid in pids for thread in os.listdir(f"/proc/{pid}/task")]:
            # A thread can end after the listing.
            with contextlib.suppress(ProcessLookupError):
                counters.append(open_counter(thread))
                stack.callback(os.close, counters[-1])
        yield lambda: sum(struct.unpack("Q", os.read(counter, 8))[0] for counter in counters)
