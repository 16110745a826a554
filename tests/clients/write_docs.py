"""Reads test-manifest.toml files and generates docs/reference/clients.md from each client's most recent results."""

import json
import tomllib

HEADER = """# Clients

This page lists programs and libraries that were written for Consul and are tested against Lictor in their published versions,
most of them with their own test suites. Each needs only the server address. `make clients` reruns the tests and regenerates
this page. Consul.NET, Micronaut and the PHP and Ruby clients have not been tested.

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
        title = config["name"]
        link = "".join(letter for letter in title.lower().replace(" ", "-") if letter.isalnum() or letter in "-_")
        counts = " | ".join(str(len(by_kind[kind])) for kind in ("ok", "FAIL", "skip"))
        if "coverage" in config:
            cells = [f"[{title}](#{link})", config["version"], config["coverage"], counts, config["address_setting"]]
            rows.append(f"| {' | '.join(cells)} |\n")
        sections.append((config.get("order", 1), f"\n## {title}\n\n{render_section(config, by_kind)}"))
    sections.sort(key=lambda section: section[0])
    page.write_text(HEADER + "".join(rows) + "".join(text for _, text in sections))


def render_section(config, by_kind):
    text = config.get("text", "")
    if by_kind["row"]:
        text += "\n" + "".join(f"{row}\n" for row in [config["table"], *by_kind["row"]])
    elif len(by_kind["ok"]) > 12:
        text += f"Passed: {', '.join(by_kind['ok'])}.\n" + "\n" * bool(by_kind["FAIL"])
    else:
        text += "".join(f"* {line}\n" for line in by_kind["ok"])
    for line in by_kind["FAIL"]:
        # Omit the log path, which is local to the machine that ran the test.
        text += f"* **Failed:** {line.splitlines()[0].split(' (see ')[0]}\n"
    reasons = {}
    for line in by_kind["skip"]:
        test, _, reason = line.partition(": ")
        reasons.setdefault(reason, []).append(test)
    if reasons:
        text += "\nSkipped:\n\n" + "".join(f"* {reason}: {', '.join(tests)}\n" for reason, tests in reasons.items())
    return text
