"""Assertions, and polling with a deadline."""

import time

# Generous, because many clusters share the machine. Only a failing run waits this long.
DEADLINE_SECS = 180
POLL_INTERVAL_SECS = 1


class Failure(Exception):
    """A check failed. `eventually` retries it."""


class Crash(Failure):
    """A daemon exited by itself. `eventually` does not retry."""


class Skip(Exception):
    """The pattern cannot run on this machine."""


def log(message):
    print(time.strftime("%H:%M:%S"), message, flush=True)


def expect(what, actual, expected):
    if actual != expected:
        raise Failure(f"{what}: expected {expected!r}, got {actual!r}")


def expect_in(what, part, whole):
    if part not in whole:
        raise Failure(f"{what}: {part!r} is missing from {whole!r:.300}")


def eventually(what, check):
    """Calls `check` until it raises no `Failure`, and returns its result."""
    log(f"waiting until {what}")
    deadline = time.monotonic() + DEADLINE_SECS
    while True:
        try:
            return check()
        except Crash:
            raise
        except Failure as failure:
            if time.monotonic() > deadline:
                raise Failure(f"timed out waiting until {what}: {failure}") from None
        time.sleep(POLL_INTERVAL_SECS)


def eventually_equal(what, read, expected):
    eventually(f"{what} is {expected!r}", lambda: expect(what, read(), expected))


def eventually_contains(what, read, part):
    eventually(f"{what} contains {part!r}", lambda: expect_in(what, part, read()))
