"""A certificate authority outside Consul, such as a company's or Puppet's."""

import ipaddress
import subprocess
import tempfile
from pathlib import Path

from network import STATE

KEY_OPTIONS = {"ec": ["ec", "-pkeyopt", "ec_paramgen_curve:P-256"], "rsa": ["rsa:2048"]}


def subject_alt_name(name):
    try:
        return f"IP:{ipaddress.ip_address(name)}"
    except ValueError:
        return f"DNS:{name}"


class Authority:
    def __init__(self, key_type="ec"):
        self._key_type = key_type
        self._directory = Path(tempfile.mkdtemp(dir=STATE))
        self.certificate, _ = self._create("ca", "Test CA", ["basicConstraints=critical,CA:true", "keyUsage=keyCertSign"])

    def _create(self, stem, common_name, extensions, options=()):
        command = ["openssl", "req", "-config", "/dev/null", "-x509", "-days", "30", "-subj", f"/CN={common_name}", "-nodes"]
        command += ["-newkey", *KEY_OPTIONS[self._key_type], "-out", f"{stem}.crt", "-keyout", f"{stem}.key", *options]
        command += [word for extension in extensions for word in ("-addext", extension)]
        subprocess.run(command, cwd=self._directory, check=True, capture_output=True)
        return [(self._directory / f"{stem}.{suffix}").read_text() for suffix in ("crt", "key")]

    def issue(self, *names):
        """Returns a certificate and its key, as PEM, for DNS names and IP addresses. The first is the common name."""
        extensions = [f"subjectAltName={','.join(map(subject_alt_name, names))}", "extendedKeyUsage=serverAuth,clientAuth"]
        return self._create("leaf", names[0], extensions, ["-CA", "ca.crt", "-CAkey", "ca.key"])

    def install(self, host, directory, issued=None):
        """Writes the CA's certificate and a result of `issue` to a host. Returns the agent settings that name the files."""
        files = {"ca_file": ("ca.crt", self.certificate)}
        if issued:
            files |= {"cert_file": ("agent.crt", issued[0]), "key_file": ("agent.key", issued[1])}
        for name, content in files.values():
            host.write(f"{directory}/{name}", content)
        return {setting: f"{directory}/{name}" for setting, (name, _) in files.items()}
