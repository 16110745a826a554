//! Named authorization checks for the HTTP handlers. Each wraps [`Authorizer::allows`] or
//! [`Authorizer::allows_prefix`].

use super::authorizer::Authorizer;
use super::policy::Access::{List, Read, Write};
use super::policy::Resource;

/// Checks for KV entries.
impl Authorizer {
    /// Returns whether the token may read `key`.
    pub fn key_read(&self, key: &[u8]) -> bool {
        self.allows(Resource::Key, Read, key)
    }

    /// Returns whether the token may list keys under `prefix`. Applies only if `acl.enable_key_list_policy`
    /// is set.
    pub fn key_list(&self, prefix: &[u8]) -> bool {
        self.allows(Resource::Key, List, prefix)
    }

    /// Returns whether the token may write, lock or delete `key`.
    pub fn key_write(&self, key: &[u8]) -> bool {
        self.allows(Resource::Key, Write, key)
    }

    /// Returns whether the token may write every key under `prefix`, as a recursive delete requires.
    pub fn key_write_prefix(&self, prefix: &[u8]) -> bool {
        self.allows_prefix(Resource::Key, Write, prefix) == Some(true)
    }
}

/// Permission checks for resources that have only one instance and therefore no name, such as `acl` and
/// `operator`.
impl Authorizer {
    /// Returns whether the token may read tokens, policies and roles.
    pub fn acl_read(&self) -> bool {
        self.allows(Resource::Acl, Read, b"")
    }

    /// Returns whether the token may modify tokens, policies and roles, and save or restore snapshots.
    pub fn acl_write(&self) -> bool {
        self.allows(Resource::Acl, Write, b"")
    }

    /// Returns whether the token may read the cluster keyring.
    pub fn keyring_read(&self) -> bool {
        self.allows(Resource::Keyring, Read, b"")
    }

    /// Returns whether the token may install, use and remove cluster keys.
    pub fn keyring_write(&self) -> bool {
        self.allows(Resource::Keyring, Write, b"")
    }

    /// Returns whether the token may read the service mesh configuration.
    pub fn mesh_read(&self) -> bool {
        self.allows(Resource::Mesh, Read, b"")
    }

    /// Returns whether the token may modify the service mesh configuration.
    pub fn mesh_write(&self) -> bool {
        self.allows(Resource::Mesh, Write, b"")
    }

    /// Returns whether the token may read the cluster's membership and configuration.
    pub fn operator_read(&self) -> bool {
        self.allows(Resource::Operator, Read, b"")
    }

    /// Returns whether the token may modify the cluster's membership and configuration.
    pub fn operator_write(&self) -> bool {
        self.allows(Resource::Operator, Write, b"")
    }

    /// Returns whether the token may read cluster peerings.
    pub fn peering_read(&self) -> bool {
        self.allows(Resource::Peering, Read, b"")
    }

    /// Returns whether the token may modify cluster peerings.
    pub fn peering_write(&self) -> bool {
        self.allows(Resource::Peering, Write, b"")
    }
}

/// Permission checks for resources that rules select by name, such as nodes and services.
impl Authorizer {
    /// Returns whether the token may read information about the agent on `node`.
    pub fn agent_read(&self, node: &str) -> bool {
        self.allows(Resource::Agent, Read, node.as_bytes())
    }

    /// Returns whether the token may modify the agent on `node`.
    pub fn agent_write(&self, node: &str) -> bool {
        self.allows(Resource::Agent, Write, node.as_bytes())
    }

    /// Returns whether the token may read user events with this name.
    pub fn event_read(&self, name: &str) -> bool {
        self.allows(Resource::Event, Read, name.as_bytes())
    }

    /// Returns whether the token may fire user events with this name.
    pub fn event_write(&self, name: &str) -> bool {
        self.allows(Resource::Event, Write, name.as_bytes())
    }

    /// Returns whether the token may read the node in the catalog.
    pub fn node_read(&self, name: &str) -> bool {
        self.allows(Resource::Node, Read, name.as_bytes())
    }

    /// Returns whether the token may register, update and deregister the node.
    pub fn node_write(&self, name: &str) -> bool {
        self.allows(Resource::Node, Write, name.as_bytes())
    }

    /// Returns whether the token may read the prepared query.
    pub fn query_read(&self, name: &str) -> bool {
        self.allows(Resource::Query, Read, name.as_bytes())
    }

    /// Returns whether the token may create, update and delete the prepared query.
    pub fn query_write(&self, name: &str) -> bool {
        self.allows(Resource::Query, Write, name.as_bytes())
    }

    /// Returns whether the token may read the service in the catalog.
    pub fn service_read(&self, name: &str) -> bool {
        self.allows(Resource::Service, Read, name.as_bytes())
    }

    /// Returns whether the token may register, update and deregister the service.
    pub fn service_write(&self, name: &str) -> bool {
        self.allows(Resource::Service, Write, name.as_bytes())
    }

    /// Returns whether the token may read the sessions of `node`.
    pub fn session_read(&self, node: &str) -> bool {
        self.allows(Resource::Session, Read, node.as_bytes())
    }

    /// Returns whether the token may create, renew and destroy sessions on `node`.
    pub fn session_write(&self, node: &str) -> bool {
        self.allows(Resource::Session, Write, node.as_bytes())
    }

    /// Returns whether the token may read every node.
    pub fn node_read_all(&self) -> bool {
        self.allows_prefix(Resource::Node, Read, b"") == Some(true)
    }

    /// Returns whether the token may read every service.
    pub fn service_read_all(&self) -> bool {
        self.allows_prefix(Resource::Service, Read, b"") == Some(true)
    }

    /// Returns whether the token may register at least one service.
    pub fn service_write_any(&self) -> bool {
        self.allows_prefix(Resource::Service, Write, b"") != Some(false)
    }

    /// Returns whether the token may read the intentions of `service`. For `*`, read access for any one
    /// service is enough.
    pub fn intention_read(&self, service: &str) -> bool {
        match service {
            "*" => self.allows_prefix(Resource::Intention, Read, b"") != Some(false),
            _ => self.allows(Resource::Intention, Read, service.as_bytes()),
        }
    }

    /// Returns whether the token may modify the intentions of `service`. `*` requires write access for every
    /// service.
    pub fn intention_write(&self, service: &str) -> bool {
        match service {
            "*" => self.allows_prefix(Resource::Intention, Write, b"") == Some(true),
            _ => self.allows(Resource::Intention, Write, service.as_bytes()),
        }
    }
}
