"""Replaces py-consul's conftest.py, so that its fixtures start the server under test instead of a Consul container."""

import collections
import os
import uuid

import pytest
from lictor_harness import Agents

ConsulInstance = collections.namedtuple("ConsulInstance", ["container", "port", "version"])


def run_server(hcl=""):
    with Agents(os.environ["LICTOR_BIN"]) as agents:
        server = agents.server("-hcl", f"enable_script_checks = true {hcl}")
        yield ConsulInstance(server, server.ports["http"].number, "1.20.6")


@pytest.fixture
def consul_instance():
    yield from run_server()


@pytest.fixture
def acl_consul_instance():
    token = uuid.uuid4().hex
    acl = f'acl {{ enabled = true tokens {{ initial_management = "{token}" }} }}'
    for instance in run_server(f'primary_datacenter = "dc1" {acl}'):
        yield instance, token


@pytest.fixture
def consul_port(consul_instance):
    return consul_instance.port, consul_instance.version
