"""An Auto Scaling group, with stand-ins for the instance metadata service and the EC2 API at their real addresses."""

import http.server
import json
import signal
import ssl
import threading
import urllib.parse

from checks import eventually_equal
from cluster import Agent, Cluster, addresses
from network import GATEWAY, STATE, shell
from pki import Authority

REGION = "eu-west-1"
EC2_HOST = f"ec2.{REGION}.amazonaws.com"
METADATA_ADDRESS = "169.254.169.254"
ACCESS_KEY = "ASIAEXAMPLEEXAMPLE00"
CREDENTIALS = {"Code": "Success", "AccessKeyId": ACCESS_KEY, "SecretAccessKey": "secret", "Token": "session"}
METADATA = {
    "/latest/api/token": "metadata-token",
    "/latest/meta-data/iam/security-credentials": "consul-role",
    "/latest/meta-data/iam/security-credentials/consul-role": json.dumps(CREDENTIALS | {"Expiration": "2099-01-01T00:00:00Z"}),
}


class Handler(http.server.BaseHTTPRequestHandler):
    def respond(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
        status, text = self.server.route(self, body)
        self.send_response(status)
        self.send_header("Content-Length", str(len(text)))
        self.send_header("X-Aws-Ec2-Metadata-Token-Ttl-Seconds", "21600")
        self.end_headers()
        self.wfile.write(text.encode())

    do_GET = do_PUT = do_POST = respond


class Cloud:
    """Lists `tagged_instances` to callers that use the instance role's access key. Signatures are not verified."""

    def __init__(self, network):
        self.tagged_instances = []
        self.authority = Authority()
        (STATE / "ec2.pem").write_text("".join(self.authority.issue(EC2_HOST)))
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(STATE / "ec2.pem")
        shell(f"ip address add {METADATA_ADDRESS}/32 dev lan")
        network.gateway_names.append(EC2_HOST)
        metadata = http.server.ThreadingHTTPServer((METADATA_ADDRESS, 80), Handler)
        ec2 = http.server.ThreadingHTTPServer((GATEWAY, 443), Handler)
        ec2.socket = tls.wrap_socket(ec2.socket, server_side=True)
        metadata.route, ec2.route = self._metadata, self._describe_instances
        for server in (metadata, ec2):
            threading.Thread(target=server.serve_forever, daemon=True).start()

    def _metadata(self, request, _body):
        text = METADATA.get(request.path.rstrip("/"))
        return (200, text) if text else (404, "")

    def _describe_instances(self, request, body):
        if f"Credential={ACCESS_KEY}/" not in request.headers.get("Authorization", ""):
            return 401, ""
        parameters = dict(urllib.parse.parse_qsl(body or urllib.parse.urlsplit(request.path).query))
        if not {"DescribeInstances", "tag:consul-servers", "auto-join"} <= set(parameters.values()):
            return 400, ""
        instances = "".join(
            f"<item><instanceId>{instance.name}</instanceId><privateIpAddress>{instance.address}</privateIpAddress></item>"
            for instance in self.tagged_instances
        )
        reservation = f"<item><reservationId>r-1</reservationId><instancesSet>{instances}</instancesSet></item>"
        return 200, f"<DescribeInstancesResponse><reservationSet>{reservation}</reservationSet></DescribeInstancesResponse>"


def terraform_aws(network):
    """hashicorp/terraform-aws-consul: `provider=aws` with an instance role. An update replaces each server with a new one."""
    cloud = Cloud(network)

    def instance(name, server):
        agent = Agent(network, name, "consul agent -config-dir /opt/consul/config -data-dir /opt/consul/data", server)
        agent.make_directories("/opt/consul/data")
        agent.write("/etc/ssl/certs/ca-certificates.crt", cloud.authority.certificate)
        config = {"node_name": name, "datacenter": REGION, "server": server, "ui": server, "client_addr": "0.0.0.0"}
        config |= {"advertise_addr": agent.address, "bind_addr": agent.address}
        config |= {"retry_join": [f"provider=aws region={REGION} tag_key=consul-servers tag_value=auto-join"]}
        config |= {"autopilot": {"cleanup_dead_servers": True, "last_contact_threshold": "200ms", "max_trailing_logs": 250}}
        agent.write("/opt/consul/config/default.json", config | ({"bootstrap_expect": 3} if server else {}))
        if server:
            cloud.tagged_instances.append(agent)
        return agent

    cluster = Cluster.of(instance, ["i-0a1", "i-0a2", "i-0a3"], ["i-0c1"])
    [client] = cluster.clients
    cluster.start()
    client.forward_consul_domain()
    cluster.take_lock()
    for old in cluster.servers:
        old.leave()
        old.power_off()
        cloud.tagged_instances.remove(old)
        cluster.agents.remove(old)
        cluster.write(client)
        cluster.agents.append(instance(old.name.replace("a", "b"), server=True))
        cluster.agents[-1].start()
        cluster.verify()
    cluster.rolling_restart(stop=lambda agent: agent.stop(signal.SIGINT))
    eventually_equal("the consul service", lambda: client.resolve("consul.service.consul"), addresses(cluster.servers))


PATTERNS = [terraform_aws]
