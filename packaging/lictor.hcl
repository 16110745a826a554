# Lictor configuration. Check it with `lictor validate /etc/lictor` and reload it with `systemctl reload lictor`.
# The keys are the same as Consul's. See /usr/share/doc/lictor/reference/configuration.md.gz.

# A single server with persistent storage, reachable only from this host.
data_dir         = "/var/lib/lictor"
server           = true
bootstrap_expect = 1
bind_addr        = "127.0.0.1"
client_addr      = "127.0.0.1"

# For a three-server cluster, use these settings on each server instead:
#   bootstrap_expect = 3
#   bind_addr        = "10.0.0.1"      # this host's address
#   retry_join       = ["10.0.0.1", "10.0.0.2", "10.0.0.3"]
#   encrypt          = "..."           # output of `lictor keygen`, identical on all servers

# ACLs are disabled: any client that can reach `client_addr` can read and write all data. `lictor init` generates a
# configuration with ACLs and TLS enabled.
