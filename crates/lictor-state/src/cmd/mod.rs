//! Applies commands to the state. Each submodule adds the methods for one group of commands to [`Apply`].

mod acl;
mod adopt;
mod catalog;
mod kv;
mod line;
mod lock;
mod query;
mod queue;
mod session;
mod ttl;
mod txn;

use std::collections::BTreeSet;

use bytes::Bytes;
use lictor_proto::{Command, LogIndex};

use crate::key::fold_name;
use crate::row::Author;
use crate::{ApplyError, Area, Dirty, Effect, Effects, Outcome, QueueAnswer, State, Table, TableRow, Write};

pub(crate) use txn::{txn_read, txn_reads_over};

/// The context for applying one command: the state, the index assigned to all of the command's writes, and
/// the output for its effects.
pub(crate) struct Apply<'a> {
    state: &'a mut State,
    index: u64,
    out: &'a mut Effects,
    /// The author to record on written keys, if the command has one.
    author: Option<Author>,
    /// The non-KV rows that changed. Each is reported to watchers once, at the end of the command.
    touched: BTreeSet<(Area, Bytes)>,
    /// Keys whose locks may have been released. At the end of the command, each lock is granted to its next
    /// waiter.
    freed: BTreeSet<Bytes>,
}

/// The lengths to which the effect lists are truncated when a command is rolled back.
struct Mark {
    events: usize,
    dirty: usize,
    writes: usize,
}

impl<'a> Apply<'a> {
    pub(crate) fn new(state: &'a mut State, at: LogIndex, out: &'a mut Effects) -> Self {
        let index = state.visible(at).0;
        Self {
            state,
            index,
            out,
            author: None,
            touched: BTreeSet::new(),
            freed: BTreeSet::new(),
        }
    }

    pub(crate) fn run(mut self, command: &Command) -> Outcome {
        self.author = command.author().map(Author::of);
        let done = match command {
            Command::KvSet(set) => Ok(self.kv_set(&set.key, &set.value, set.flags, set.cas)),
            Command::KvDelete(delete) => Ok(self.kv_delete(&delete.key, delete.cas)),
            Command::KvDeleteTree(delete) => {
                self.kv_delete_tree(&delete.prefix);
                Ok(true)
            }
            Command::KvLock(lock) => {
                self.kv_lock(&lock.key, &lock.value, lock.flags, &lock.session, lock.checked_at)
            }
            Command::KvLockEnter(enter) => {
                let outcome = self.kv_lock_enter(enter);
                self.flush();
                return outcome.unwrap_or_else(Outcome::Failed);
            }
            Command::KvUnlock(unlock) => {
                self.kv_unlock(&unlock.key, &unlock.value, unlock.flags, &unlock.session)
            }
            Command::Txn(txn) => return self.txn(txn),
            Command::SessionCreate(create) => match &create.session {
                Some(session) => self.session_create(session),
                None => Err(ApplyError::MissingSession),
            },
            Command::SessionDestroy(destroy) => Ok(self.session_destroy(&destroy.id)),
            Command::SessionTtlMinSet(set) => {
                self.state.session_ttl_min_ms = set.ms;
                Ok(true)
            }
            Command::ReapTombstones(reap) => {
                self.reap_tombstones(reap.index);
                Ok(true)
            }
            Command::LockDelayOver(over) => {
                self.lock_delay_over(over);
                Ok(true)
            }
            Command::Register(register) => self
                .all_or_nothing(|apply| apply.register(register))
                .map(|()| true),
            Command::Deregister(deregister) => {
                self.deregister(deregister);
                Ok(true)
            }
            Command::KvSetTtl(set) => Ok(self.kv_set_ttl(set)),
            Command::KvTtlOver(over) => {
                self.kv_ttl_over(over);
                Ok(true)
            }
            // The caller hashes the state. The command itself changes nothing.
            Command::CompareStates(_) => Ok(true),
            Command::PreparedQuerySet(set) => self.query_set(set),
            Command::PreparedQueryDelete(delete) => Ok(self.query_delete(&delete.id)),
            Command::AclSet(set) => self.acl_set(set),
            Command::AclDelete(delete) => Ok(self.acl_delete(delete)),
            Command::AclBootstrap(bootstrap) => self.acl_bootstrap(bootstrap),
            Command::Adopt(adopt) => self.all_or_nothing(|apply| apply.adopt(adopt)).map(|()| true),
            Command::QueueEnter(enter) => return self.queue(|apply| apply.queue_enter(enter)),
            Command::QueueRenew(renew) => return self.queue(|apply| apply.queue_renew(renew)),
            Command::QueueRelease(release) => return self.queue(|apply| apply.queue_release(release)),
            Command::QueueDrop(drop) => return self.queue(|apply| apply.queue_drop(drop)),
            Command::QueueForget(forget) => return self.queue(|apply| apply.queue_forget(forget.index)),
            // The command does not contain the snapshot. The caller loads it and calls `State::restored`
            // instead.
            Command::Restore(_) => Err(ApplyError::Other(
                "cannot apply a restore command without its snapshot".to_owned(),
            )),
        };
        self.flush();
        done.map_or_else(Outcome::Failed, Outcome::Bool)
    }

    /// Runs a queue command. Queue commands never fail; they report their result as a [`QueueOutcome`].
    fn queue(mut self, work: impl FnOnce(&mut Self) -> QueueAnswer) -> Outcome {
        let answer = work(&mut self);
        self.flush();
        Outcome::Queue(answer)
    }

    /// Runs `work`, and rolls back its changes if it fails.
    fn all_or_nothing(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<(), ApplyError>,
    ) -> Result<(), ApplyError> {
        let (before, mark) = (self.state.clone(), self.mark());
        work(self).inspect_err(|_| self.undo(before, &mark))
    }

    fn mark(&self) -> Mark {
        Mark {
            events: self.out.events.len(),
            dirty: self.out.dirty.len(),
            writes: self.out.writes.len(),
        }
    }

    fn undo(&mut self, before: State, mark: &Mark) {
        *self.state = before;
        self.out.events.truncate(mark.events);
        self.out.dirty.truncate(mark.dirty);
        self.out.writes.truncate(mark.writes);
        self.touched.clear();
        self.freed.clear();
    }

    /// Records a row to be written to the checkpoint.
    fn put(&mut self, row: TableRow) {
        self.out.writes.push(Write::Put(row));
    }

    /// Records the deletion of a row from the checkpoint.
    fn gone(&mut self, table: Table, key: impl Into<Bytes>) {
        self.out.writes.push(Write::Gone(table, key.into()));
    }

    /// Records the deletion of all rows under a prefix from the checkpoint.
    fn tree_gone(&mut self, table: Table, prefix: &Bytes) {
        self.out.writes.push(Write::TreeGone(table, prefix.clone()));
    }

    fn event(&mut self, effect: Effect) {
        self.out.events.push(effect);
    }

    fn touch(&mut self, area: Area, key: Bytes) {
        self.touched.insert((area, key));
    }

    fn touch_name(&mut self, area: Area, name: &str) {
        self.touch(area, fold_name(name));
    }

    /// Finishes the command: grants released locks to their waiters, updates the per-service and per-node
    /// indexes, and reports the changed non-KV rows.
    fn flush(&mut self) {
        for key in std::mem::take(&mut self.freed) {
            self.grant_next(&key);
        }
        for (area, key) in std::mem::take(&mut self.touched) {
            match area {
                Area::Service => self.raise_service(&key),
                Area::Node => self.raise_node(&key),
                _ => {}
            }
            self.out.dirty.push(Dirty::Row(area, key));
        }
    }
}
