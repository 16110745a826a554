"""Reads test-manifest.toml files and generates docs/reference/clients.md from each client's most recent results."""

import json
import tomllib
from collections import Counter

HEADER = """# Clients

This page lists programs and libraries that were written for Consul and are tested against Lictor in their published versions,
most of them with their own test suites. Each needs only the server address. Consul.NET, Micronaut and the PHP and Ruby clients
have not been tested.

`make clients` prints the result of each test, and regenerates this page. [`tests/clients`](../../tests/clients) has the
test programs, and the patterns of the skipped tests.

| Client | Version | Test coverage | Passed | Failed | Skipped | Address setting |
| --- | --- | --- | --- | --- | --- | --- |
"""

def read_config(directory):
    """Returns a client's configuration, including the keys inherited from the client named by `extends`."""
    config = tomllib.loads((directory / "test-manifest.toml").read_text())
    return {**read_config(directory.parent / config["extends"]), **config} if "extends" in config else config

def write_docs(page, directory, names, results):
    if missing := [name for name in names if not (results / f"{name}.json").exists()]:
        print(f"{page.name} was not updated; run these clients first: {' '.join(missing)}")
        return
    rows, sections = [], []
    for name in names:
        config = read_config(directory / name)
        lines = json.loads((results / f"{name}.json").read_text())
        by_kind = {kind: [text for line_kind, text in lines if line_kind == kind] for kind in ("ok", "FAIL", "skip", "row")}
        title, text = config["name"], render_section(config, by_kind)
        if text:
            sections.append((config.get("order", 1), f"\n## {title}\n\n{text}\n"))
            anchor = "".join(letter for letter in title.lower().replace(" ", "-") if letter.isalnum() or letter in "-_")
            title = f"[{title}](#{anchor})"
        if "coverage" in config:
            counts = [str(len(by_kind[kind])) for kind in ("ok", "FAIL", "skip")]
            rows.append(f"| {' | '.join([title, config['version'], config['coverage'], *counts, config['address_setting']])} |\n")
    sections.sort(key=lambda section: section[0])
    page.write_text(HEADER + "".join(rows) + "".join(text for _, text in sections))

def render_section(config, by_kind):
    """Returns what the table of clients does not say about one client, which may be nothing."""
    blocks = [config.get("text", "").strip()]
    if by_kind["row"]:
        blocks.append("\n".join([config["table"], *by_kind["row"]]))
    # Omit the log path, which is local to the machine that ran the test.
    blocks.append("\n".join(f"* **Failed:** {line.splitlines()[0].split(' (see ')[0]}" for line in by_kind["FAIL"]))
    if reasons := Counter(line.partition(": ")[2] for line in by_kind["skip"]):
        blocks += ["Skipped tests:", "\n".join(f"* {reason}: {count}" for reason, count in reasons.most_common())]
    return "\n\n".join(filter(None, blocks))
