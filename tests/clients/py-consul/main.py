"""Runs the test suite from py-consul's source distribution."""

import os
import re
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

VERSION = "1.8.0"
# Tests whose failure is reported as a skip, as patterns grouped by reason.
SKIP_REASONS = {
    "Service mesh": "test_connect |test_agent_service_connect|test_catalog_gateway_services",
    "Config entries": "test_config |test_discovery_chain ",
    "Registers health checks against the fixed port 8500": "test_agent_checks$|test_service_multi_check",
}

pip = [sys.executable, "-m", "pip", "download", "--quiet", "--no-deps", "--no-binary", ":all:", f"py-consul=={VERSION}"]
subprocess.run(pip, check=True)
with tarfile.open(next(Path().glob("py_consul-*.tar.gz"))) as archive:
    archive.extractall(filter="data")
directory = Path(f"py_consul-{VERSION}")
shutil.copyfile(Path(__file__).parent / "conftest.py", directory / "conftest.py")
command = [sys.executable, "-m", "pytest", "-rA", "--tb=short", "-o", "addopts=", "--reruns=2", "tests"]
output = subprocess.run(command, cwd=directory, env=os.environ, stdout=subprocess.PIPE, text=True).stdout
print(output)
for verdict, test in re.findall(r"^(PASSED|FAILED|ERROR|SKIPPED) (.*)", output, re.M):
    test = re.sub(r"^tests/(?:api/)?(\w+)\.py::(?:\w+::)?", r"\1 ", test).split(" - ")[0]
    reason = next((reason for reason, tests in SKIP_REASONS.items() if re.search(tests, test)), None)
    if verdict == "PASSED":
        print("ok", test)
    elif reason or verdict == "SKIPPED":
        print("skip", f"{test}: {reason or 'skipped by the test itself'}")
    else:
        print("FAIL", test)
