# Lictor configuration. Check it with `sudo lictor validate -certificates /etc/lictor`.
# Reload it with `sudo systemctl reload lictor`.
# The keys are the same as Consul's. See /usr/share/doc/lictor/docs/reference/configuration.md.

# A single server with persistent storage, reachable only from this host.
data_dir         = "/var/lib/lictor"
server           = true
bootstrap_expect = 1
bind_addr        = "127.0.0.1"
client_addr      = "127.0.0.1"

# ACLs are disabled: any client that can reach `client_addr` can read and write all data. `lictor init` generates the
# configuration of a cluster with ACLs and TLS. See /usr/share/doc/lictor/docs/getting-started/install.md.
