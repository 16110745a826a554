"""Prints the software bill of materials of the lictor binary or of the container image in CycloneDX 1.5 format.

Usage: cargo metadata --locked --format-version 1 --filter-platform TARGET | sbom.py TIMESTAMP Cargo.lock [PACKAGES]

TIMESTAMP is the creation time to record, in seconds since the Unix epoch. With PACKAGES, the output describes the image.
That file has the name, version and architecture of a Debian package on each line.
"""

import json
import sys
import tomllib
import uuid
from datetime import datetime, timezone
from urllib.parse import quote

ROOT_PACKAGE = "lictor"
# The licenses of the files that the image takes from each Debian package. Only a binary that was not linked by Zig needs libgcc.
DEBIAN_LICENSES = {
    "busybox": "GPL-2.0-only",
    "ca-certificates": "MPL-2.0",
    "libc6": "LGPL-2.1-or-later",
    "libgcc-s1": "GPL-3.0-or-later WITH GCC-exception-3.1",
}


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


def debian_component(name, version, architecture):
    expression = DEBIAN_LICENSES.get(name)
    if not expression:
        sys.exit(f"failed to find the license of the Debian package {name}; add it to DEBIAN_LICENSES in packaging/sbom.py")
    url = f"pkg:deb/debian/{name}@{quote(version, safe=':')}?arch={architecture}"
    return {
        "type": "library",
        "bom-ref": url,
        "name": name,
        "version": version,
        "purl": url,
        "licenses": [{"expression": expression}],
    }


def wrap_in_image(bom, packages_file):
    """Makes the image the subject of the binary's bill. The binary and the Debian packages become its components."""
    binary = bom["metadata"]["component"]
    with open(packages_file) as file:
        contents = [binary] + [debian_component(*line.split()) for line in sorted(set(file))]
    bom["metadata"]["component"] = {"type": "container", "bom-ref": "image", "name": ROOT_PACKAGE, "version": binary["version"]}
    bom["components"] += contents
    bom["dependencies"].append({"ref": "image", "dependsOn": [entry["bom-ref"] for entry in contents]})


def main(timestamp, lockfile, packages_file=None):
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
    if packages_file:
        wrap_in_image(bom, packages_file)
    bom["serialNumber"] = "urn:uuid:" + str(uuid.uuid5(uuid.NAMESPACE_URL, json.dumps(bom)))
    json.dump(bom, sys.stdout, indent=1)
    print()


if __name__ == "__main__":
    main(*sys.argv[1:])
