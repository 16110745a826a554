"""The deployment patterns. Each is a function of a `Network`, and its docstring names the source of its ideas."""

from . import aws, configuration_management, containers, guides, hashicorp_clients, kubernetes, lictor_chart, patroni


def by_name(*modules):
    return {pattern.__name__.replace("_", "-"): pattern for module in modules for pattern in module.PATTERNS}


# These patterns deploy Lictor's own packaging, so they do not run with Consul.
LICTOR_PATTERNS = by_name(lictor_chart)
PATTERNS = LICTOR_PATTERNS | by_name(guides, patroni, aws, kubernetes, configuration_management, containers, hashicorp_clients)
