//! The cache of resolved tokens, and of the compiled permissions that they share.
//!
//! Vault and Nomad create, use and delete tokens all day. An entry must therefore be small, and must not outlive its
//! token for long. A dropped entry is resolved again at its next use.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::secret_comparison::Secret;
use crate::token::{Permissions, ResolvedToken};

/// Maximum estimated memory of the tokens and their permissions. Above it, the less recently used half is dropped.
const CACHE_MAX_BYTES: usize = 128 << 20;
/// Estimated memory of a token's entry, including its row but not its description. On a server, the state shares the row.
const TOKEN_BYTES: usize = 768;
/// Minimum number of insertions between two scans for obsolete tokens.
const PURGE_MIN: usize = 64;

/// The digest of a set of rules.
pub(crate) type RulesDigest = [u8; 32];

/// The resolved tokens by secret, and their permissions by rules. Clients choose the secrets, so the maps must keep the
/// standard hasher, whose random key prevents deliberate collisions.
#[derive(Default)]
pub(crate) struct TokenCache {
    tokens: HashMap<Secret, Arc<ResolvedToken>>,
    permissions: HashMap<RulesDigest, Arc<Permissions>>,
    /// An upper bound of the estimated memory. [`Self::drop_unused_permissions`] makes it exact.
    size_bytes: usize,
    /// The number of insertions until the next scan for obsolete tokens.
    insertions_left: usize,
    /// The number of calls of [`Self::sweep`], which serves as a clock.
    sweeps: u32,
}

impl TokenCache {
    /// Returns a token, and records its use.
    #[inline]
    pub(crate) fn get(&self, secret: &Secret) -> Option<&Arc<ResolvedToken>> {
        let resolved = self.tokens.get(secret)?;
        // Write only if the value changes. If every request wrote it, the cores would contend for the CPU cache line.
        if resolved.used_after_sweep.load(Ordering::Relaxed) != self.sweeps {
            resolved.used_after_sweep.store(self.sweeps, Ordering::Relaxed);
        }
        Some(resolved)
    }

    pub(crate) fn permissions(&self, rules: &RulesDigest) -> Option<Arc<Permissions>> {
        self.permissions.get(rules).cloned()
    }

    /// Adds the token that `resolve` builds from the shared permissions for `rules`. From time to time, drops the tokens
    /// that `is_obsolete` selects, so that they never outnumber the others by much.
    pub(crate) fn insert(
        &mut self,
        secret: Secret,
        (rules, permissions): (RulesDigest, Arc<Permissions>),
        resolve: impl FnOnce(Arc<Permissions>) -> ResolvedToken,
        is_obsolete: impl Fn(&ResolvedToken) -> bool,
    ) -> Arc<ResolvedToken> {
        if self.insertions_left == 0 {
            self.tokens.retain(|_, resolved| !is_obsolete(resolved));
            self.drop_unused_permissions();
            self.insertions_left = self.tokens.len().max(PURGE_MIN);
        }
        self.insertions_left -= 1;
        while self.size_bytes > CACHE_MAX_BYTES && !self.tokens.is_empty() {
            self.keep_recent(self.tokens.len() / 2);
        }
        // Another request may have compiled the same rules meanwhile.
        let shared = self.permissions.entry(rules).or_insert_with(|| {
            self.size_bytes += permissions.size_bytes;
            permissions
        });
        let resolved = Arc::new(resolve(Arc::clone(shared)));
        resolved.used_after_sweep.store(self.sweeps, Ordering::Relaxed);
        self.size_bytes += token_bytes(&resolved);
        if let Some(replaced) = self.tokens.insert(secret, Arc::clone(&resolved)) {
            self.size_bytes -= token_bytes(&replaced);
        }
        resolved
    }

    pub(crate) fn remove(&mut self, secret: &Secret) {
        self.tokens.remove(secret);
    }

    /// Drops the tokens that were not used during the last `unused_max` sweeps, but keeps at least `kept_min`.
    pub(crate) fn sweep(&mut self, unused_max: u32, kept_min: usize) {
        self.sweeps += 1;
        let is_used = |resolved: &&Arc<ResolvedToken>| self.sweeps - last_use(resolved) <= unused_max;
        self.keep_recent(self.tokens.values().filter(is_used).count().max(kept_min));
        self.insertions_left = self.insertions_left.min(self.tokens.len().max(PURGE_MIN));
    }

    /// Keeps the `count` most recently used tokens.
    fn keep_recent(&mut self, count: usize) {
        if count < self.tokens.len() {
            let mut tokens: Vec<_> = std::mem::take(&mut self.tokens).into_iter().collect();
            tokens.select_nth_unstable_by_key(count, |(_, resolved)| Reverse(last_use(resolved)));
            self.tokens = tokens.into_iter().take(count).collect();
        }
        self.drop_unused_permissions();
    }

    fn drop_unused_permissions(&mut self) {
        self.permissions
            .retain(|_, permissions| Arc::strong_count(permissions) > 1);
        self.permissions.shrink_to(2 * self.permissions.len());
        self.tokens.shrink_to(2 * self.tokens.len());
        let tokens = self.tokens.values().map(|resolved| token_bytes(resolved));
        self.size_bytes = tokens
            .chain(self.permissions.values().map(|it| it.size_bytes))
            .sum();
    }
}

fn last_use(resolved: &ResolvedToken) -> u32 {
    resolved.used_after_sweep.load(Ordering::Relaxed)
}

fn token_bytes(resolved: &ResolvedToken) -> usize {
    TOKEN_BYTES + resolved.token().map_or(0, |token| token.description.len())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use lictor_acl::{DefaultPolicy, Policy};

    use super::*;

    fn secret(number: u32) -> Secret {
        number.to_string().into()
    }

    fn insert(
        cache: &mut TokenCache,
        number: u32,
        rules: &str,
        are_others_obsolete: bool,
    ) -> Arc<ResolvedToken> {
        let permissions = Permissions::new(&[Policy::parse(rules).unwrap()], DefaultPolicy::Deny);
        let resolve = |permissions| ResolvedToken::with_ttl(None, permissions, Duration::ZERO);
        let digest = lictor_proto::Sha256::digest(rules);
        cache.insert(secret(number), (digest, permissions), resolve, |_| {
            are_others_obsolete
        })
    }

    #[test]
    fn tokens_with_the_same_rules_share_an_authorizer() {
        let mut cache = TokenCache::default();

        let [first, second, other] = [(1, "read"), (2, "read"), (3, "write")]
            .map(|(number, access)| insert(&mut cache, number, &format!("operator = {access:?}"), false));

        assert!(std::ptr::eq(first.authorizer(), second.authorizer()));
        assert!(!std::ptr::eq(first.authorizer(), other.authorizer()));
    }

    #[test]
    fn obsolete_and_unused_tokens_are_dropped_with_their_permissions() {
        let mut cache = TokenCache::default();
        for number in 0..1000 {
            insert(
                &mut cache,
                number,
                &format!("key \"{number}\" {{ policy = \"read\" }}"),
                true,
            );
        }
        assert!(cache.tokens.len() <= PURGE_MIN && cache.permissions.len() <= PURGE_MIN);

        for kept_min in [10, 10, 0] {
            assert!(cache.get(&secret(999)).is_some());
            cache.sweep(1, kept_min);
            assert!(cache.tokens.len() >= kept_min);
        }
        assert_eq!((cache.tokens.len(), cache.permissions.len()), (1, 1));
        cache.sweep(1, 0);
        assert_eq!((cache.tokens.capacity(), cache.size_bytes), (0, 0));
    }

    #[test]
    fn cache_is_bounded_in_bytes() {
        let (mut cache, name) = (TokenCache::default(), "k".repeat(400_000));

        for number in 0..150 {
            insert(
                &mut cache,
                number,
                &format!("key \"{name}{number}\" {{ policy = \"read\" }}"),
                false,
            );
            assert!(cache.permissions.len() <= CACHE_MAX_BYTES / (3 * name.len()) + 1);
        }
        assert!(cache.tokens.len() > 10);
    }
}
