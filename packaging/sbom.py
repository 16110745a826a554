"""Prints the software bill of materials of the lictor binary in CycloneDX 1.5 format.

Usage: cargo metadata --locked --format-version 1 --filter-platform TARGET | sbom.py TIMESTAMP Cargo.lock

TIMESTAMP is the creation time to record, in seconds since the Unix epoch.
"""

import json
import sys
import tomllib
import uuid
from datetime import datetime, timezone

ROOT_PACKAGE = "lictor"


def runtime_dependencies(metadata):
    """Maps the ID of each package that the binary depends on to its direct dependencies. Ignores build and dev dependencies."""
    nodes = {node["id"]: node for node in metadata["resolve"]["nodes"]}
    names = {package["id"]: package["name"] for package in metadata["packages"]}
    graph, pending = {}, [id for id in nodes if names[id] == ROOT_PACKAGE]
    while pending:
        id = pending.pop()
        if id in graph:
            continue
        normal = [dep["pkg"] for dep in nodes[id]["deps"] if any(kind["kind"] is None for kind in dep["dep_kinds"])]
        graph[id] = sorted(normal)
        pending.extend(normal)
    return graph


def main(timestamp, lockfile):
    metadata = json.load(sys.stdin)
    with open(lockfile, "rb") as file:
        checksums = {(pkg["name"], pkg["version"]): pkg.get("checksum") for pkg in tomllib.load(file)["package"]}
    packages = {package["id"]: package for package in metadata["packages"]}
    dependencies = runtime_dependencies(metadata)
    url = {id: "pkg:cargo/{name}@{version}".format(**packages[id]) for id in dependencies}

    def component(id):
        package = packages[id]
        entry = {
            "type": "application" if package["name"] == ROOT_PACKAGE else "library",
            "bom-ref": url[id],
            "name": package["name"],
            "version": package["version"],
            "purl": url[id],
        }
        if package["license"]:
            # Older manifests separate alternative licenses with a slash, which SPDX writes as OR.
            entry["licenses"] = [{"expression": package["license"].replace("/", " OR ")}]
        checksum = checksums.get((package["name"], package["version"]))
        if checksum:
            entry["hashes"] = [{"alg": "SHA-256", "content": checksum}]
        return entry

    ids = sorted(dependencies, key=url.get)
    root = next(id for id in ids if packages[id]["name"] == ROOT_PACKAGE)
    created = datetime.fromtimestamp(int(timestamp), timezone.utc)
    bom = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {"timestamp": created.strftime("%Y-%m-%dT%H:%M:%SZ"), "component": component(root)},
        "components": [component(id) for id in ids if id != root],
        "dependencies": [{"ref": url[id], "dependsOn": sorted(url[dep] for dep in dependencies[id])} for id in ids],
    }
    bom["serialNumber"] = "urn:uuid:" + str(uuid.uuid5(uuid.NAMESPACE_URL, json.dumps(bom)))
    json.dump(bom, sys.stdout, indent=1)
    print()


if __name__ == "__main__":
    main(*sys.argv[1:])
