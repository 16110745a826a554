//! Shares a limit among callers, so that one of them cannot exhaust it.
//!
//! A caller is a token. It may use at most 90% of the capacity that the other callers leave. A few busy tokens can
//! thus use nearly all of a limit, but a single one always leaves some for the next.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::num::NonZeroU64;
use std::sync::Arc;

use bytes::Bytes;
use lictor_node::QueueStats;
use parking_lot::Mutex;

/// The highest ratio of one caller's use to the unused capacity.
const USED_TO_FREE_MAX: usize = 9;

/// Identifies a token by a hash of its accessor ID or, for forwarded requests, of its secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct CallerId(NonZeroU64);

impl CallerId {
    pub(crate) fn of(name: &[u8]) -> Self {
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(name);
        Self(NonZeroU64::MIN | hash)
    }
}

/// The use of one limited resource, in total and by caller. Use without a caller, as when ACLs are disabled, is
/// bounded only by the limit itself. Clones share their counts.
#[derive(Debug, Clone, Default)]
pub(crate) struct Quota(Arc<Mutex<Usage>>);

#[derive(Debug, Default)]
struct Usage {
    total: usize,
    /// The number of charges that were refused.
    refused: u64,
    /// Has no entries with a value of 0.
    by_caller: HashMap<CallerId, usize>,
}

/// An amount of a resource, which counts as used until this value is dropped.
#[derive(Debug)]
pub(crate) struct Charge {
    usage: Arc<Mutex<Usage>>,
    caller: Option<CallerId>,
    amount: usize,
}

impl Usage {
    fn admits(&self, caller: Option<CallerId>, limit: usize) -> bool {
        let used = caller.and_then(|caller| self.by_caller.get(&caller).copied());
        // Count the requested unit as taken, so that a caller that has some never takes the last one.
        let free = limit.saturating_sub(self.total + 1);
        self.total < limit && used.is_none_or(|used| used < free.saturating_mul(USED_TO_FREE_MAX))
    }
}

impl Quota {
    pub(crate) fn total(&self) -> usize {
        self.0.lock().total
    }

    /// Returns whether `caller` may use more of a resource with this `limit`.
    pub(crate) fn admits(&self, caller: Option<CallerId>, limit: usize) -> bool {
        self.0.lock().admits(caller, limit)
    }

    /// Counts `amount` as used by `caller`, regardless of any limit.
    pub(crate) fn charge(&self, caller: Option<CallerId>, amount: usize) -> Charge {
        self.add(&mut self.0.lock(), caller, amount)
    }

    /// Counts `amount` as used by `caller`, or returns `None` if the caller may not use more.
    pub(crate) fn try_charge(&self, caller: Option<CallerId>, amount: usize, limit: usize) -> Option<Charge> {
        let mut usage = self.0.lock();
        if !usage.admits(caller, limit) {
            usage.refused += 1;
            return None;
        }
        Some(self.add(&mut usage, caller, amount))
    }

    /// Returns the use of the resource, and the number of times that [`Self::try_charge`] has failed.
    pub(crate) fn stats(&self, name: &'static str, limit: usize) -> QueueStats {
        let usage = self.0.lock();
        QueueStats {
            name,
            depth: usage.total,
            limit: Some(limit),
            rejected: Some(usage.refused),
        }
    }

    /// Counts the length of `bytes` as used by `caller`, until the last clone of the result is dropped.
    pub(crate) fn track(&self, caller: Option<CallerId>, bytes: Bytes) -> Bytes {
        struct Tracked {
            bytes: Bytes,
            _charge: Charge,
        }

        impl AsRef<[u8]> for Tracked {
            fn as_ref(&self) -> &[u8] {
                &self.bytes
            }
        }

        Bytes::from_owner(Tracked {
            _charge: self.charge(caller, bytes.len()),
            bytes,
        })
    }

    fn add(&self, usage: &mut Usage, caller: Option<CallerId>, amount: usize) -> Charge {
        let caller = caller.filter(|_| amount > 0);
        usage.total += amount;
        if let Some(caller) = caller {
            *usage.by_caller.entry(caller).or_default() += amount;
        }
        Charge {
            usage: Arc::clone(&self.0),
            caller,
            amount,
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        let mut usage = self.usage.lock();
        usage.total -= self.amount;
        if let Some(caller) = self.caller
            && let Some(used) = usage.by_caller.get_mut(&caller)
        {
            *used -= self.amount;
            if *used == 0 {
                usage.by_caller.remove(&caller);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_caller_leaves_a_tenth_of_the_remaining_capacity() {
        let quota = Quota::default();
        let fill = |caller| std::iter::from_fn(|| quota.try_charge(caller, 1, 1000)).collect::<Vec<_>>();

        let held = [b"a", b"b", b"c"].map(|name| fill(Some(CallerId::of(name))));

        assert_eq!(held.each_ref().map(Vec::len), [900, 90, 9]);
        drop(held);
        assert!(quota.0.lock().by_caller.is_empty());
        assert_eq!(fill(None).len(), 1000);
    }
}
