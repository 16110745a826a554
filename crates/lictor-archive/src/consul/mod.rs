//! Imports Consul snapshots and exports snapshots that Consul can restore.
//!
//! Each record has a type byte and a value whose field names match the HTTP API. Keys, sessions, nodes,
//! services, checks, prepared queries and ACL objects are imported with their indexes. A Consul tombstone
//! does not say whether it covers one key or a whole prefix, so it is imported as a prefix tombstone, which
//! covers both cases.

mod acl;
mod catalog;
mod export;
mod fields;

use std::collections::BTreeMap;
use std::sync::Arc;

use lictor_proto::go;
use lictor_proto::v1::{MetaRow, SessionRow, SessionServiceCheck, StringList, TableIndexes};
use lictor_state::{KvParts, KvRow, Loader, Mark, State, TableRow};

use crate::ArchiveError;
use crate::msgpack::Value;

pub use export::ForConsul;
use fields::{Fields, Form, Message, Part};

pub(crate) const REGISTER: u8 = 0;
pub(crate) const KVS: u8 = 2;
const SESSION: u8 = 3;
/// Record type of a legacy ACL token from before Consul 1.4.
const LEGACY_TOKEN: u8 = 4;
const TOMBSTONE: u8 = 5;
const QUERY: u8 = 7;
const BOOTSTRAP: u8 = 11;
const INDEX: u8 = 16;
const TOKEN: u8 = 17;
const POLICY: u8 = 19;
const ROLE: u8 = 23;
const BINDING_RULE: u8 = 25;
const AUTH_METHOD: u8 = 27;

/// Record type names as printed by `consul snapshot inspect`, indexed by type byte.
const NAMES: [&str; 44] = [
    "Register",
    "Deregister",
    "KVS",
    "Session",
    "ACL",
    "Tombstone",
    "CoordinateBatchUpdate",
    "PreparedQuery",
    "Txn",
    "Autopilot",
    "Area",
    "ACLBootstrap",
    "Intention",
    "ConnectCA",
    "ConnectCAProviderState",
    "ConnectCAConfig",
    "Index",
    "ACLToken",
    "ACLTokenDelete",
    "ACLPolicy",
    "ACLPolicyDelete",
    "ConnectCALeaf",
    "ConfigEntry",
    "ACLRole",
    "ACLRoleDelete",
    "ACLBindingRule",
    "ACLBindingRuleDelete",
    "ACLAuthMethod",
    "ACLAuthMethodDelete",
    "ChunkingState",
    "FederationState",
    "SystemMetadata",
    "ServiceVirtualIP",
    "FreeVirtualIP",
    "KindServiceName",
    "Peering",
    "PeeringDelete",
    "Unknown(37)",
    "PeeringTrustBundle",
    "PeeringTrustBundleDelete",
    "PeeringSecret",
    "RaftLogVerifierCheckpoint",
    "Resource",
    "UpdateManualVirtualIPRequestType",
];

/// Returns the name of a record type.
pub(crate) fn name(kind: u8) -> String {
    NAMES
        .get(usize::from(kind))
        .map_or_else(|| format!("Unknown({kind})"), |name| (*name).to_owned())
}

pub(crate) fn damaged(what: &str) -> ArchiveError {
    ArchiveError::Content(format!("state.bin is corrupt: {what}"))
}

/// Builds a state from the records of a Consul snapshot.
#[derive(Default)]
pub(crate) struct Import {
    kv: Vec<KvRow>,
    marks: BTreeMap<Vec<u8>, u64>,
    rows: Vec<TableRow>,
    catalog: catalog::Catalog,
    indexes: TableIndexes,
    bootstrap_index: u64,
    left_out: BTreeMap<u8, u64>,
}

impl Import {
    /// Imports one record. Records of unsupported types are counted and skipped.
    pub(crate) fn take(&mut self, kind: u8, value: &Value) -> Result<(), ArchiveError> {
        let kind = match kind {
            TOKEN if acl::is_legacy(value) => LEGACY_TOKEN,
            kind => kind,
        };
        // Lictor has no namespaces, so importing a namespaced object would widen the access that it grants.
        let is_guarded = matches!(kind, QUERY | TOKEN | POLICY | ROLE | BINDING_RULE | AUTH_METHOD);
        if is_guarded && is_of_namespace(value) {
            self.leave_out(kind);
            return Ok(());
        }
        let taken = match kind {
            KVS => kv(value).map(|row| self.kv.push(row)),
            TOMBSTONE => tombstone(value).map(|(key, index)| {
                self.marks.insert(key, index);
            }),
            REGISTER => self.catalog.take(value),
            INDEX => self.index(value),
            BOOTSTRAP => value
                .field("ModifyIndex")
                .uint()
                .map(|index| self.bootstrap_index = index),
            SESSION => self.row(value, TableRow::Session),
            QUERY => self.row(value, TableRow::PreparedQuery),
            TOKEN => self.row(value, TableRow::AclToken),
            POLICY => self.row(value, TableRow::AclPolicy),
            ROLE => self.row(value, TableRow::AclRole),
            BINDING_RULE => self.row(value, TableRow::AclBindingRule),
            AUTH_METHOD => self.row(value, TableRow::AclAuthMethod),
            _ => {
                self.leave_out(kind);
                Some(())
            }
        };
        taken.ok_or_else(|| damaged(&format!("invalid {} record", name(kind))))
    }

    fn leave_out(&mut self, kind: u8) {
        *self.left_out.entry(kind).or_default() += 1;
    }

    fn row<M: Message>(&mut self, value: &Value, row: fn(Arc<M>) -> TableRow) -> Option<()> {
        self.rows.push(row(Arc::new(M::read(value)?)));
        Some(())
    }

    /// Returns the name and count of each record type that was skipped.
    pub(crate) fn left_out(&self) -> Vec<(String, u64)> {
        self.left_out
            .iter()
            .map(|(kind, count)| (name(*kind), *count))
            .collect()
    }

    /// Builds the state from the imported rows, at the applied index in `meta`.
    pub(crate) fn finish(mut self, meta: MetaRow) -> Result<State, ArchiveError> {
        let meta = MetaRow {
            indexes: Some(self.indexes),
            acl_bootstrap_index: self.bootstrap_index,
            ..meta
        };
        let mut loader = Loader::new(&meta);
        self.kv.sort_by(|a, b| a.key().cmp(b.key()));
        let kv = self.kv.into_iter().map(TableRow::Kv);
        let marks = self.marks.into_iter();
        let marks = marks.map(|(prefix, index)| TableRow::KvTree(Mark::new(&prefix, index)));
        for row in kv.chain(marks).chain(self.rows).chain(self.catalog.into_rows()) {
            loader.push(row).map_err(ArchiveError::content)?;
        }
        Ok(loader.finish())
    }

    fn index(&mut self, value: &Value) -> Option<()> {
        let index = value.field("Value").uint()?;
        let name = value.field("Key").text()?;
        if name == BOOTSTRAP_INDEX {
            self.bootstrap_index = index;
        }
        if let Some((_, place)) = INDEXES.iter().find(|(table, _)| *table == name) {
            let at = place(&mut self.indexes);
            *at = index.max(*at);
        }
        Some(())
    }
}

/// Key under which Consul stores the index of the last ACL bootstrap, alongside the table indexes.
const BOOTSTRAP_INDEX: &str = "acl-token-bootstrap";

type Place = fn(&mut TableIndexes) -> &mut u64;

/// Maps Consul's table names to the fields of `TableIndexes`. Some Consul tables share one index in Lictor.
const INDEXES: [(&str, Place); 12] = [
    ("kvs", |all| &mut all.kv),
    ("tombstones", |all| &mut all.tombstones),
    ("sessions", |all| &mut all.sessions),
    ("nodes", |all| &mut all.nodes),
    ("services", |all| &mut all.services),
    ("checks", |all| &mut all.checks),
    ("prepared-queries", |all| &mut all.prepared_queries),
    ("acl-tokens", |all| &mut all.acl_tokens),
    ("acl-policies", |all| &mut all.acl_policies),
    ("acl-roles", |all| &mut all.acl_policies),
    ("acl-auth-methods", |all| &mut all.acl_methods),
    ("acl-binding-rules", |all| &mut all.acl_methods),
];

/// Returns `true` if the record belongs to a non-default Consul Enterprise namespace or partition.
fn is_of_namespace(value: &Value) -> bool {
    ["Namespace", "Partition"]
        .iter()
        .any(|field| !matches!(value.field(field).text(), Some("" | "default")))
}

fn kv(value: &Value) -> Option<KvRow> {
    let session = value.field("Session").text()?;
    let key = value.field("Key").bytes()?;
    if key.is_empty() || session.len() > usize::from(u8::MAX) {
        return None;
    }
    Some(KvRow::new(&KvParts {
        key,
        value: value.field("Value").bytes()?,
        flags: value.field("Flags").uint()?,
        session: Some(session).filter(|session| !session.is_empty()),
        create_index: value.field("CreateIndex").uint()?,
        modify_index: value.field("ModifyIndex").uint()?,
        lock_index: value.field("LockIndex").uint()?,
        author: None,
    }))
}

fn tombstone(value: &Value) -> Option<(Vec<u8>, u64)> {
    Some((
        value.field("Key").bytes()?.to_vec(),
        value.field("ModifyIndex").uint()?,
    ))
}

impl Message for SessionRow {
    fn fields(&mut self, fields: &mut Fields<'_>) -> Option<()> {
        fields.field("ID", &mut self.id)?;
        fields.field("Name", &mut self.name)?;
        fields.field("Node", &mut self.node)?;
        fields.field("LockDelay", &mut self.lock_delay_ns)?;
        let behavior: Form<i32> = (
            |value| Some(i32::from(value.text()? == "delete")),
            |behavior| Value::from(if *behavior == 1 { "delete" } else { "release" }),
        );
        fields.formed("Behavior", &mut self.behavior, behavior)?;
        fields.field("TTL", &mut self.ttl)?;
        self.ttl_ms = match self.ttl.as_str() {
            "" => 0,
            ttl => u64::try_from(go::parse_duration(ttl).ok()? / 1_000_000).ok()?,
        };
        fields.field("NodeChecks", &mut self.node_checks)?;
        let mut is_null = self.service_checks.is_empty() && self.service_checks_legacy.is_none();
        fields.nullable("ServiceChecks", &mut self.service_checks, &mut is_null)?;
        let is_empty = self.service_checks.is_empty() && !is_null;
        self.service_checks_legacy = is_empty.then(StringList::default);
        fields.field("Checks", &mut self.checks)?;
        fields.field("CreateIndex", &mut self.create_index)?;
        fields.field("ModifyIndex", &mut self.modify_index)
    }
}

impl Message for SessionServiceCheck {
    fn fields(&mut self, fields: &mut Fields<'_>) -> Option<()> {
        fields.field("ID", &mut self.id)?;
        fields.field("Namespace", &mut self.namespace)
    }
}
