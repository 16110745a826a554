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
        let last = self
            .rows
            .partition_point(|row| *row.name <= *name)
            .checked_sub(1)?;
        let row = &self.rows[last];
        let exact = row.grants.exact.filter(|_| *row.name == *name);
        exact.or_else(|| self.rows[self.covering(last, name)?].grants.prefix)
    }

    /// Returns the empty name and every name at which a rule starts or ceases to apply, in ascending order.
    pub(crate) fn boundaries(&self) -> Vec<Vec<u8>> {
        let mut names = vec![Vec::new()];
        for Row { name, .. } in &self.rows {
            names.extend([name.to_vec(), [name, &b"\0"[..]].concat()]);
            // Rule names are UTF-8, so the last byte is below 255.
            if let Some((last, rest)) = name.split_last() {
                names.push([rest, &[last + 1][..]].concat());
            }
        }
        names.sort_unstable();
        names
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
