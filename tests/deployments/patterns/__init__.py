"""The deployment patterns. Each is a function of a `Network`, and its docstring names the source of its ideas."""

from . import aws, configuration_management, containers, guides, hashicorp_clients, kubernetes, patroni

PATTERNS = {
    pattern.__name__.replace("_", "-"): pattern
    for module in (guides, patroni, aws, kubernetes, configuration_management, containers, hashicorp_clients)
    for pattern in module.PATTERNS
}
