//! Mirrors the non-KV resources: the catalog, prepared queries and ACL objects.
//!
//! The index of each listing and the `ModifyIndex` of each object show which objects changed, so only those
//! are fetched and written. The mirror records the IDs of copied objects in manifest keys on the target. It
//! deletes an object from the target only if a manifest lists it and the source no longer has it.

use std::collections::{BTreeMap, BTreeSet};

use hyper::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::side::{Side, Trouble};
use crate::args::mirror::Part;
use crate::client::{Call, Client, ClientError};

/// Resource kinds in dependency order: each kind comes after the kinds that it can refer to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Kind {
    Node,
    Service,
    Check,
    Policy,
    Role,
    Method,
    Binding,
    Token,
    Query,
}

/// Number of manifest keys across which the copied IDs are sharded. One key can hold on the order of ten
/// thousand IDs.
const NOTES: u32 = 61;
/// ID prefix of the built-in policies, which exist in every cluster and are not copied.
const BUILT_IN: &str = "00000000-0000-0000-0000-00000000000";

impl Kind {
    /// Returns the resource kinds that an `-include` value selects.
    fn of(part: Part) -> &'static [Self] {
        match part {
            Part::Services | Part::Sessions => &[Self::Node, Self::Service, Self::Check],
            Part::Queries => &[Self::Query],
            Part::Tokens => &[Self::Policy, Self::Role, Self::Method, Self::Binding, Self::Token],
            Part::All => &[
                Self::Node,
                Self::Service,
                Self::Check,
                Self::Policy,
                Self::Role,
                Self::Method,
                Self::Binding,
                Self::Token,
                Self::Query,
            ],
        }
    }

    /// Returns the API path that lists all objects of this kind.
    fn list(self) -> &'static str {
        match self {
            Self::Node => "catalog/nodes",
            Self::Service => "catalog/services",
            Self::Check => "health/state/any",
            Self::Policy => "acl/policies",
            Self::Role => "acl/roles",
            Self::Method => "acl/auth-methods",
            Self::Binding => "acl/binding-rules",
            Self::Token => "acl/tokens",
            Self::Query => "query",
        }
    }

    fn noun(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Service => "service",
            Self::Check => "check",
            Self::Policy => "policy",
            Self::Role => "role",
            Self::Method => "auth method",
            Self::Binding => "binding rule",
            Self::Token => "token",
            Self::Query => "prepared query",
        }
    }

    /// Returns the unique ID of an object. Service and check IDs are prefixed with the node name.
    fn id(self, row: &Value) -> String {
        let text = |field: &str| row[field].as_str().unwrap_or_default();
        match self {
            Self::Node => text("Node").to_owned(),
            Self::Service => format!("{}/{}", text("Node"), text("ID")),
            Self::Check => format!("{}/{}", text("Node"), text("CheckID")),
            Self::Token => text("AccessorID").to_owned(),
            Self::Method => text("Name").to_owned(),
            Self::Policy | Self::Role | Self::Binding | Self::Query => text("ID").to_owned(),
        }
    }

    /// Returns the API path of one ACL object or prepared query.
    fn path(self, id: &str) -> String {
        match self {
            Self::Query => format!("query/{id}"),
            _ => format!("acl/{}/{id}", self.noun().replace(' ', "-")),
        }
    }

    fn is_of_catalog(self) -> bool {
        self <= Self::Check
    }
}

type Ids = BTreeMap<Kind, BTreeSet<String>>;

#[derive(Debug)]
pub(super) struct Parts {
    kinds: BTreeSet<Kind>,
    pub(super) with_sessions: bool,
    target: Client,
    /// Prefix of the manifest keys on the target. `manifests` caches the contents of each key.
    key: String,
    notes: BTreeMap<String, Ids>,
    /// IDs of the objects copied by this or an earlier run. `None` until the manifests have been loaded.
    copied: Option<Ids>,
    /// Lowercased names of the nodes and auth methods that belong to the target and must not be overwritten.
    own: Ids,
    /// Source index of each fully copied listing. `object_indexes` has the same for each copied object.
    lists: BTreeMap<Kind, u64>,
    rows: BTreeMap<(Kind, String), u64>,
    /// Objects that were not copied, with the reason for each.
    left_out: BTreeMap<String, String>,
}

impl Parts {
    pub(super) fn new(include: &[Part], target: &Client, key: String) -> Self {
        Self {
            kinds: include.iter().flat_map(|part| Kind::of(*part)).copied().collect(),
            with_sessions: include
                .iter()
                .any(|part| [Part::Sessions, Part::All].contains(part)),
            target: target.another(),
            key,
            notes: BTreeMap::new(),
            copied: None,
            own: Ids::new(),
            lists: BTreeMap::new(),
            rows: BTreeMap::new(),
            left_out: BTreeMap::new(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.kinds.is_empty()
    }

    /// Copies the changes since the last call. Returns a message for each newly skipped object.
    pub(super) async fn copy(&mut self, source: &mut Side) -> Result<Vec<String>, Trouble> {
        if self.is_empty() {
            return Ok(Vec::new());
        }
        let known = self.left_out.clone();
        self.read_copied().await?;
        let mut gone = Vec::new();
        for kind in self.kinds.clone() {
            gone.push((kind, self.copy_kind(kind, source).await?));
        }
        // Delete in reverse dependency order, for example tokens before the roles that they refer to.
        for (kind, ids) in gone.into_iter().rev().filter(|(_, ids)| !ids.is_empty()) {
            for id in ids {
                self.delete(kind, &id).await?;
                self.rows.remove(&(kind, id.clone()));
                self.copied(kind).remove(&id);
            }
            self.write_copied().await?;
        }
        let new = |(name, why): &(&String, &String)| known.get(*name) != Some(*why);
        let new = self.left_out.iter().filter(new);
        Ok(new.map(|(name, why)| format!("Skipped {name}: {why}")).collect())
    }

    fn copied(&mut self, kind: Kind) -> &mut BTreeSet<String> {
        self.copied.get_or_insert_default().entry(kind).or_default()
    }

    async fn read_copied(&mut self) -> Result<(), Trouble> {
        if self.copied.is_some() {
            return Ok(());
        }
        let mut notes = Side::new(self.target.another(), "", &[]).rows(&self.key).await?;
        let mut copied = Ids::new();
        while let Some(entry) = notes.next().await? {
            let note: Ids = serde_json::from_slice(&entry.bytes().unwrap_or_default()).unwrap_or_default();
            for (kind, ids) in &note {
                copied.entry(*kind).or_default().extend(ids.iter().cloned());
            }
            self.notes.insert(entry.key, note);
        }
        for kind in [Kind::Node, Kind::Method]
            .into_iter()
            .filter(|kind| self.kinds.contains(kind))
        {
            let rows: Vec<Value> = match self.target.fetch(Call::get(kind.list())).await {
                // ACLs are disabled on the target.
                Err(ClientError::Refused {
                    status: StatusCode::UNAUTHORIZED,
                    ..
                }) => continue,
                rows => rows?,
            };
            let names = rows.iter().map(|row| kind.id(row));
            let is_own = |name: &String| copied.get(&kind).is_none_or(|ids| !ids.contains(name));
            self.own.insert(
                kind,
                names.filter(is_own).map(|name| name.to_lowercase()).collect(),
            );
        }
        self.copied = Some(copied);
        Ok(())
    }

    async fn write_copied(&mut self) -> Result<(), Trouble> {
        let mut notes: BTreeMap<String, Ids> =
            self.notes.keys().map(|key| (key.clone(), Ids::new())).collect();
        for (kind, ids) in self.copied.iter().flatten() {
            for id in ids {
                let number = id
                    .bytes()
                    .fold(0, |sum, byte| (sum << 8 | u32::from(byte)) % NOTES);
                let note = notes.entry(format!("{}/{number}", self.key)).or_default();
                note.entry(*kind).or_default().insert(id.clone());
            }
        }
        for (key, note) in notes {
            if self.notes.get(&key) != Some(&note) {
                self.target
                    .send(Call::put(&format!("kv/{key}"), json!(note).to_string()))
                    .await?;
                self.notes.insert(key, note);
            }
        }
        Ok(())
    }

    /// Writes the changed objects of one kind. Returns the IDs of copied objects that the source no longer
    /// has.
    async fn copy_kind(&mut self, kind: Kind, source: &mut Side) -> Result<Vec<String>, Trouble> {
        let Some((list, index)) = source.list(kind.list(), kind.noun()).await? else {
            // ACLs are disabled on the source, and enabling them requires a restart.
            self.kinds.remove(&kind);
            return Ok(Vec::new());
        };
        if self.lists.get(&kind) == Some(&index) {
            return Ok(Vec::new());
        }
        let rows = match kind {
            Kind::Service => self.services(source).await?,
            _ => serde_json::from_value(list).unwrap_or_default(),
        };
        if rows.is_empty() && matches!(kind, Kind::Node | Kind::Check | Kind::Policy | Kind::Token) {
            // Every Consul cluster has at least one of these, so an empty listing must not trigger deletions.
            return Err(Trouble::Passes(format!(
                "The source returned an empty {} list, which a healthy Consul cluster never does",
                kind.noun()
            )));
        }
        let rows: BTreeMap<String, Value> = rows
            .into_iter()
            .filter(|row| self.is_wanted(kind, row))
            .map(|row| (kind.id(&row), row))
            .collect();
        let before = self.copied(kind).len();
        self.copied(kind).extend(rows.keys().cloned());
        if self.copied(kind).len() > before {
            self.write_copied().await?;
        }
        let mut is_done = true;
        for (id, row) in &rows {
            let index = row["ModifyIndex"].as_u64();
            let place = (kind, id.clone());
            if index.is_some() && self.rows.get(&place).copied() == index {
                continue;
            }
            let name = format!("{} {id}", kind.noun());
            if let Some(why) = self.set(kind, id, row, source).await? {
                is_done = false;
                self.left_out.insert(name, why);
            } else {
                self.left_out.remove(&name);
                self.rows.insert(place, index.unwrap_or_default());
            }
        }
        if is_done {
            self.lists.insert(kind, index);
        }
        let is_gone = |id: &&String| !rows.contains_key(*id);
        Ok(self.copied(kind).iter().filter(is_gone).cloned().collect())
    }

    fn is_wanted(&mut self, kind: Kind, row: &Value) -> bool {
        let text = |field: &str| row[field].as_str().unwrap_or_default();
        let (of, name) = match kind {
            Kind::Method => (Kind::Method, text("Name")),
            Kind::Binding => (Kind::Method, text("AuthMethod")),
            _ => (Kind::Node, text("Node")),
        };
        if self
            .own
            .get(&of)
            .is_some_and(|own| own.contains(&name.to_lowercase()))
        {
            let why = "the target already has its own with that name";
            let name = format!("{} {name} and its dependent objects", of.noun());
            self.left_out.insert(name, why.to_owned());
            return false;
        }
        kind != Kind::Policy || !text("ID").starts_with(BUILT_IN)
    }

    /// Fetches the services of all copied nodes, except the built-in `consul` service.
    async fn services(&mut self, source: &mut Side) -> Result<Vec<Value>, Trouble> {
        let mut all = Vec::new();
        for node in self.copied(Kind::Node).clone() {
            let path = format!("catalog/node/{node}");
            let found = source.list(&path, Kind::Service.noun()).await?;
            let found = found.unwrap_or_default().0;
            let services = found["Services"].as_object().cloned().unwrap_or_default();
            for (id, mut row) in services {
                if id != "consul" {
                    row["Node"] = json!(node);
                    all.push(row);
                }
            }
        }
        Ok(all)
    }

    /// Writes one object to the target. Returns the reason if the target rejects it.
    async fn set(
        &mut self,
        kind: Kind,
        id: &str,
        row: &Value,
        source: &mut Side,
    ) -> Result<Option<String>, Trouble> {
        let mut row = row.clone();
        if matches!(kind, Kind::Policy | Kind::Role | Kind::Method | Kind::Token) {
            // Listings omit some fields, so fetch the full object.
            row = source
                .list(&kind.path(id), kind.noun())
                .await?
                .unwrap_or_default()
                .0;
        }
        let node = row["Node"].clone();
        for field in ["Namespace", "Partition", "PeerName"] {
            if let Some(fields) = row.as_object_mut() {
                fields.remove(field);
            }
        }
        let (path, body) = match kind {
            // Omit the node ID, because the host will register with a different one after the migration.
            Kind::Node => {
                let (address, tagged) = (&row["Address"], &row["TaggedAddresses"]);
                let node = json!({
                    "Node": node, "Address": address, "TaggedAddresses": tagged, "NodeMeta": row["Meta"],
                });
                ("catalog/register".to_owned(), node)
            }
            Kind::Service => {
                if let Some(fields) = row.as_object_mut() {
                    fields.remove("Node");
                }
                let service = json!({"Node": node, "SkipNodeUpdate": true, "Service": row});
                ("catalog/register".to_owned(), service)
            }
            Kind::Check => {
                let check = json!({"Node": node, "SkipNodeUpdate": true, "Checks": [row]});
                ("catalog/register".to_owned(), check)
            }
            Kind::Policy | Kind::Role | Kind::Method | Kind::Binding | Kind::Query => (kind.path(id), row),
            Kind::Token => {
                if row["SecretID"] == "<hidden>" {
                    return Err(Trouble::Stays(
                        "The source token cannot read token secrets; use a token with acl = \"write\""
                            .to_owned(),
                    ));
                }
                let path = kind.path(id);
                let is_there = self
                    .target
                    .send(Call::get(&path))
                    .await
                    .is_ok_and(|answer| answer.status == StatusCode::OK);
                (if is_there { path } else { "acl/token".to_owned() }, row)
            }
        };
        let call = Call::put(&path, body.to_string());
        let is_by_id = !kind.is_of_catalog();
        self.write(call.with_flag("create", is_by_id.then_some(true)), kind)
            .await
    }

    async fn delete(&mut self, kind: Kind, id: &str) -> Result<Option<String>, Trouble> {
        let (node, of_node) = id.split_once('/').unwrap_or((id, ""));
        let gone = match kind {
            Kind::Node => json!({"Node": id}),
            Kind::Service => json!({"Node": node, "ServiceID": of_node}),
            Kind::Check => json!({"Node": node, "CheckID": of_node}),
            _ => return self.write(Call::delete(&kind.path(id)), kind).await,
        };
        let call = Call::put("catalog/deregister", gone.to_string());
        self.write(call, kind).await
    }

    /// Sends a write to the target. Returns the reason if the target rejects this particular object.
    async fn write(&mut self, call: Call<'_>, kind: Kind) -> Result<Option<String>, Trouble> {
        let is_delete = call.method == hyper::Method::DELETE;
        match self.target.send(call).await {
            Ok(_) => Ok(None),
            Err(ClientError::Refused {
                status: StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN,
                body,
            }) => Err(Trouble::Stays(format!(
                "Failed to write {} to the target, which denied access: {body}",
                kind.noun()
            ))),
            // The object is already deleted.
            Err(ClientError::Refused {
                status: StatusCode::NOT_FOUND,
                ..
            }) if is_delete => Ok(None),
            Err(ClientError::Refused { body, .. }) if !body.contains("leader") => Ok(Some(body)),
            Err(error) => Err(error.into()),
        }
    }
}
