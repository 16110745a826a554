//! The end of a run. After the faults stop, the cluster must recover, converge and drain its queues, and all
//! client histories must be valid.

use bytes::Bytes;
use lictor_proto::LEVEL_MAX;

use super::{Event, SECOND, World};
use crate::check::linear::{self, Action, Operation, Verdict};
use crate::check::{Breach, Checked, digest_of, ensure};
use crate::client::check_total;
use crate::request::{Query, Row};
use crate::server::serve::rows;
use crate::server::{Micros, Server};

/// Maximum time for the cluster to recover and expire all sessions.
const HEALING: Micros = 30 * SECOND;

impl World {
    pub(super) fn heal(&mut self) {
        self.say(|| "healing all faults".to_owned());
        self.healed = true;
        self.network.heal();
        for id in self.servers.keys().copied().collect::<Vec<_>>() {
            let after = self.random.below(SECOND / 2);
            self.schedule(after, Event::Start(id));
            if let Some(server) = self.servers.get_mut(&id) {
                server.slow_until = 0;
                let life = server.life;
                self.schedule(0, Event::Resume { id, life });
            }
        }
        self.schedule(3 * SECOND, Event::Look);
    }

    /// Ends the run if the cluster has recovered, and fails it if the recovery timeout has passed.
    pub(super) fn look(&mut self) -> Checked {
        self.done = self.is_well();
        ensure(self.done || self.now < self.heals_at + HEALING, || {
            format!(
                "the cluster did not recover after the faults ended: {}",
                self.describe()
            )
        })?;
        self.schedule(SECOND / 5, Event::Look);
        Ok(())
    }

    fn is_well(&self) -> bool {
        let mut last = None;
        for server in self.servers.values() {
            let (Some(status), Some(state)) = (server.status(), server.state()) else {
                return false;
            };
            let all = (status.term, status.last, status.leader);
            let applied = state.applied().0 == status.last && status.leader.is_some();
            let is_empty = state.sessions().next().is_none()
                && state.queue_entries().next().is_none()
                && state.lock_waits().next().is_none()
                && state.kv_ttls().next().is_none();
            let roster = server.process.as_ref().map(|process| process.node().roster());
            let is_whole = roster.is_some_and(|roster| self.is_whole(&roster) && roster.level() == LEVEL_MAX);
            if !applied || *last.get_or_insert(all) != all || !is_empty || !is_whole {
                return false;
            }
        }
        self.calls.iter().all(Option::is_none)
    }

    fn describe(&self) -> String {
        let servers = self.servers.values().map(|server| {
            let state = server.state().unwrap_or_default();
            let (id, status, applied) = (server.id, server.status(), state.applied().0);
            let sessions = state.sessions().count();
            let queued = state.queue_entries().count() + state.lock_waits().count();
            let roster = server.process.as_ref().map(|process| process.node().roster());
            let (members, level) = roster.map_or_else(Default::default, |roster| {
                (format!("{:?}", roster.members()), roster.level())
            });
            format!(
                "\n  server {id}: applied {applied}, {sessions} sessions, {queued} waiters, cluster \
                 version {level}, {members}, {status:?}"
            )
        });
        servers.collect()
    }

    /// Runs the end-of-run checks. Returns the number of keys whose linearizability could not be decided.
    pub(super) fn final_checks(&mut self) -> Result<u64, Breach> {
        let mut digest = None;
        for server in self.servers.values() {
            let Some(state) = server.state() else { continue };
            let now = digest_of(&state)?;
            ensure(*digest.get_or_insert(now) == now, || {
                format!(
                    "state hash of server {} differs from the other servers' at the end of the run",
                    server.id
                )
            })?;
        }
        self.check_counters()?;
        self.check_accounts()?;
        self.check_histories()
    }

    fn rows(&self, prefix: &[u8]) -> Vec<Row> {
        let state = self.servers.values().find_map(Server::state).unwrap_or_default();
        rows(&state, &Query::Below(Bytes::copy_from_slice(prefix)))
    }

    fn check_counters(&self) -> Checked {
        for row in self.rows(b"count/") {
            let (_, count) = crate::client::parse(&row)?;
            let (least, most) = self.histories.counters.get(&row.key).copied().unwrap_or_default();
            ensure((least..=most).contains(&count), || {
                format!(
                    "counter {:?} is {count}, but {least} to {most} increments were applied",
                    row.key
                )
            })?;
        }
        Ok(())
    }

    fn check_accounts(&self) -> Checked {
        check_total(&self.rows(b"bank/"))
    }

    /// Checks each key's history for linearizability, after appending a read of the key's final value.
    fn check_histories(&mut self) -> Result<u64, Breach> {
        let mut undecided = 0;
        let mut all = self.rows(b"");
        let state = self.servers.values().find_map(Server::state).unwrap_or_default();
        all.extend(rows(&state, &Query::Policy(Bytes::from_static(b"policy"))));
        for (key, history) in &mut self.histories.keys {
            let row = all.iter().find(|row| row.key == *key);
            let value = row.map(crate::client::parse).transpose()?.map(|(value, _)| value);
            self.moment += 1;
            history.push(Operation {
                called: self.moment,
                answered: Some(self.moment),
                action: Action::Read(value),
            });
            match linear::check(history, None) {
                Verdict::Linearizable => {}
                Verdict::Undecided => undecided += 1,
                Verdict::Violation => {
                    let shown = history.iter().filter(|_| self.verbose);
                    let shown: Vec<_> = shown.map(|operation| format!("\n  {operation:?}")).collect();
                    let text = format!(
                        "the history of key {key:?} is not linearizable:{}",
                        shown.concat()
                    );
                    return Err(Breach(text));
                }
            }
        }
        Ok(undecided)
    }
}
