//! The end of a simulation run. After the faults stop, the cluster must recover, converge and empty its lock
//! queues, and all client histories must be valid.

use bytes::Bytes;
use lictor_proto::CLUSTER_VERSION_MAX;
use lictor_state::State;

use super::{Event, SECOND, World};
use crate::client::check_total;
use crate::invariants::linearizability::{self, Action, Operation, Verdict};
use crate::invariants::{CheckResult, InvariantViolation, ensure, state_hash};
use crate::request::{Query, Row};
use crate::server::Micros;
use crate::server::request_handlers::{read_values, select};

/// Maximum time for the cluster to recover, expire all sessions and reap all ACL tokens that expire.
pub(super) const RECOVERY_TIMEOUT: Micros = 30 * SECOND;

impl World {
    pub(super) fn heal(&mut self) {
        self.trace(|| "healing all faults".to_owned());
        self.healed = true;
        self.network.heal();
        for id in self.server_ids() {
            let after = self.random.below(SECOND / 2);
            self.schedule(after, Event::Start(id));
            if let Some(server) = self.servers.get_mut(&id) {
                server.slow_until = 0;
                server.end_read_fault();
                let incarnation = server.incarnation;
                self.schedule(0, Event::Resume { id, incarnation });
            }
        }
        self.schedule(3 * SECOND, Event::CheckRecovery);
    }

    /// Ends the run if the cluster has recovered, and fails it if the recovery timeout has passed.
    pub(super) fn check_recovery(&mut self) -> CheckResult {
        let has_recovered = !self.is_testing_disks() && self.has_recovered() && !self.start_testing_disks();
        self.done = has_recovered && self.are_values_at_rest()?;
        let is_late = !self.is_testing_disks() && self.now >= self.heals_at + RECOVERY_TIMEOUT;
        ensure(has_recovered || !is_late, || {
            format!(
                "the cluster did not recover after the faults ended: {}",
                self.describe()
            )
        })?;
        self.schedule(SECOND / 5, Event::CheckRecovery);
        Ok(())
    }

    fn has_recovered(&self) -> bool {
        let mut last = None;
        for server in self.servers.values() {
            let (Some(status), Some(state)) = (server.status(), server.state()) else {
                return false;
            };
            let all = (status.term, status.last, status.leader);
            let applied = state.applied().0 == status.last && status.leader.is_some();
            let is_empty = state.sessions().next().is_none()
                && state.fair_lock_entries().next().is_none()
                && state.lock_waiters().next().is_none()
                && state.kv_ttls().next().is_none();
            if self.model.acl.check_settled(&state).is_err() {
                return false;
            }
            let membership = server.process.as_ref().map(|process| process.node().membership());
            let is_complete = membership.is_some_and(|membership| {
                self.all_servers_are_voters(&membership)
                    && membership.cluster_version() == CLUSTER_VERSION_MAX
            });
            if !applied || *last.get_or_insert(all) != all || !is_empty || !is_complete {
                return false;
            }
        }
        self.in_flight.iter().all(Option::is_none)
    }

    fn describe(&self) -> String {
        let servers = self.servers.values().map(|server| {
            let state = server.state().unwrap_or_default();
            let (id, status, applied) = (server.id, server.status(), state.applied().0);
            let sessions = state.sessions().count();
            let queued = state.fair_lock_entries().count() + state.lock_waiters().count();
            let membership = server.process.as_ref().map(|process| process.node().membership());
            let (members, version) = membership.map_or_else(Default::default, |membership| {
                (
                    format!("{:?}", membership.members()),
                    membership.cluster_version(),
                )
            });
            let acls = self.model.acl.check_settled(&state);
            format!(
                "\n  server {id}: applied {applied}, {sessions} sessions, {queued} waiters, cluster \
                 version {version}, {members}, {status:?}, ACLs: {acls:?}"
            )
        });
        servers.collect()
    }

    /// Runs the end-of-run checks. Returns the number of keys whose linearizability could not be decided.
    pub(super) fn final_checks(&mut self) -> Result<u64, InvariantViolation> {
        let (mut expected_hash, mut last_state) = (None, State::default());
        for server in self.servers.values() {
            let Some(process) = &server.process else { continue };
            let state = process.copy_state()?;
            let now = state_hash(&state)?;
            ensure(*expected_hash.get_or_insert(now) == now, || {
                format!(
                    "state hash of server {} differs from the other servers' at the end of the run",
                    server.id
                )
            })?;
            last_state = state;
        }
        self.check_counters(&last_state)?;
        check_total(&rows(&last_state, &prefix(b"bank/"))?)?;
        self.check_histories(&last_state)
    }

    fn check_counters(&self, state: &State) -> CheckResult {
        for row in rows(state, &prefix(b"count/"))? {
            let (_, count) = crate::client::parse_value(&row)?;
            let (min, max) = self.histories.counters.get(&row.key).copied().unwrap_or_default();
            ensure((min..=max).contains(&count), || {
                format!(
                    "counter {:?} is {count}, but {min} to {max} increments were applied",
                    row.key
                )
            })?;
        }
        Ok(())
    }

    /// Checks each key's history for linearizability, after appending a read of the key's final value.
    fn check_histories(&mut self, state: &State) -> Result<u64, InvariantViolation> {
        let mut undecided = 0;
        let mut all = rows(state, &prefix(b""))?;
        all.extend(rows(state, &Query::Policy(Bytes::from_static(b"policy")))?);
        for (key, history) in &mut self.histories.keys {
            let row = all.iter().find(|row| row.key == *key);
            let value = row
                .map(crate::client::parse_value)
                .transpose()?
                .map(|(value, _)| value);
            self.sequence += 1;
            history.push(Operation {
                invoked_at: self.sequence,
                completed_at: Some(self.sequence),
                action: Action::Read(value),
            });
            match linearizability::check(history, None) {
                Verdict::Linearizable => {}
                Verdict::Undecided => undecided += 1,
                Verdict::Violation => {
                    let lines = history.iter().filter(|_| self.verbose);
                    let lines: Vec<_> = lines.map(|operation| format!("\n  {operation:?}")).collect();
                    let text = format!(
                        "the history of key {key:?} is not linearizable:{}",
                        lines.concat()
                    );
                    return Err(InvariantViolation(text));
                }
            }
        }
        Ok(undecided)
    }
}

fn prefix(prefix: &'static [u8]) -> Query {
    Query::Prefix(Bytes::from_static(prefix))
}

fn rows(state: &State, query: &Query) -> Result<Vec<Row>, InvariantViolation> {
    read_values(&select(state, query)).map_err(|error| InvariantViolation(error.to_string()))
}
