//! Compares the global ACL objects of two datacenters by their contents: policies, roles, and tokens that are not local.
//!
//! Indexes are ignored, because each cluster has its own, and a restore reuses them. The objects are divided into 256 buckets by
//! the last byte of their IDs. A bucket's digest is the XOR of its objects' hashes, so a change updates it in constant time.

use std::sync::Arc;

use bytes::Bytes;
use lictor_proto::Sha256;
use lictor_proto::builtin_acl::{ANONYMOUS_ACCESSOR_ID, MANAGEMENT_POLICY_ID, READ_ONLY_POLICY_ID};
use lictor_proto::v1::{AclChanges, AclPolicyRow, AclRoleRow, AclTokenRow};
use prost::Message as _;

use crate::State;
use crate::btree::Tree;
use crate::row::KeyedRow;

const BUCKETS: usize = 256;
const DIGEST_BYTES: usize = size_of::<u128>();

/// The global ACL objects that one end of a replication stream has sent or received. It shares their memory with the state.
#[derive(Debug, Clone)]
pub struct AclReplica {
    tables: Tables,
    digests: Box<[u128; BUCKETS]>,
}

/// The changes that turn one set of global ACL objects into another.
#[derive(Debug, Default)]
pub struct AclDiff(Vec<Change>);

/// The numbers of existing objects that an [`AclDiff`] deletes or overwrites, without the built-in ones.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct AclLosses {
    /// The number of global tokens.
    pub tokens: usize,
    /// The number of policies.
    pub policies: usize,
    /// The number of roles.
    pub roles: usize,
}

/// The ACL tables, cloned from a state. The token table therefore also has local tokens, which every method skips.
#[derive(Debug, Clone, Default)]
struct Tables {
    tokens: Tree<KeyedRow<AclTokenRow>>,
    policies: Tree<KeyedRow<AclPolicyRow>>,
    roles: Tree<KeyedRow<AclRoleRow>>,
}

#[derive(Debug)]
enum Object {
    Token(Arc<AclTokenRow>),
    Policy(Arc<AclPolicyRow>),
    Role(Arc<AclRoleRow>),
}

/// One object before and after a change. `old` is `None` for a creation, and `new` for a deletion.
#[derive(Debug)]
struct Change {
    old: Option<Object>,
    new: Option<Object>,
}

impl Default for AclReplica {
    fn default() -> Self {
        Self {
            tables: Tables::default(),
            digests: Box::new([0; BUCKETS]),
        }
    }
}

impl AclReplica {
    /// Makes this replica equal to `state`, and returns the changes. The cost depends on the writes since the last call.
    pub fn advance(&mut self, state: &State) -> AclDiff {
        let tables = Tables::of(state);
        let changes = self.tables.changes_to(&tables);
        self.tables = tables;
        for change in &changes {
            change
                .old
                .iter()
                .chain(&change.new)
                .for_each(|object| self.toggle(object));
        }
        AclDiff(changes)
    }

    /// Returns the digest of all objects.
    pub fn digest(&self) -> Bytes {
        let total = self.digests.iter().fold(0, |total, digest| total ^ digest);
        Bytes::copy_from_slice(&total.to_be_bytes())
    }

    /// Returns the digests of all buckets, concatenated.
    pub fn bucket_digests(&self) -> Bytes {
        self.digests
            .iter()
            .flat_map(|digest| digest.to_be_bytes())
            .collect()
    }

    /// Returns the numbers of the buckets that differ from another replica's [`Self::bucket_digests`], and the objects in them.
    pub fn differing_buckets(&self, theirs: &[u8]) -> (Bytes, AclDiff) {
        let differs = |bucket: u8| {
            let at = usize::from(bucket);
            theirs.chunks(DIGEST_BYTES).nth(at) != Some(&self.digests[at].to_be_bytes())
        };
        let mut objects = Tables::default().changes_to(&self.tables);
        objects.retain(|change| change.new.as_ref().is_some_and(|object| differs(object.bucket())));
        (
            (0..=u8::MAX).filter(|bucket| differs(*bucket)).collect(),
            AclDiff(objects),
        )
    }

    /// Removes all objects of the buckets with these numbers.
    pub fn clear_buckets(&mut self, buckets: &[u8]) {
        if buckets.is_empty() {
            return;
        }
        let all = Tables::default().changes_to(&self.tables);
        for object in all.into_iter().filter_map(|change| change.new) {
            if buckets.contains(&object.bucket()) {
                self.remove(&object);
            }
        }
    }

    /// Applies changes from another datacenter.
    pub fn apply(&mut self, changes: AclChanges) {
        let deleted = |id: &Bytes, get: fn(&Tables, &[u8]) -> Option<Object>| get(&self.tables, id);
        let deleted: Vec<_> = (changes.deleted_tokens.iter().map(|id| deleted(id, Tables::token)))
            .chain(
                changes
                    .deleted_policies
                    .iter()
                    .map(|id| deleted(id, Tables::policy)),
            )
            .chain(changes.deleted_roles.iter().map(|id| deleted(id, Tables::role)))
            .flatten()
            .collect();
        for object in &deleted {
            self.remove(object);
        }
        let objects = (changes.tokens.into_iter().map(|row| Object::Token(row.into())))
            .chain(changes.policies.into_iter().map(|row| Object::Policy(row.into())))
            .chain(changes.roles.into_iter().map(|row| Object::Role(row.into())));
        for object in objects.filter_map(Object::if_global) {
            let replaced = self.tables.insert(&object);
            replaced
                .iter()
                .chain([&object])
                .for_each(|object| self.toggle(object));
        }
    }

    /// Returns the changes that make `state` equal to this replica.
    ///
    /// They leave out each global token that has the accessor ID or the secret of a local one. The second result has the accessor
    /// IDs of the first such pair, with the global token first.
    pub fn changes_for(&mut self, state: &State) -> (AclDiff, Option<(Bytes, Bytes)>) {
        let mut tables = Tables::of(state);
        let mut changes = tables.changes_to(&self.tables);
        // Rebuild this replica from the state's trees plus the changes. It then shares all unchanged tree nodes with the state,
        // and the next comparison skips them.
        for change in &changes {
            match (&change.old, &change.new) {
                (_, Some(new)) => drop(tables.insert(new)),
                (old, None) => old.iter().for_each(|old| drop(tables.remove(old))),
            }
        }
        self.tables = tables;
        let mut conflict = None;
        changes.retain_mut(|change| {
            let pair = match &change.new {
                Some(Object::Token(token)) => (state.acl.tokens_like(token).find(|other| other.local))
                    .map(|local| (token.accessor.clone(), local.accessor.clone())),
                _ => None,
            };
            if let Some(pair) = pair {
                conflict.get_or_insert(pair);
                change.new = None;
            }
            change.old.is_some() || change.new.is_some()
        });
        (AclDiff(changes), conflict)
    }

    fn remove(&mut self, object: &Object) {
        if let Some(removed) = self.tables.remove(object) {
            self.toggle(&removed);
        }
    }

    /// Adds an object to the digest of its bucket, or removes it from there.
    fn toggle(&mut self, object: &Object) {
        let hash = Sha256::digest(object.contents().encode_to_vec());
        self.digests[usize::from(object.bucket())] ^= u128::from_be_bytes(std::array::from_fn(|at| hash[at]));
    }
}

impl AclDiff {
    /// Returns whether there are no changes.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Counts the objects that the changes delete or overwrite.
    pub fn losses(&self) -> AclLosses {
        let mut losses = AclLosses::default();
        for old in self.0.iter().filter_map(|change| change.old.as_ref()) {
            let id = &old.id()[..];
            match old {
                Object::Token(_) => losses.tokens += usize::from(id != ANONYMOUS_ACCESSOR_ID),
                Object::Policy(_) => {
                    losses.policies += usize::from(id != MANAGEMENT_POLICY_ID && id != READ_ONLY_POLICY_ID);
                }
                Object::Role(_) => losses.roles += 1,
            }
        }
        losses
    }

    /// Splits the changes into at least one batch. A batch ends once it has reached `len_bytes`. The flag is `true` for the
    /// last batch.
    pub fn into_batches(self, len_bytes: usize) -> impl Iterator<Item = (AclChanges, bool)> {
        let (mut changes, mut is_done) = (self.0.into_iter(), false);
        std::iter::from_fn(move || {
            if is_done {
                return None;
            }
            let (mut batch, mut filled) = (AclChanges::default(), 0);
            while filled < len_bytes
                && let Some(change) = changes.next()
            {
                filled += match (change.old, change.new) {
                    (_, Some(new)) => new.add_to(&mut batch),
                    (old, None) => old.map_or(0, |old| old.add_deletion_to(&mut batch)),
                };
            }
            is_done = changes.len() == 0;
            Some((batch, is_done))
        })
    }
}

impl Tables {
    fn of(state: &State) -> Self {
        Self {
            tokens: state.acl.tokens.rows().clone(),
            policies: state.acl.policies.rows().clone(),
            roles: state.acl.roles.rows().clone(),
        }
    }

    fn token(&self, id: &[u8]) -> Option<Object> {
        to_object(self.tokens.get(id), Object::Token)
    }

    fn policy(&self, id: &[u8]) -> Option<Object> {
        to_object(self.policies.get(id), Object::Policy)
    }

    fn role(&self, id: &[u8]) -> Option<Object> {
        to_object(self.roles.get(id), Object::Role)
    }

    fn changes_to(&self, newer: &Self) -> Vec<Change> {
        let mut changes = Vec::new();
        add_changes(&self.policies, &newer.policies, Object::Policy, &mut changes);
        add_changes(&self.roles, &newer.roles, Object::Role, &mut changes);
        add_changes(&self.tokens, &newer.tokens, Object::Token, &mut changes);
        changes
    }

    /// Inserts `object`, and returns the object that it replaces.
    fn insert(&mut self, object: &Object) -> Option<Object> {
        fn insert<T>(tree: &mut Tree<KeyedRow<T>>, id: &[u8], row: &Arc<T>) -> Option<KeyedRow<T>> {
            tree.insert(KeyedRow::new(id, Arc::clone(row), 0))
        }
        let id = object.id();
        match object {
            Object::Token(row) => to_object(insert(&mut self.tokens, id, row).as_ref(), Object::Token),
            Object::Policy(row) => to_object(insert(&mut self.policies, id, row).as_ref(), Object::Policy),
            Object::Role(row) => to_object(insert(&mut self.roles, id, row).as_ref(), Object::Role),
        }
    }

    /// Removes and returns the object with the kind and the ID of `object`.
    fn remove(&mut self, object: &Object) -> Option<Object> {
        match object {
            Object::Token(row) => to_object(self.tokens.remove(&row.accessor).as_ref(), Object::Token),
            Object::Policy(row) => to_object(self.policies.remove(&row.id).as_ref(), Object::Policy),
            Object::Role(row) => to_object(self.roles.remove(&row.id).as_ref(), Object::Role),
        }
    }
}

fn to_object<T>(entry: Option<&KeyedRow<T>>, wrap: fn(Arc<T>) -> Object) -> Option<Object> {
    wrap(Arc::clone(&entry?.row)).if_global()
}

fn add_changes<T>(
    old: &Tree<KeyedRow<T>>,
    new: &Tree<KeyedRow<T>>,
    wrap: fn(Arc<T>) -> Object,
    changes: &mut Vec<Change>,
) {
    old.compare(new, |old, new| {
        if old
            .zip(new)
            .is_some_and(|(old, new)| Arc::ptr_eq(&old.row, &new.row))
        {
            return;
        }
        let (old, new) = (to_object(old, wrap), to_object(new, wrap));
        let is_same = match (&old, &new) {
            (Some(old), Some(new)) => old.contents() == new.contents(),
            (old, new) => old.is_none() && new.is_none(),
        };
        if !is_same {
            changes.push(Change { old, new });
        }
    });
}

impl Object {
    fn if_global(self) -> Option<Self> {
        (!matches!(&self, Self::Token(token) if token.local)).then_some(self)
    }

    fn id(&self) -> &Bytes {
        match self {
            Self::Token(row) => &row.accessor,
            Self::Policy(row) => &row.id,
            Self::Role(row) => &row.id,
        }
    }

    fn bucket(&self) -> u8 {
        self.id().last().copied().unwrap_or_default()
    }

    fn contents(&self) -> AclChanges {
        let mut alone = AclChanges::default();
        self.add_to(&mut alone);
        alone
    }

    /// Adds the object without its indexes to `batch`, and returns its approximate encoded length.
    fn add_to(&self, batch: &mut AclChanges) -> usize {
        macro_rules! push {
            ($list:expr, $row:ident) => {{
                let mut row = (**$row).clone();
                (row.create_index, row.modify_index) = (0, 0);
                $list.push(row);
                $row.encoded_len()
            }};
        }
        match self {
            Self::Token(row) => push!(batch.tokens, row),
            Self::Policy(row) => push!(batch.policies, row),
            Self::Role(row) => push!(batch.roles, row),
        }
    }

    /// Adds the object's deletion to `batch`, and returns its approximate encoded length.
    fn add_deletion_to(&self, batch: &mut AclChanges) -> usize {
        let list = match self {
            Self::Token(_) => &mut batch.deleted_tokens,
            Self::Policy(_) => &mut batch.deleted_policies,
            Self::Role(_) => &mut batch.deleted_roles,
        };
        list.push(self.id().clone());
        self.id().len()
    }
}
