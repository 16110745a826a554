#!/usr/bin/env python3
"""Forms clusters through `provider=aws` against moto, or through `provider=k8s` against a real kube-apiserver.

Usage: auto-join.py aws|k8s BINARY. The caller provides private network and mount namespaces.
"""

import base64
import json
import os
import signal
import ssl
import subprocess
import sys
import tempfile
import urllib.request
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "harness/python"))
from lictor_harness import Process, poll  # noqa: E402

PROVIDER, BINARY = sys.argv[1], os.path.abspath(sys.argv[2])
PROCESSES = []


def run(*command):
    subprocess.run(command, check=True, capture_output=True)


def start(name, *command, **variables):
    environment = {"PATH": os.environ["PATH"], "HOME": os.getcwd(), **variables}
    PROCESSES.append(Process(command, ".", environment, log_name=f"{name}.log").start())


def request(url, body=None, method=None, headers=None, context=None):
    data = None if body is None else json.dumps(body).encode()
    prepared = urllib.request.Request(url, data, {"Content-Type": "application/json", **(headers or {})}, method=method)
    with urllib.request.urlopen(prepared, timeout=20, context=context) as response:
        return response.read().decode()


def wait_until(description, condition):
    """Waits for `condition`, which may raise OSError until then."""
    cause = None

    def holds():
        nonlocal cause
        try:
            return condition()
        except OSError as error:
            cause = error

    if not poll(holds, 240, 0.5):
        raise TimeoutError(f"timed out waiting for {description}: {cause}")


def start_agent(address, entry, is_server, **variables):
    run("ip", "address", "add", address, "dev", "lo")
    role = ["-server", "-bootstrap-expect=3"] if is_server else []
    flags = [f"-bind={address}", f"-client={address}", f"-node=n-{address.replace('.', '-')}", f"-data-dir={address}"]
    start(address, BINARY, "agent", *role, *flags, "-hcl", 'retry_interval = "1s"', "-retry-join", entry, **variables)


def await_member(address):
    def is_registered():
        nodes = json.loads(request(f"http://{address}:8500/v1/catalog/nodes"))
        return any(node["Address"] == address for node in nodes)

    wait_until(f"{address} to join", is_registered)


def await_log(address, text):
    wait_until(f"{address} to log {text}", lambda: text in Path(f"{address}.log").read_text())


def test_aws():
    import boto3

    url, region = "http://127.0.0.1:5000", "eu-west-1"
    start("moto", sys.executable, "-m", "moto.server", "-p", "5000", MOTO_EC2_LOAD_DEFAULT_AMIS="false")
    wait_until("moto", lambda: request(f"{url}/moto-api/data.json"))
    session = boto3.Session("setup", "setup", region_name=region)
    ec2, iam = (session.client(service, endpoint_url=url) for service in ["ec2", "iam"])
    instances = []
    # The value has no space, because moto encodes a form again, with + for a space, before it verifies the signature.
    for value in ["a=b", "a=b", "a=b", "a=b", "other"]:
        tags = [{"ResourceType": "instance", "Tags": [{"Key": "consul", "Value": value}]}]
        instances += ec2.run_instances(ImageId="ami-12345678", MinCount=1, MaxCount=1, TagSpecifications=tags)["Instances"]
    ec2.stop_instances(InstanceIds=[instances[3]["InstanceId"]])
    iam.create_user(UserName="agent")
    statement = {"Effect": "Allow", "Action": "ec2:DescribeInstances", "Resource": "*"}
    policy = json.dumps({"Version": "2012-10-17", "Statement": [statement]})
    iam.put_user_policy(UserName="agent", PolicyName="join", PolicyDocument=policy)
    key = iam.create_access_key(UserName="agent")["AccessKey"]
    key_id, secret = key["AccessKeyId"], key["SecretAccessKey"]
    # From here on, moto verifies signatures and permissions.
    request(f"{url}/moto-api/reset-auth", 0)

    addresses = [instance["PrivateIpAddress"] for instance in instances]
    entry = f'provider=aws endpoint={url} region={region} tag_key=consul tag_value="a=b"'
    Path("credentials").write_text(f"[default]\naws_access_key_id = {key_id}\naws_secret_access_key = {secret}\n")
    start_agent(addresses[0], f"{entry} access_key_id={key_id} secret_access_key={secret}", True)
    start_agent(addresses[1], entry, True, AWS_ACCESS_KEY_ID=key_id, AWS_SECRET_ACCESS_KEY=secret)
    start_agent(addresses[2], entry, True, AWS_SHARED_CREDENTIALS_FILE="credentials")
    start_agent("192.168.0.1", entry, False, AWS_SHARED_CREDENTIALS_FILE="credentials")
    start_agent("192.168.0.2", f"{entry} access_key_id={key_id} secret_access_key=wrong", False)
    for address in [*addresses[:3], "192.168.0.1"]:
        await_member(address)
        await_log(address, addresses[0])
        log = Path(f"{address}.log").read_text()
        assert not any(text in log for text in [secret, f"{addresses[3]}:", f"{addresses[4]}:"]), log
    await_log("192.168.0.2", "AuthFailure")


def start_api_server():
    """Starts etcd and kube-apiserver, and returns a function that sends requests as an administrator."""
    new_key = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes"]
    run(*new_key, "-subj", "/CN=ca", "-keyout", "ca.key", "-out", "ca.crt", "-addext", "keyUsage=keyCertSign")
    for name, subject in [("api", "/CN=api"), ("admin", "/CN=admin/O=system:masters")]:
        extensions = ["-addext", "basicConstraints=CA:FALSE", "-addext", "subjectAltName=IP:127.0.0.1"]
        files = ["-CA", "ca.crt", "-CAkey", "ca.key", "-keyout", f"{name}.key", "-out", f"{name}.crt"]
        run(*new_key, "-subj", subject, *extensions, *files)
    start("etcd", "etcd", "--data-dir=etcd")
    start(
        "api", "kube-apiserver", "--etcd-servers=http://127.0.0.1:2379", "--advertise-address=192.168.9.9",
        "--tls-cert-file=api.crt", "--tls-private-key-file=api.key", "--client-ca-file=ca.crt", "--authorization-mode=RBAC",
        "--service-account-key-file=api.key", "--service-account-signing-key-file=api.key",
        "--service-account-issuer=https://test", "--service-cluster-ip-range=10.96.0.0/16",
    )
    context = ssl.create_default_context(cafile="ca.crt")
    context.load_cert_chain("admin.crt", "admin.key")

    def call(path, body=None, **options):
        return request(f"https://127.0.0.1:6443{path}", body, context=context, **options)

    wait_until("kube-apiserver", lambda: call("/readyz") == "ok")
    return call


def test_k8s():
    call, namespace = start_api_server(), "/api/v1/namespaces/consul"
    call("/api/v1/namespaces", {"metadata": {"name": "consul"}})
    call(f"{namespace}/serviceaccounts", {"metadata": {"name": "default"}})
    rbac, metadata = "/apis/rbac.authorization.k8s.io/v1/namespaces/consul", {"name": "join"}
    call(f"{rbac}/roles", {"metadata": metadata, "rules": [{"apiGroups": [""], "resources": ["pods"], "verbs": ["list"]}]})
    binding = {"roleRef": {"kind": "Role", **metadata}, "subjects": [{"kind": "ServiceAccount", "name": "default"}]}
    call(f"{rbac}/rolebindings", {"metadata": metadata, **binding})
    token = json.loads(call(f"{namespace}/serviceaccounts/default/token", {"spec": {}}))["status"]["token"]

    run("mount", "-t", "tmpfs", "none", "/var/run")
    account = Path("/var/run/secrets/kubernetes.io/serviceaccount")
    account.mkdir(parents=True)
    (account / "token").write_text(token)
    (account / "ca.crt").write_text(Path("ca.crt").read_text())
    ca, certificate, key = (base64.b64encode(Path(name).read_bytes()).decode() for name in ["ca.crt", "admin.crt", "admin.key"])
    Path("kubeconfig").write_text(f"""apiVersion: v1
kind: Config
current-context: test
clusters:
- cluster:
    certificate-authority-data: {ca}
    server: https://127.0.0.1:6443
  name: test
contexts:
- context:
    cluster: test
    user: admin
  name: test
preferences: {{}}
users:
- name: admin
  user:
    client-certificate-data: {certificate}
    client-key-data: {key}
""")

    in_cluster = {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "KUBERNETES_SERVICE_PORT": "6443"}
    entry = 'provider=k8s namespace=consul label_selector="app=consul,component in (server)"'
    for number in [1, 2, 3]:
        start_agent(f"10.1.0.{number}", entry, True, **in_cluster)
    start_agent("10.1.0.11", f'{entry} kubeconfig=kubeconfig field_selector="metadata.name!=pod-1"', False)
    start_agent("10.1.0.12", "provider=k8s namespace=forbidden", False, **in_cluster)
    # The pods appear after the agents have started. Pod 4 is not ready, and pod 5 is not a server.
    for number, component, ready in [(1, "server", "True"), (2, "server", "True"), (4, "server", "False"), (5, "x", "True")]:
        labels, annotations = {"app": "consul", "component": component}, {"consul.hashicorp.com/auto-join-port": "serf"}
        container = {"name": "agent", "image": "agent", "ports": [{"name": "serf", "containerPort": 8301}]}
        metadata = {"name": f"pod-{number}", "labels": labels, "annotations": annotations}
        call(f"{namespace}/pods", {"metadata": metadata, "spec": {"containers": [container]}})
        status = {"phase": "Running", "podIP": f"10.1.0.{number}", "conditions": [{"type": "Ready", "status": ready}]}
        patch = {"method": "PATCH", "headers": {"Content-Type": "application/merge-patch+json"}}
        call(f"{namespace}/pods/pod-{number}/status", {"status": status}, **patch)
    for address in ["10.1.0.1", "10.1.0.2", "10.1.0.3", "10.1.0.11"]:
        await_member(address)
        log = Path(f"{address}.log").read_text()
        assert not any(text in log for text in [token, "10.1.0.4", "10.1.0.5"]), log
    await_log("10.1.0.12", "forbidden")


with tempfile.TemporaryDirectory() as directory:
    os.chdir(directory)
    for variable in [name for name in os.environ if name.lower().endswith("_proxy") or name.startswith("AWS_")]:
        del os.environ[variable]
    run("ip", "link", "set", "lo", "up")
    try:
        {"aws": test_aws, "k8s": test_k8s}[PROVIDER]()
        print(f"ok: provider={PROVIDER}")
    except BaseException:
        for path in sorted(Path().glob("*.log")):
            print(f"--- {path}", *path.read_text().splitlines()[-15:], sep="\n", file=sys.stderr)
        raise
    finally:
        for process in PROCESSES:
            process.stop(signal.SIGKILL)
