"""Decides whether a series of measurements has levelled off.

Memory and disk use are sawtooth curves: a memtable fills and is flushed, and files pile up until they are compacted. Their peaks
and averages depend on where the samples fall, but a leak also lifts their troughs. The series is therefore divided into windows,
each longer than a tooth, and the lowest value of the last window is compared with the lowest value of the earlier ones.
"""

from dataclasses import dataclass

WINDOWS = 3
WINDOW_SAMPLES_MIN = 10


@dataclass(frozen=True)
class Limit:
    """The growth that is not a leak: `noise` once, and `per_round` for each round."""

    noise: float
    per_round: float = 0


@dataclass(frozen=True)
class Verdict:
    """`troughs` has the lowest value of each window. `rounds` is the distance between the first and the last window."""

    troughs: tuple
    rounds: float
    allowed: float

    @property
    def growth(self):
        return self.troughs[-1] - min(self.troughs[:-1])

    @property
    def is_level(self):
        return self.growth <= self.allowed


def judge(samples, limit):
    """Judges pairs of a round's number and a value, in order. Raises `ValueError` if a window has too few of them."""
    first, last = (samples[0][0], samples[-1][0]) if samples else (0, 0)
    windows = [[] for _ in range(WINDOWS)]
    for number, value in samples:
        windows[(number - first) * WINDOWS // (last - first + 1)].append(value)
    if min(map(len, windows)) < WINDOW_SAMPLES_MIN:
        raise ValueError(f"each of {WINDOWS} windows needs {WINDOW_SAMPLES_MIN} samples, but they have {list(map(len, windows))}")
    rounds = (last - first) * (WINDOWS - 1) / WINDOWS
    return Verdict(tuple(map(min, windows)), rounds, limit.noise + limit.per_round * rounds)
