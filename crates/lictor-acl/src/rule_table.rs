//! Longest-prefix lookup in the rules for one resource type, which are sorted by name.
//!
//! # Correctness
//!
//! Every prefix of a name sorts at or before that name, and every string between the two starts with that
//! prefix. The longest matching prefix in the table is therefore the last row at or before the name, or a
//! prefix of that row. The `parent` links lead through those prefixes, from longest to shortest.

use std::collections::BTreeMap;

use super::policy::Access;

/// The access level that an ACL rule grants, with the position of the rule's policy and of the rule within
/// that policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Grant {
    pub(crate) access: Access,
    pub(crate) policy: u32,
    pub(crate) rule: u32,
}

/// The access levels that all of a token's rules grant for one resource name, after merging.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Grants {
    /// The access level from the exact-match rule for this name, such as `key "a"`.
    pub(crate) exact: Option<Grant>,
    /// The access level from the prefix rule for this name, such as `key_prefix "a"`.
    pub(crate) prefix: Option<Grant>,
}

/// Merges the access levels of two rules for the same name: `deny` takes precedence, then the higher access
/// level.
pub(crate) fn keep_stronger(current: &mut Option<Grant>, new: Grant) {
    let strength = |grant: &Grant| (grant.access == Access::Deny, grant.access);
    if current.is_none_or(|current| strength(&new) > strength(&current)) {
        *current = Some(new);
    }
}

#[derive(Debug)]
struct Row {
    name: Box<[u8]>,
    grants: Grants,
    /// Index of the nearest enclosing prefix rule: among the rows with a prefix rule, the one whose name is
    /// the longest proper prefix of this row's name.
    parent: Option<u32>,
}

/// The position in the sorted rule table at which the lookup of a resource name ended. Lets a scan of sorted
/// names skip later lookups.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LookupPosition {
    /// Index of the first table row that sorts after the name that was looked up.
    next: usize,
    /// Index of the table row with the longest prefix rule that matches the name that was looked up.
    covering: Option<usize>,
}

#[derive(Debug, Default)]
pub(crate) struct Table {
    rows: Box<[Row]>,
}

impl Table {
    pub(crate) fn new(names: &BTreeMap<&str, Grants>) -> Self {
        let mut ancestors: Vec<(u32, &str)> = Vec::new();
        let rows = (0_u32..).zip(names).map(|(at, (name, grants))| {
            while ancestors
                .pop_if(|(_, parent)| !name.starts_with(*parent))
                .is_some()
            {}
            let parent = ancestors.last().map(|(parent, _)| *parent);
            if grants.prefix.is_some() {
                ancestors.push((at, name));
            }
            Row {
                name: name.as_bytes().into(),
                grants: *grants,
                parent,
            }
        });
        Self { rows: rows.collect() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Returns the access level granted to `name`: by the exact-match rule if there is one, otherwise by the
    /// longest matching prefix rule.
    pub(crate) fn find(&self, name: &[u8]) -> Option<Grant> {
        self.find_with_position(name).0
    }

    /// Like [`Self::find`], but also returns the position, for reuse with later names. The position is `None`
    /// if a row has exactly this name.
    pub(crate) fn find_with_position(&self, name: &[u8]) -> (Option<Grant>, Option<LookupPosition>) {
        let next = self.rows.partition_point(|row| *row.name <= *name);
        let Some(last) = next.checked_sub(1) else {
            return (None, Some(LookupPosition { next, covering: None }));
        };
        let covering = self.covering(last, name);
        let grant = covering.and_then(|at| self.rows[at].grants.prefix);
        if *self.rows[last].name == *name {
            return (self.rows[last].grants.exact.or(grant), None);
        }
        (grant, Some(LookupPosition { next, covering }))
    }

    /// Returns whether the rule found at `position` also applies to `name`, which must not sort before the
    /// name that was looked up.
    ///
    /// This holds if no row lies between the two names and `name` still starts with the matching prefix,
    /// because names with a common prefix are contiguous.
    pub(crate) fn still_applies(&self, position: LookupPosition, name: &[u8]) -> bool {
        let is_past_next_row = self.rows.get(position.next).is_some_and(|row| *row.name <= *name);
        !is_past_next_row
            && position
                .covering
                .is_none_or(|at| name.starts_with(&self.rows[at].name))
    }

    /// Returns the access levels of all rules that apply to names starting with `prefix`. The first item
    /// comes from the rule that covers the whole prefix (`None` if there is none); those of more specific
    /// rules follow.
    pub(crate) fn grants_under(&self, prefix: &[u8]) -> impl Iterator<Item = Option<Grant>> {
        let last = self
            .rows
            .partition_point(|row| *row.name <= *prefix)
            .checked_sub(1);
        let base = last.and_then(|last| self.covering(last, prefix));
        let base = base.and_then(|at| self.rows[at].grants.prefix);
        let first = self.rows.partition_point(|row| *row.name < *prefix);
        let inside = self.rows[first..]
            .iter()
            .take_while(move |row| row.name.starts_with(prefix));
        let grants = inside.flat_map(|row| row.grants.exact.into_iter().chain(row.grants.prefix));
        std::iter::once(base).chain(grants.map(Some))
    }

    /// Returns the row with the longest prefix rule that matches `name`, searching row `at` and its parents.
    fn covering(&self, mut at: usize, name: &[u8]) -> Option<usize> {
        loop {
            let row = self.rows.get(at)?;
            if row.grants.prefix.is_some() && name.starts_with(&row.name) {
                return Some(at);
            }
            at = row.parent? as usize;
        }
    }
}
