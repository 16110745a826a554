"""Tests the judge of the soak with made-up series, and with the limits, rate and durations of real runs."""

import random
import unittest

import growth
import soak

MIB = 1 << 20
DURATIONS = (soak.MINUTES_MIN, soak.MINUTES_DEFAULT)
ROUNDS_PER_MINUTE = soak.ROUNDS_PER_SEC * 60
# The longest tooth of a real run is the compaction of the Raft log's files.
TOOTH_ROUNDS = 9 * ROUNDS_PER_MINUTE


def is_level(minutes, figure, value_at):
    """Judges a run in which the figure is `value_at(rounds)`."""
    times = [seconds / 60 for seconds in range(0, minutes * 60, soak.SAMPLE_INTERVAL_SECS)]
    rounds = [int(minute * ROUNDS_PER_MINUTE) for minute in times if minute >= soak.warm_up_minutes(minutes)]
    return growth.judge([(number, value_at(number)) for number in rounds], soak.LIMITS[figure]).is_level


def sawteeth(height):
    """Yields sawtooth curves of several periods and phases, with some noise."""
    generator = random.Random(1)
    for period in (TOOTH_ROUNDS / 20, TOOTH_ROUNDS / 3, TOOTH_ROUNDS):
        for phase in range(10):
            yield lambda n: 50 * MIB + height * ((n / period + phase / 10) % 1) + generator.randrange(MIB // 2)


class JudgeTest(unittest.TestCase):
    def check(self, expected, figure, value_at, durations=DURATIONS):
        for minutes in durations:
            self.assertEqual(is_level(minutes, figure, value_at), expected, f"{figure} in {minutes} minutes")

    def test_sawtooth_is_level(self):
        for curve in sawteeth(32 * MIB):
            self.check(True, "memory", curve)
            self.check(True, "disk", curve)

    def test_4_kb_per_round_is_a_leak_also_under_a_sawtooth(self):
        for height in (0, 8 * MIB):
            for curve in sawteeth(height):
                self.check(False, "memory", lambda n: curve(n) + 4000 * n)

    def test_default_duration_finds_1500_bytes_per_round_under_a_high_sawtooth(self):
        for curve in sawteeth(32 * MIB):
            for figure in ("memory", "disk"):
                self.check(False, figure, lambda n: curve(n) + 1500 * n, [soak.MINUTES_DEFAULT])

    def test_cache_that_fills_during_the_warm_up_is_level(self):
        self.check(True, "memory", lambda n: 64 * MIB * min(n / (soak.WARM_UP_MINUTES * ROUNDS_PER_MINUTE), 1))

    def test_short_peak_is_level(self):
        self.check(True, "memory", lambda n: 100 * MIB if n % 1000 > 950 else 0)

    def test_table_that_doubles_is_a_leak(self):
        self.check(False, "memory", lambda n: 4000 << n.bit_length(), [soak.MINUTES_DEFAULT])

    def test_early_release_of_memory_hides_no_leak(self):
        self.check(False, "memory", lambda n: 4000 * n + (100 * MIB if n < 60 * ROUNDS_PER_MINUTE else 0), [soak.MINUTES_DEFAULT])

    def test_one_more_for_each_visiting_agent_is_a_leak(self):
        for figure in ("descriptors", "threads", "series"):
            self.check(False, figure, lambda n: n // soak.ROUNDS_PER_VISITOR)

    def test_stalled_load_gets_no_verdict(self):
        for samples in ([], [(7, 1)] * 100, [(n, 1) for n in range(20)]):
            self.assertRaises(ValueError, growth.judge, samples, growth.Limit(0))


if __name__ == "__main__":
    unittest.main()
