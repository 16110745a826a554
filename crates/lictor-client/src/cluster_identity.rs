//! Checks that all addresses of a client lead to the same cluster. After a failover to another cluster, the client
//! could acquire a lock that another client still holds in the first one.

use parking_lot::Mutex;

/// The ID and the voters of a cluster, as one agent reports them.
#[derive(Debug)]
pub(crate) struct ClusterIdentity {
    /// The cluster ID. `None` for Consul, whose clusters are compared by their voters instead.
    pub(crate) id: Option<String>,
    pub(crate) voters: Vec<String>,
}

/// The cluster of the first agent that has responded.
///
/// Once a request has been sent, the client never accepts another cluster. It could not tell a rebuilt cluster from one
/// wiped server that has bootstrapped alone while the real cluster is only slow.
#[derive(Debug, Default)]
pub(crate) struct KnownCluster(Mutex<Option<ClusterIdentity>>);

impl KnownCluster {
    /// Returns whether an agent belongs to the cluster. If so, remembers its voters, which change over time.
    pub(crate) fn admits(&self, mut reported: ClusterIdentity) -> bool {
        let mut known = self.0.lock();
        if let Some(known) = &*known {
            let is_same = match (&known.id, &reported.id) {
                (Some(id), Some(other)) => id == other,
                _ => known.voters.iter().any(|voter| reported.voters.contains(voter)),
            };
            if !is_same {
                return false;
            }
            reported.id = reported.id.or_else(|| known.id.clone());
        }
        *known = Some(reported);
        true
    }

    pub(crate) fn has_one_voter(&self) -> bool {
        self.0
            .lock()
            .as_ref()
            .is_some_and(|known| known.voters.len() == 1)
    }

    pub(crate) fn forget(&self) {
        *self.0.lock() = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn admitted(reports: &[(Option<&str>, [&str; 2])]) -> Vec<bool> {
        let known = KnownCluster::default();
        let admits = |(id, voters): &(Option<&str>, [&str; 2])| {
            known.admits(ClusterIdentity {
                id: id.map(str::to_owned),
                voters: voters.map(str::to_owned).into(),
            })
        };
        reports.iter().map(admits).collect()
    }

    #[test]
    fn id_decides_whatever_the_voters_are() {
        let reports = [
            (Some("x"), ["a", "b"]),
            (None, ["a", "b"]),
            (Some("y"), ["a", "b"]),
            (Some("x"), ["c", "d"]),
        ];

        assert_eq!(admitted(&reports), [true, true, false, true]);
    }

    #[test]
    fn cluster_without_an_id_is_followed_through_changes_of_its_voters() {
        let reports = [["a", "b"], ["c", "d"], ["b", "c"], ["c", "d"]].map(|voters| (None, voters));

        assert_eq!(admitted(&reports), [true, false, true, true]);
    }
}
