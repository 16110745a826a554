"""Provides the amd64 packages of the current sources and of the baseline release. Call it before entering the sandbox.

    LICTOR_DIST            directory with the output of scripts/dist, to use instead of packaging the current sources
    LICTOR_BIN             binary for scripts/dist to package, instead of building one
    LICTOR_BASELINE_DIST   directory with the baseline's packages, to use instead of the cached ones
    LICTOR_BASELINE        binary of the baseline, to use instead of the one that scripts/upgrade-baseline builds
"""

import os
import shutil
import tempfile
from dataclasses import dataclass
from pathlib import Path

from steps import ROOT, Failure, Skip, log, require_programs, run

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "lictor")
TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
BUILD_TIMEOUT_SECS = 7200


@dataclass
class Packages:
    """The output of scripts/dist."""

    directory: Path

    def find(self, pattern):
        matches = list(self.directory.glob(pattern))
        if len(matches) != 1:
            raise Failure(f"expected one {pattern} in {self.directory}, found {len(matches)}")
        return matches[0]

    @property
    def deb(self):
        return self.find("lictor_*_amd64.deb")

    @property
    def image(self):
        return self.find("lictor-*-image-amd64.tar")

    @property
    def tarball(self):
        return self.find("lictor-*-linux-amd64.tar.gz")

    @property
    def chart(self):
        return self.find("lictor-*-chart.tgz")

    @property
    def version(self):
        return self.deb.name.split("_")[1]

    @property
    def image_name(self):
        return f"lictor:{self.version}"


def current():
    if directory := os.environ.get("LICTOR_DIST"):
        return Packages(Path(directory).resolve())
    binary = os.environ.get("LICTOR_BIN")
    return package(ROOT, TARGET / "platforms/dist", Path(binary).resolve() if binary else "")


def baseline():
    """Returns the packages that the baseline's own scripts/dist builds, with that commit's unit, scripts, image and chart."""
    if directory := os.environ.get("LICTOR_BASELINE_DIST"):
        return Packages(Path(directory).resolve())
    commit = (ROOT / "tests/upgrade-baseline-commit").read_text().strip()
    cache = CACHE / "upgrade-baseline" / commit
    # scripts/dist writes the checksums last.
    if (cache / "dist/SHA256SUMS").exists():
        return Packages(cache / "dist")
    try:
        run("git", "cat-file", "-e", commit, cwd=ROOT)
    except Failure:
        raise Skip(f"needs commit {commit[:8]}; run git fetch --unshallow") from None
    binary = Path(os.environ.get("LICTOR_BASELINE") or cache / "lictor").absolute()
    # The script empties the directory of a missing binary, so it must not get a path outside the cache.
    if binary == cache / "lictor":
        run(ROOT / "scripts/upgrade-baseline", binary, timeout=BUILD_TIMEOUT_SECS)
    with tempfile.TemporaryDirectory() as sources:
        run("git", "archive", "--output", f"{sources}/sources.tar", commit, cwd=ROOT)
        run("tar", "-xf", "sources.tar", cwd=sources)
        # The baseline's own script would install the tools for arm64 too.
        shutil.copy(ROOT / "scripts/install-deps", f"{sources}/scripts")
        return package(Path(sources), cache / "dist", binary)


def package(sources, directory, binary):
    require_programs("dpkg-deb")
    if os.uname().machine != "x86_64":
        raise Skip("needs an amd64 host")
    log(f"building packages in {directory}")
    environment = {**os.environ, "ARCHITECTURES": "amd64", "IMAGE_SOURCES": "no", "LICTOR_BIN": str(binary)}
    run(sources / "scripts/dist", directory, env=environment, timeout=BUILD_TIMEOUT_SECS)
    return Packages(directory)
