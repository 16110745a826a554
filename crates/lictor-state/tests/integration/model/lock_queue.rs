//! The reference model of KV lock queues.

use lictor_proto::SessionId;
use lictor_proto::v1;

use super::{Author, Model, ModelOutcome, author};

impl Model {
    pub(super) fn enqueue(&mut self, command: &v1::KvLockEnqueue) -> ModelOutcome {
        let lock = command.lock.as_ref()?;
        let queue = self.lock_queues.get(&lock.key[..]);
        if queue.is_some_and(|queue| queue.iter().any(|waiter| waiter.request_id == command.request_id)) {
            return Some(true);
        }
        self.sessions.get(&SessionId::parse(&lock.session)?.0)?;
        if self.lock(lock)? {
            return Some(true);
        }
        let mut waiters = self.lock_queues.get(&lock.key[..]).into_iter().flatten();
        let earlier = waiters.find(|waiter| waiter.session == lock.session);
        let waiter = v1::LockWaiterRow {
            position: earlier.map_or(self.index, |waiter| waiter.position),
            key: lock.key.clone(),
            index: self.index,
            session: lock.session.clone(),
            value: lock.value.clone(),
            flags: lock.flags,
            request_id: command.request_id.clone(),
            author: lock.author.clone(),
        };
        self.lock_queues
            .entry(lock.key.to_vec())
            .or_default()
            .push(waiter);
        Some(true)
    }

    pub(super) fn remove_waiters(&mut self, should_remove: impl Fn(&v1::LockWaiterRow) -> bool) {
        for queue in self.lock_queues.values_mut() {
            queue.retain(|waiter| !should_remove(waiter));
        }
        self.lock_queues.retain(|_, queue| !queue.is_empty());
    }

    /// Grants each available lock to the first waiting session, and completes all requests of that session
    /// for the key.
    pub(super) fn grant(&mut self) {
        let released_at_ms = self.author.map_or(0, |author| author.at_ms);
        for (key, queue) in self.lock_queues.clone() {
            let is_held = self.kv.get(&key).is_some_and(|row| !row.session.is_empty());
            if is_held || self.delays.contains_key(&key) {
                continue;
            }
            let Some(first) = queue.iter().min_by_key(|waiter| waiter.position) else {
                continue;
            };
            let holder = first.session.clone();
            for waiter in queue.iter().filter(|waiter| waiter.session == holder) {
                self.author = waiter.author.as_ref().map(|of| Author {
                    at_ms: released_at_ms,
                    ..author(of)
                });
                self.acquire(&v1::KvLock {
                    key: waiter.key.clone(),
                    value: waiter.value.clone(),
                    flags: waiter.flags,
                    session: waiter.session.clone(),
                    ..v1::KvLock::default()
                });
            }
            self.remove_waiters(|waiter| waiter.key[..] == key[..] && waiter.session == holder);
        }
    }
}
