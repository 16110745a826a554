"""Reads what a client is, and writes docs/clients.md from what each client printed when it last ran."""

import json
import tomllib

HEAD = """# Clients

Programs and libraries that were written for Consul, run against Lictor as they are published, most of them by their own
tests. `make clients` runs them again and writes this page. They need nothing but the address of the server.
Not tried yet: Consul.NET, Micronaut, and clients for PHP and Ruby.

| client | version | what was run | works | fails | left out | where its address is set |
| --- | --- | --- | --- | --- | --- | --- |
"""


def read_about(folder):
    """What a client's file says, and what it leaves to that of another, which it is `like`."""
    about = tomllib.loads((folder / "client.toml").read_text())
    return {**read_about(folder.parent / about["like"]), **about} if "like" in about else about


def write_docs(page, folder, names, results):
    if missing := [name for name in names if not (results / f"{name}.json").exists()]:
        print(f"{page.name} stays as it was: never run here: {' '.join(missing)}")
        return
    rows, parts = [], []
    for name in names:
        about = read_about(folder / name)
        lines = json.loads((results / f"{name}.json").read_text())
        said = {kind: [text for each, text in lines if each == kind] for kind in ("ok", "FAIL", "left", "row")}
        title = about["name"]
        link = "".join(letter for letter in title.lower().replace(" ", "-") if letter.isalnum() or letter in "-_")
        counts = " | ".join(str(len(said[kind])) for kind in ("ok", "FAIL", "left"))
        if "ran" in about:
            rows.append(f"| [{title}](#{link}) | {about['version']} | {about['ran']} | {counts} | {about['set']} |\n")
        parts.append((about.get("order", 1), f"\n## {title}\n\n{part(about, said)}"))
    parts.sort(key=lambda each: each[0])
    page.write_text(HEAD + "".join(rows) + "".join(text for _, text in parts))


def part(about, said):
    text = about.get("text", "")
    if said["row"]:
        text += "\n" + "".join(f"{row}\n" for row in [about["table"], *said["row"]])
    elif len(said["ok"]) > 12:
        text += f"Passed: {', '.join(said['ok'])}.\n" + "\n" * bool(said["FAIL"])
    else:
        text += "".join(f"* {line}\n" for line in said["ok"])
    for line in said["FAIL"]:
        # Where the log is concerns this machine alone.
        text += f"* **does not work:** {line.splitlines()[0].split(' (see ')[0]}\n"
    reasons = {}
    for line in said["left"]:
        what, _, why = line.partition(": ")
        reasons.setdefault(why, []).append(what)
    if reasons:
        text += "\nLeft out:\n\n" + "".join(f"* {why}: {', '.join(what)}\n" for why, what in reasons.items())
    return text
