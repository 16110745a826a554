"""Replaces py-consul's conftest.py, so that its fixtures start the server under test instead of a Consul container."""

import collections
import itertools
import os
import uuid

import pytest
from server import Server

ConsulInstance = collections.namedtuple("ConsulInstance", ["container", "port", "version"])
COUNT = itertools.count()


def run_server(**settings):
    server = Server(os.environ["LICTOR_BIN"], f"{os.environ['TMPDIR']}/{next(COUNT)}", enable_script_checks=True, **settings)
    server.start()
    yield ConsulInstance(server, int(server.address.split(":")[1]), "1.20.6")
    server.stop()


@pytest.fixture
def consul_instance():
    yield from run_server()


@pytest.fixture
def acl_consul_instance():
    token = uuid.uuid4().hex
    acl = {"enabled": True, "tokens": {"initial_management": token}}
    for instance in run_server(primary_datacenter="dc1", acl=acl):
        yield instance, token


@pytest.fixture
def consul_port(consul_instance):
    return consul_instance.port, consul_instance.version
