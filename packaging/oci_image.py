"""Packs a root file system into an OCI image archive that `docker load` also accepts.

Usage: oci_image.py ROOT ARCHITECTURE VERSION TIMESTAMP ARCHIVE

The output is reproducible: all timestamps are TIMESTAMP (seconds since the Unix epoch), entries are sorted by name, and
root owns everything except the data directories.
"""

import gzip
import hashlib
import io
import json
import os
import sys
import tarfile
from datetime import datetime, timezone

USER = 65532
DATA_DIR = "var/lib/lictor"
CONSUL_DATA_DIR = "consul/data"
SECOND_NS = 1_000_000_000


def tar_entry(name, timestamp, size=0, kind=tarfile.REGTYPE, mode=0o644, user=0):
    entry = tarfile.TarInfo(name)
    entry.size, entry.type, entry.mode, entry.mtime = size, kind, mode, timestamp
    entry.uid = entry.gid = user
    return entry


def layer(root, timestamp):
    """Returns the root file system as an uncompressed tar archive."""
    paths = [os.path.join(parent, name) for parent, dirs, files in os.walk(root) for name in dirs + files]
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w", format=tarfile.USTAR_FORMAT) as tar:
        for path in sorted(paths):
            name = os.path.relpath(path, root)
            if os.path.islink(path):
                entry = tar_entry(name, timestamp, kind=tarfile.SYMTYPE, mode=0o777)
                entry.linkname = os.readlink(path)
                tar.addfile(entry)
            elif os.path.isdir(path):
                mode = {"tmp": 0o1777, DATA_DIR: 0o700, CONSUL_DATA_DIR: 0o700}.get(name, 0o755)
                user = USER if name in (DATA_DIR, CONSUL_DATA_DIR) else 0
                tar.addfile(tar_entry(name, timestamp, kind=tarfile.DIRTYPE, mode=mode, user=user))
            else:
                mode = 0o755 if os.access(path, os.X_OK) else 0o644
                with open(path, "rb") as file:
                    tar.addfile(tar_entry(name, timestamp, os.path.getsize(path), mode=mode), file)
    return out.getvalue()


def image_config(architecture, version, created, diff_id):
    """Returns the OCI image configuration."""
    return {
        "architecture": architecture,
        "os": "linux",
        "created": created,
        "config": {
            "User": f"{USER}:{USER}",
            # A link to the binary, which follows the conventions of Consul's image under this name.
            "Entrypoint": ["/usr/local/bin/docker-entrypoint.sh"],
            "Cmd": ["agent", "-dev", "-client=0.0.0.0"],
            "Env": ["PATH=/usr/local/bin:/usr/bin"],
            "ExposedPorts": {"8300/tcp": {}, "8301/tcp": {}, "8302/tcp": {}, "8500/tcp": {}, "8600/tcp": {}, "8600/udp": {}},
            "Volumes": {f"/{DATA_DIR}": {}, f"/{CONSUL_DATA_DIR}": {}},
            "WorkingDir": f"/{DATA_DIR}",
            "StopSignal": "SIGTERM",
            # Checks that the process responds, not that the cluster has a leader. Otherwise a supervisor that restarts
            # unhealthy containers would restart every server when the cluster loses its leader. The command needs no ACL token.
            "Healthcheck": {
                "Test": ["CMD", "/usr/bin/lictor", "catalog", "datacenters"],
                "Interval": 10 * SECOND_NS,
                "Timeout": 5 * SECOND_NS,
                "StartPeriod": 60 * SECOND_NS,
                "Retries": 3,
            },
            "Labels": {
                "org.opencontainers.image.title": "lictor",
                "org.opencontainers.image.description": "Key-value, lock and session server with Consul's HTTP API",
                "org.opencontainers.image.version": version,
                # The licenses of Lictor, BusyBox, glibc and the CA certificates.
                "org.opencontainers.image.licenses": "Apache-2.0 AND GPL-2.0-only AND LGPL-2.1-or-later AND MPL-2.0",
                "org.opencontainers.image.created": created,
            },
        },
        "rootfs": {"type": "layers", "diff_ids": [diff_id]},
        "history": [{"created": created, "created_by": "lictor: make dist"}],
    }


def main(root, architecture, version, timestamp, archive):
    timestamp = int(timestamp)
    created = datetime.fromtimestamp(timestamp, timezone.utc).strftime("%Y-%m-%dT%H:%M:%SZ")
    blobs = {}

    def blob(data, kind):
        digest = hashlib.sha256(data).hexdigest()
        blobs[f"blobs/sha256/{digest}"] = data
        return {"mediaType": f"application/vnd.oci.image.{kind}", "digest": f"sha256:{digest}", "size": len(data)}

    def as_json(value):
        return json.dumps(value, indent=2).encode()

    layer_tar = layer(root, timestamp)
    layer_ref = blob(gzip.compress(layer_tar, mtime=0), "layer.v1.tar+gzip")
    diff_id = "sha256:" + hashlib.sha256(layer_tar).hexdigest()
    config = blob(as_json(image_config(architecture, version, created, diff_id)), "config.v1+json")
    manifest_type = "manifest.v1+json"
    manifest = {
        "schemaVersion": 2,
        "mediaType": f"application/vnd.oci.image.{manifest_type}",
        "config": config,
        "layers": [layer_ref],
    }
    manifest_ref = blob(as_json(manifest), manifest_type)
    manifest_ref["platform"] = {"architecture": architecture, "os": "linux"}
    manifest_ref["annotations"] = {
        "io.containerd.image.name": f"docker.io/library/lictor:{version}",
        "org.opencontainers.image.ref.name": version,
    }
    path = {item["digest"]: "blobs/sha256/" + item["digest"].split(":")[1] for item in (config, layer_ref)}
    files = blobs | {
        "oci-layout": as_json({"imageLayoutVersion": "1.0.0"}),
        "index.json": as_json({"schemaVersion": 2, "manifests": [manifest_ref]}),
        # For versions of `docker load` that do not support the OCI layout.
        "manifest.json": as_json(
            [{"Config": path[config["digest"]], "RepoTags": [f"lictor:{version}"], "Layers": [path[layer_ref["digest"]]]}]
        ),
    }
    with tarfile.open(archive, "w", format=tarfile.USTAR_FORMAT) as tar:
        for name in ("blobs", "blobs/sha256"):
            tar.addfile(tar_entry(name, timestamp, kind=tarfile.DIRTYPE, mode=0o755))
        for name, data in sorted(files.items()):
            tar.addfile(tar_entry(name, timestamp, len(data)), io.BytesIO(data))


if __name__ == "__main__":
    main(*sys.argv[1:])
