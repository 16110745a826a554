//! ACL filtering of sorted key lists.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use lictor_acl::{Access as Level, Last, Resource as Kind};

use super::{Asker, Grants, Reader};

/// Checks read permission for keys that are visited in ascending order.
pub(crate) struct KeysInOrder {
    asker: Option<Arc<Asker>>,
    /// `None` if the token could not be resolved, in which case every key is filtered.
    grants: Option<Arc<Grants>>,
    last: Last,
}

impl KeysInOrder {
    /// Returns `true` if the token may read the next key. Otherwise marks the response as filtered.
    pub(crate) fn sees(&mut self, key: &[u8]) -> bool {
        let Some(asker) = &self.asker else { return true };
        let sees = self.grants.as_ref().is_some_and(|grants| {
            grants
                .authorizer
                .allows_next(Kind::Key, Level::Read, key, &mut self.last)
        });
        if !sees {
            asker.hid.store(true, Ordering::Relaxed);
        }
        sees
    }
}

impl Reader {
    /// Returns a filter for keys in ascending order, which is cheaper than checking each key independently.
    pub(crate) fn keys_in_order(&self) -> KeysInOrder {
        KeysInOrder {
            asker: self.0.clone(),
            grants: self.0.as_ref().and_then(|asker| asker.grants().ok()),
            last: Last::default(),
        }
    }
}
