"""Run with `python3 benches/scale_rates_test.py`."""

import math
import unittest

from scale_rates import (
    Interval,
    between,
    lost_work,
    lowest_rate,
    mean_rate,
    needed_bytes,
    seconds_by_class,
    seconds_to_reach,
    seconds_to_recover,
)


def timeline(*rates: float) -> list[Interval]:
    """Intervals of ten seconds."""
    return [Interval(10 * number, 10 * number + 10, rate) for number, rate in enumerate(rates)]


def used(seconds: dict[str, float]) -> dict[str, float]:
    return {name: value for name, value in seconds.items() if value}


class RatesTest(unittest.TestCase):
    def test_a_cut_keeps_the_parts_of_intervals(self) -> None:
        cut = between(timeline(100, 200, 400, 800), 15, 30)
        self.assertEqual(cut, [Interval(0, 5, 200), Interval(5, 15, 400)])
        self.assertAlmostEqual(mean_rate(cut), 1000 / 3)

    def test_the_lowest_window_can_start_or_end_within_an_interval(self) -> None:
        self.assertAlmostEqual(lowest_rate(timeline(100, 40, 10, 100), 15), 20)
        self.assertAlmostEqual(lowest_rate(timeline(100, 10, 40, 100), 15), 20)
        self.assertAlmostEqual(lowest_rate(timeline(100, 100, 10), 20), 55)

    def test_a_short_timeline_has_its_mean_as_the_lowest_rate(self) -> None:
        self.assertAlmostEqual(lowest_rate(timeline(100, 50), 30), 75)

    def test_gains_outside_the_dip_do_not_reduce_the_lost_work(self) -> None:
        self.assertAlmostEqual(lost_work(timeline(200, 50, 25, 200, 90), 100), 12.5)
        self.assertAlmostEqual(lost_work(timeline(50, 110, 50), 100), 9)
        self.assertEqual(lost_work(timeline(100, 150), 100), 0)

    def test_a_recovery_follows_the_deepest_dip(self) -> None:
        self.assertEqual(seconds_to_recover(timeline(110, 110, 110, 50, 60, 90, 120, 130), 100, 20), 70)
        self.assertEqual(seconds_to_recover(timeline(110, 110, 110, 50, 60), 100, 20), math.inf)
        self.assertEqual(seconds_to_recover(timeline(110, 95, 120), 100, 20), 0)

    def test_one_fast_interval_does_not_reach_a_rate(self) -> None:
        self.assertEqual(seconds_to_reach(timeline(160, 160, 100, 150, 170), 150), 40)
        self.assertEqual(seconds_to_reach(timeline(100, 100, 160), 150), math.inf)

    def test_a_layout_needs_the_replicas_on_new_nodes(self) -> None:
        self.assertAlmostEqual(needed_bytes(1000, [(30, 1), (10, 3), (60, 0)]), 600)
        self.assertEqual(needed_bytes(1000, [(0, 1)]), 0)

    def test_threads_that_have_ended_count_as_background(self) -> None:
        before = {1: ("nomad", 1.0), 2: ("tokio-rt-worker", 5.0), 3: ("wal", 2.0), 4: ("behind", 0.5)}
        after = {1: ("nomad", 1.0), 2: ("tokio-rt-worker", 8.0), 3: ("wal", 3.0), 5: ("behind", 0.5), 6: ("tokio-rt-worker", 1.0)}
        self.assertEqual(used(seconds_by_class(7, before, after, {})), {"requests": 4, "log": 1, "background": 2})

    def test_reported_classes_replace_the_names_of_threads(self) -> None:
        threads = {1: ("tokio-rt-worker", 5.0), 2: ("wal", 1.0), 3: ("behind", 1.0)}
        seconds = seconds_by_class(7, {}, threads, {"flush": 0.5, "copy": 2.5})
        self.assertEqual(used(seconds), {"requests": 3, "log": 1, "flush": 0.5, "copy": 2.5})


if __name__ == "__main__":
    unittest.main()
