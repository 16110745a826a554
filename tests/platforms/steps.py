"""Runs named steps, and prints their results in the form that scripts/nightly reads."""

import contextlib
import shlex
import shutil
import subprocess
import sys
import time
import traceback
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path.append(str(ROOT / "tests/deployments"))

# The suites import the assertions from this module, because only this module knows where they are.
from checks import DEADLINE_SECS, Crash, Failure, Skip, expect, expect_in, log  # noqa: E402, F401

POLL_INTERVAL_SECS = 0.25
COMMAND_TIMEOUT_SECS = 600


class Steps:
    """Counts results. `with steps.step(name):` runs one step, and `finish` prints the totals."""

    def __init__(self):
        self.passed = self.failed = self.skipped = 0

    @contextlib.contextmanager
    def step(self, name):
        """Reports the block's result. An exception fails the step, or skips it if it is a `Skip`, and the suite continues."""
        started = time.monotonic()
        try:
            yield
        except Exception as error:
            self.report_error(name, error)
        else:
            self.report_pass(name, started)

    def sequence(self, name, steps, *arguments):
        """Calls each function of `steps` with `arguments`. The first line of its docstring is the step's name.

        Each step relies on the state that the earlier ones left, so the steps after a failure are skipped.
        Returns True if no step failed.
        """
        failed_before = self.failed
        for function in steps:
            with self.step(f"{name}: {function.__doc__.splitlines()[0].rstrip('.')}"):
                if self.failed > failed_before:
                    raise Skip("an earlier step failed")
                function(*arguments)
        return self.failed == failed_before

    def report_pass(self, name, started):
        self.passed += 1
        print(f"ok      {name} ({time.monotonic() - started:.0f} s)", flush=True)

    def report_error(self, name, error):
        reason = " ".join(str(error).split())[:600]
        if isinstance(error, Skip):
            self.skipped += 1
            print(f"SKIPPED {name}: {reason}", flush=True)
        else:
            self.failed += 1
            print(f"FAIL    {name}: {reason}", flush=True)
            traceback.print_exception(error, file=sys.stdout)

    def finish(self):
        """Prints the last line, and returns the suite's exit status."""
        print(f"{self.passed} passed, {self.failed} failed, {self.skipped} skipped", flush=True)
        return int(self.failed > 0)


def wait_until(what, check, seconds=DEADLINE_SECS):
    """Calls `check` until it returns anything but False without raising a `Failure`, and returns that result.

    None counts as success, so `check` may be an assertion. A `Crash` ends the wait at once.
    """
    deadline = time.monotonic() + seconds
    while True:
        try:
            if (result := check()) is not False:
                return result
            reason = "the condition is false"
        except Crash:
            raise
        except Failure as failure:
            reason = failure
        if time.monotonic() > deadline:
            raise Failure(f"timed out after {seconds} s waiting until {what}: {reason}")
        time.sleep(POLL_INTERVAL_SECS)


def run(*command, check=True, timeout=COMMAND_TIMEOUT_SECS, **options):
    """Returns a command's standard output, stripped. Raises `Failure` if the command times out, or fails and `check` is set."""
    words = list(map(str, command))
    if "input" not in options:
        options.setdefault("stdin", subprocess.DEVNULL)
    try:
        result = subprocess.run(words, capture_output=True, text=True, errors="replace", timeout=timeout, **options)
    except subprocess.TimeoutExpired:
        raise Failure(f"`{shlex.join(words)}` timed out after {timeout} s") from None
    if check and result.returncode != 0:
        output = (result.stdout + result.stderr).strip()[-2000:]
        raise Failure(f"`{shlex.join(words)}` exited with status {result.returncode}: {output}")
    return result.stdout.strip()


def require_programs(*programs):
    """Raises `Skip` unless all programs are on PATH."""
    if missing := [program for program in programs if not shutil.which(program)]:
        raise Skip(f"needs {', '.join(missing)} on PATH")
