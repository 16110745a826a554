//! The replicated table of the other datacenters. It changes only when a membership change entry is applied.

use std::collections::BTreeMap;

use lictor_proto::v1::federation_change::Change;
use lictor_proto::v1::{
    DatacenterDescription, DatacenterRow, FederationChange, WanAddress, WanRemoval, WanServer,
};
use lictor_proto::{HostPort, RaftId, is_recovered_cluster};

/// Maximum number of other datacenters. Further ones are refused.
pub const DATACENTERS_MAX: usize = 128;
/// Maximum length of a datacenter's name. It is that of a DNS label.
const NAME_MAX_BYTES: usize = 63;
/// Maximum number of servers of one datacenter that have not left. Further ones are not recorded.
pub(crate) const SERVERS_MAX: usize = 16;
/// Maximum number of servers of one datacenter that are listed as having left. The oldest are forgotten.
const LEFT_MAX: usize = 8;
/// Maximum total length of a server's name, node ID and address. A server with longer ones is not recorded.
const SERVER_MAX_BYTES: usize = 640;

/// The start of the text of [`DatacenterRefused::OtherCluster`]. It identifies that error when another server reports it as
/// text in a rejected handshake.
pub const OTHER_CLUSTER_MESSAGE: &str = "another cluster is known as datacenter";

/// The other datacenters, and the addresses at which they reach this one.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct FederationTable {
    datacenters: BTreeMap<String, DatacenterRow>,
    wan_addresses: BTreeMap<u64, String>,
}

/// The reason why a cluster cannot be recorded under the name of its datacenter.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DatacenterRefused {
    /// The name is not one that the setting `datacenter` accepts, or is too long.
    #[error(
        "the name of a federated datacenter must have 1 to {NAME_MAX_BYTES} letters, digits, `-` and `_`"
    )]
    InvalidName,
    /// The table has another cluster under this name.
    #[error(
        "{OTHER_CLUSTER_MESSAGE} {0}; if that cluster is permanently gone, run \
         `lictor force-leave -wan NODE.{0}` in the other datacenters for each of its servers"
    )]
    OtherCluster(String),
    /// The table is full.
    #[error(
        "at most {DATACENTERS_MAX} datacenters can be known; remove retired ones with `lictor force-leave -wan -prune`"
    )]
    Full,
}

impl FederationTable {
    pub(crate) fn from_rows(datacenters: Vec<DatacenterRow>, wan_addresses: Vec<WanAddress>) -> Self {
        Self {
            datacenters: (datacenters.into_iter().map(|row| (row.name.clone(), row))).collect(),
            wan_addresses: (wan_addresses.into_iter().map(|row| (row.raft_id, row.address))).collect(),
        }
    }

    pub(crate) fn to_rows(&self) -> (Vec<DatacenterRow>, Vec<WanAddress>) {
        let addresses = self.wan_addresses.iter().map(|(raft_id, address)| WanAddress {
            raft_id: *raft_id,
            address: address.clone(),
        });
        (self.datacenters.values().cloned().collect(), addresses.collect())
    }

    /// Returns all datacenters, ordered by name. That includes those whose servers have all left.
    pub fn all(&self) -> impl Iterator<Item = &DatacenterRow> {
        self.datacenters.values()
    }

    /// Returns the datacenters that can be the destination of a request, because not all of their servers have left.
    pub fn listed(&self) -> impl Iterator<Item = &DatacenterRow> {
        self.all().filter(|row| present_servers(row).next().is_some())
    }

    /// Returns the datacenter with exactly this name, if it is one of [`Self::listed`].
    pub fn get(&self, name: &str) -> Option<&DatacenterRow> {
        let row = self.datacenters.get(name)?;
        present_servers(row).next().map(|_| row)
    }

    /// Returns the address, as `host:port`, at which other datacenters reach a member of this cluster. Members announce it
    /// once the table has a datacenter.
    pub fn wan_address(&self, id: RaftId) -> Option<&str> {
        self.wan_addresses.get(&id.0).map(String::as_str)
    }

    /// Checks that the cluster with this ID may act as the datacenter `name`.
    ///
    /// # Errors
    ///
    /// Fails if the name is invalid, if the table is full, or if another cluster has the name. For example, a datacenter that
    /// was rebuilt with empty data directories is refused, because it would grant locks that clients of the old cluster still
    /// hold.
    pub fn admits(&self, name: &str, cluster_id: &[u8]) -> Result<(), DatacenterRefused> {
        let is_name_byte = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
        if !(1..=NAME_MAX_BYTES).contains(&name.len()) || !name.bytes().all(is_name_byte) {
            return Err(DatacenterRefused::InvalidName);
        }
        match self.datacenters.get(name) {
            None if self.datacenters.len() >= DATACENTERS_MAX => Err(DatacenterRefused::Full),
            Some(row)
                if row.cluster_id != cluster_id
                    && !row.is_released
                    && !is_recovered_cluster(cluster_id, &row.cluster_id) =>
            {
                Err(DatacenterRefused::OtherCluster(name.to_owned()))
            }
            _ => Ok(()),
        }
    }

    /// Returns whether applying `change` would alter the table.
    pub fn is_changed_by(&self, change: &FederationChange) -> bool {
        match &change.change {
            Some(Change::Observed(description)) => self.observed(description).is_some(),
            Some(Change::Announced(row)) => self.wan_addresses.get(&row.raft_id) != Some(&row.address),
            Some(Change::Removed(removal)) => self.without(removal).is_some(),
            None => false,
        }
    }

    pub(crate) fn apply(&mut self, change: FederationChange) {
        let row = match change.change {
            Some(Change::Observed(description)) => self.observed(&description),
            Some(Change::Removed(removal)) => self.without(&removal),
            Some(Change::Announced(row)) => return drop(self.wan_addresses.insert(row.raft_id, row.address)),
            None => None,
        };
        match row {
            Some(row) if row.servers.is_empty() => drop(self.datacenters.remove(&row.name)),
            Some(row) => drop(self.datacenters.insert(row.name.clone(), row)),
            None => {}
        }
    }

    /// Forgets the addresses of the servers that are no longer members.
    pub(crate) fn retain_members(&mut self, is_member: impl Fn(u64) -> bool) {
        self.wan_addresses.retain(|id, _| is_member(*id));
    }

    /// Returns the datacenter's row after merging the list of servers in `description`, or `None` if the row would not change.
    pub(crate) fn observed(&self, description: &DatacenterDescription) -> Option<DatacenterRow> {
        self.admits(&description.name, &description.cluster_id).ok()?;
        let old = self.datacenters.get(&description.name);
        let old = old.filter(|old| old.cluster_id == description.cluster_id);
        let mut row = old.cloned().unwrap_or_else(|| DatacenterRow {
            name: description.name.clone(),
            cluster_id: description.cluster_id.clone(),
            ..DatacenterRow::default()
        });
        // A follower that lags, or a server that has missed its own removal, sends an outdated list of servers. Only a list
        // with a higher log index may therefore mark servers as having left.
        let is_newer = old.is_none() || description.index > row.index;
        if is_newer {
            row.index = description.index;
            for known in &mut row.servers {
                known.has_left |= !description
                    .servers
                    .iter()
                    .any(|server| server.raft_id == known.raft_id);
            }
        }
        for server in &description.servers {
            let is_sender = server.raft_id == description.sender;
            let is_present = present_servers(&row).any(|known| known.raft_id == server.raft_id);
            // After `force-leave -wan`, a failed server is still a member of its own cluster, and so still appears in that
            // cluster's descriptions. Do not add it back while the sender reports it as unreachable.
            let is_alive = !description.unreachable.contains(&server.raft_id);
            let may_enter = is_alive && (is_newer || is_sender && description.index == row.index);
            if is_sender && description.is_leaving {
                let own = row
                    .servers
                    .iter_mut()
                    .filter(|known| known.raft_id == server.raft_id);
                own.for_each(|known| known.has_left = true);
            } else if may_enter || is_present && (is_newer || is_sender) {
                put_server(&mut row, server);
            }
        }
        forget_oldest_left(&mut row);
        row.is_released &= row.servers.iter().all(|server| server.has_left);
        let is_changed = old.is_none_or(|old| old.servers != row.servers);
        (is_changed && !row.servers.is_empty()).then_some(row)
    }

    /// Returns the row that results from a removal, or `None` if the removal changes nothing.
    fn without(&self, removal: &WanRemoval) -> Option<DatacenterRow> {
        let old = self.datacenters.get(&removal.datacenter)?;
        let mut row = old.clone();
        let at = (row.servers.iter()).position(|server| server.name.eq_ignore_ascii_case(&removal.name))?;
        if removal.prune {
            row.servers.remove(at);
        } else {
            row.servers[at].has_left = true;
        }
        forget_oldest_left(&mut row);
        let has_present_server = present_servers(&row).next().is_some();
        row.is_released = !has_present_server;
        (row != *old).then_some(row)
    }
}

/// Returns the servers of a datacenter that have not left.
pub fn present_servers(row: &DatacenterRow) -> impl Iterator<Item = &WanServer> {
    row.servers.iter().filter(|server| !server.has_left)
}

pub(super) fn is_within_size_limit(server: &WanServer) -> bool {
    server.name.len() + server.node_id.len() + server.address.len() <= SERVER_MAX_BYTES
}

/// Adds or updates a server. It replaces any other of its name.
fn put_server(row: &mut DatacenterRow, server: &WanServer) {
    if server.address.parse::<HostPort>().is_err() || server.name.is_empty() || !is_within_size_limit(server)
    {
        return;
    }
    let server = WanServer {
        has_left: false,
        ..server.clone()
    };
    let is_same = |known: &WanServer| known.raft_id == server.raft_id;
    if present_servers(row).filter(|known| !is_same(known)).count() >= SERVERS_MAX {
        return;
    }
    (row.servers).retain(|known| is_same(known) || !known.name.eq_ignore_ascii_case(&server.name));
    match row.servers.iter().position(is_same) {
        Some(at) => row.servers[at] = server,
        None => row.servers.push(server),
    }
}

fn forget_oldest_left(row: &mut DatacenterRow) {
    let left = row.servers.iter().filter(|server| server.has_left).count();
    let mut excess = left.saturating_sub(LEFT_MAX);
    row.servers.retain(|server| {
        let is_forgotten = server.has_left && excess > 0;
        excess -= usize::from(is_forgotten);
        !is_forgotten
    });
}
