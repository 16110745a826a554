//! One module per family of commands; all of them work on an [`Apply`].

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

/// One command at work: the state, the index that all its writes carry, and where its effects go.
pub(crate) struct Apply<'a> {
    state: &'a mut State,
    index: u64,
    out: &'a mut Effects,
    /// Who writes, where that is noted.
    author: Option<Author>,
    /// Rows beside KV that changed; each is reported once, at the end.
    touched: BTreeSet<(Area, Bytes)>,
    /// Keys whose locks may have become free while somebody waits for one; the next gets it at the end.
    freed: BTreeSet<Bytes>,
}

/// The lengths that effects are cut back to when a command is undone.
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
            // Whoever applies it looks at the state; nothing in it changes.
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
            // The archive is not here: whoever has it calls `State::restored` instead.
            Command::Restore(_) => Err(ApplyError::Other(
                "cannot apply a restore command without its snapshot".to_owned(),
            )),
        };
        self.flush();
        done.map_or_else(Outcome::Failed, Outcome::Bool)
    }

    /// A command on fair queues, which never fails but answers in terms of its own.
    fn queue(mut self, work: impl FnOnce(&mut Self) -> QueueAnswer) -> Outcome {
        let answer = work(&mut self);
        self.flush();
        Outcome::Queue(answer)
    }

    /// Undoes what `work` did if it fails.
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

    /// Has a row stored.
    fn put(&mut self, row: TableRow) {
        self.out.writes.push(Write::Put(row));
    }

    /// Has the row under a key removed.
    fn gone(&mut self, table: Table, key: impl Into<Bytes>) {
        self.out.writes.push(Write::Gone(table, key.into()));
    }

    /// Has all rows below a prefix removed.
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

    /// Ends a command: gives the locks that it freed to those who wait for them, reports the rows beside KV that changed,
    /// and raises the indexes of services and nodes.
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
