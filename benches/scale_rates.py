"""The arithmetic of `scale.py`: figures that describe a rate over time, and the shares of CPU time."""

import itertools
import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

# The classes that a node measures itself. Release 0.5.0 does not, so all its background work counts as "background".
REPORTED_CLASSES = ["flush", "compaction", "copy", "maintenance"]
CPU_CLASSES = ["requests", "log", *REPORTED_CLASSES, "background"]
BACKGROUND_THREADS = {"behind", "audit", "history", "removal"}

# The name and the CPU seconds of each thread, by thread ID.
Threads = Mapping[int, tuple[str, float]]


@dataclass(frozen=True)
class Interval:
    """A time in which the rate counts as constant. The intervals of a list are consecutive."""

    start: float
    end: float
    rate: float


def between(intervals: Iterable[Interval], start: float, end: float) -> list[Interval]:
    """Cuts out the time from `start` to `end`, and counts it from 0."""
    cut = (Interval(max(one.start, start) - start, min(one.end, end) - start, one.rate) for one in intervals)
    return [one for one in cut if one.start < one.end]


def mean_rate(intervals: list[Interval]) -> float:
    return sum(one.rate * (one.end - one.start) for one in intervals) / (intervals[-1].end - intervals[0].start)


def lowest_rate(intervals: list[Interval], seconds: float) -> float:
    """The lowest mean over any `seconds`, or the mean of a shorter list."""
    first, last = intervals[0].start, intervals[-1].end - seconds
    # The mean changes linearly while neither end of the window crosses a boundary.
    starts = [start for one in intervals for start in [one.start, one.end - seconds] if first <= start <= last]
    return min(mean_rate(between(intervals, start, start + seconds)) for start in starts or [first])


def lost_work(intervals: list[Interval], rate: float) -> float:
    """The area of the largest dip below `rate`, in seconds of that rate.

    A brief recovery within the dip is subtracted. A gain before or after the dip is not.
    """
    deficit = largest = 0.0
    for one in intervals:
        deficit = max(0.0, deficit + (1 - one.rate / rate) * (one.end - one.start))
        largest = max(largest, deficit)
    return largest


def seconds_to_reach(intervals: list[Interval], rate: float) -> float:
    """The end of the first of two consecutive intervals with at least `rate`.

    The first interval does not count, because its rate includes time before the change.
    """
    pairs = itertools.pairwise(intervals[1:])
    return next((first.end for first, second in pairs if min(first.rate, second.rate) >= rate), math.inf)


def seconds_to_recover(intervals: list[Interval], rate: float, seconds: float) -> float:
    """Like `seconds_to_reach`, from the start of the `seconds` with the lowest mean. It is 0 if that mean reaches `rate`."""
    if lowest_rate(intervals, seconds) >= rate:
        return 0
    starts = [one for one in intervals if one.start + seconds <= intervals[-1].end] or intervals[:1]
    lowest = min(starts, key=lambda one: mean_rate(between(intervals, one.start, one.start + seconds)))
    return seconds_to_reach(intervals[intervals.index(lowest) :], rate)


def needed_bytes(replica_bytes: float, shards: Iterable[tuple[int, int]]) -> float:
    """The bytes that a layout must copy, if one replica of all shards has `replica_bytes`.

    Each shard is given as its size in any unit, and the number of its voters on new nodes.
    """
    listed = list(shards)
    return replica_bytes * sum(size * copies for size, copies in listed) / max(1, sum(size for size, _ in listed))


def seconds_by_class(total: float, before: Threads, after: Threads, reported: Mapping[str, float]) -> dict[str, float]:
    """Divides the `total` CPU seconds that a node has used between two readings of its threads.

    If the node has `reported` the seconds of its background work, the requests get the rest. Otherwise the threads'
    names decide. Most background threads then start and end between two readings, so their class gets the rest.
    """
    seconds = dict.fromkeys(CPU_CLASSES, 0.0)
    for thread, (name, used) in after.items():
        if name not in BACKGROUND_THREADS:
            seconds["log" if name == "wal" else "requests"] += used - before.get(thread, (name, 0))[1]
    if reported:
        seconds |= {**reported, "requests": 0.0}
    seconds["requests" if reported else "background"] = max(0.0, total - sum(seconds.values()))
    return seconds
