"""Reads commands and settings from the manual, so that the suites run what a reader would."""

import re

from steps import ROOT, Failure


def find(page, pattern):
    """Returns the first text of a page in docs/ that matches `pattern`."""
    if not (match := re.search(pattern, (ROOT / "docs" / page).read_text(), re.MULTILINE)):
        raise Failure(f"docs/{page} has no text that matches {pattern}")
    return match[0]


def install_command(first_words):
    """Returns the first line of the installation guide that starts with the given words."""
    return find("getting-started/install.md", f"^{re.escape(first_words)}.*")
