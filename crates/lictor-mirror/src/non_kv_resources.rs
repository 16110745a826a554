//! Mirrors the non-KV resources: the catalog, prepared queries and ACL objects.
//!
//! The index of each listing and the `ModifyIndex` of each object show which objects changed, so only those
//! are fetched and written. The mirror records the IDs of copied objects in manifest keys on the target. It
//! deletes an object from the target only if a manifest lists it and the source no longer has it.

use std::collections::{BTreeMap, BTreeSet};

use hyper::StatusCode;
use lictor_client::{ApiRequest, Client, ClientError};
use lictor_kv_diff::Listing as _;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::remote_store::RemoteStore;
use crate::{MirrorDataKind, StepError};

/// Resource kinds in dependency order: each kind comes after the kinds that it can refer to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum ResourceKind {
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

/// Number of keys in the target cluster (manifests) across which the IDs of copied objects are sharded. One
/// key can hold on the order of ten thousand IDs.
const MANIFEST_SHARDS: u32 = 61;
/// ID prefix of the built-in policies, which exist in every cluster and are not copied.
const BUILTIN_POLICY_ID_PREFIX: &str = "00000000-0000-0000-0000-00000000000";

impl ResourceKind {
    /// Returns the resource kinds that an `-include` value selects.
    fn selected_by(part: MirrorDataKind) -> &'static [Self] {
        match part {
            MirrorDataKind::Services | MirrorDataKind::Sessions => &[Self::Node, Self::Service, Self::Check],
            MirrorDataKind::Queries => &[Self::Query],
            MirrorDataKind::Tokens => &[Self::Policy, Self::Role, Self::Method, Self::Binding, Self::Token],
            MirrorDataKind::All => &[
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
    fn list_path(self) -> &'static str {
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

    fn is_catalog(self) -> bool {
        self <= Self::Check
    }
}

type IdsByKind = BTreeMap<ResourceKind, BTreeSet<String>>;

#[derive(Debug)]
pub(crate) struct ResourceMirror {
    kinds: BTreeSet<ResourceKind>,
    pub(crate) with_sessions: bool,
    target: Client,
    /// Prefix of the manifest keys, which list the IDs of copied objects in the target cluster. `manifests`
    /// caches the contents of each key.
    manifest_prefix: String,
    manifests: BTreeMap<String, IdsByKind>,
    /// IDs of the objects copied by this or an earlier mirror run. `None` until they have been loaded from
    /// the target cluster.
    copied: Option<IdsByKind>,
    /// Lowercased names of the nodes and auth methods that the target cluster has of its own, and that the
    /// mirror must not overwrite.
    target_owned: IdsByKind,
    /// The source's `X-Consul-Index` for each resource kind when it was last copied completely.
    /// `object_indexes` holds the `ModifyIndex` of each copied object.
    list_indexes: BTreeMap<ResourceKind, u64>,
    object_indexes: BTreeMap<(ResourceKind, String), u64>,
    /// Objects that were not copied, with the reason for each.
    skipped: BTreeMap<String, String>,
}

impl ResourceMirror {
    pub(crate) fn new(include: &[MirrorDataKind], target: &Client, manifest_prefix: String) -> Self {
        Self {
            kinds: include
                .iter()
                .flat_map(|part| ResourceKind::selected_by(*part))
                .copied()
                .collect(),
            with_sessions: include
                .iter()
                .any(|part| [MirrorDataKind::Sessions, MirrorDataKind::All].contains(part)),
            target: target.clone(),
            manifest_prefix,
            manifests: BTreeMap::new(),
            copied: None,
            target_owned: IdsByKind::new(),
            list_indexes: BTreeMap::new(),
            object_indexes: BTreeMap::new(),
            skipped: BTreeMap::new(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.kinds.is_empty()
    }

    /// Copies the changes since the last call. Returns a message for each newly skipped object.
    pub(crate) async fn copy(&mut self, source: &mut RemoteStore) -> Result<Vec<String>, StepError> {
        if self.is_empty() {
            return Ok(Vec::new());
        }
        let already_skipped = self.skipped.clone();
        self.load_manifests().await?;
        let mut deleted = Vec::new();
        for kind in self.kinds.clone() {
            deleted.push((kind, self.copy_kind(kind, source).await?));
        }
        // Delete in reverse dependency order, for example tokens before the roles that they refer to.
        for (kind, ids) in deleted.into_iter().rev().filter(|(_, ids)| !ids.is_empty()) {
            for id in ids {
                self.delete(kind, &id).await?;
                self.object_indexes.remove(&(kind, id.clone()));
                self.copied(kind).remove(&id);
            }
            self.save_manifests().await?;
        }
        let new = |(name, reason): &(&String, &String)| already_skipped.get(*name) != Some(*reason);
        let new = self.skipped.iter().filter(new);
        Ok(new
            .map(|(name, reason)| format!("Skipped {name}: {reason}"))
            .collect())
    }

    fn copied(&mut self, kind: ResourceKind) -> &mut BTreeSet<String> {
        self.copied.get_or_insert_default().entry(kind).or_default()
    }

    async fn load_manifests(&mut self) -> Result<(), StepError> {
        if self.copied.is_some() {
            return Ok(());
        }
        let mut manifests = RemoteStore::new(self.target.clone(), "", &[])
            .stream_entries(&self.manifest_prefix)
            .await?;
        let mut copied = IdsByKind::new();
        while let Some(entry) = manifests.next().await? {
            let manifest: IdsByKind = serde_json::from_slice(&entry.value).unwrap_or_default();
            for (kind, ids) in &manifest {
                copied.entry(*kind).or_default().extend(ids.iter().cloned());
            }
            self.manifests.insert(entry.key, manifest);
        }
        for kind in [ResourceKind::Node, ResourceKind::Method]
            .into_iter()
            .filter(|kind| self.kinds.contains(kind))
        {
            let rows: Vec<Value> = match self.target.fetch(ApiRequest::get(kind.list_path())).await {
                // Status 401 means that ACLs are disabled on the target cluster, so it has no auth methods to
                // protect.
                Err(ClientError::Status {
                    status: StatusCode::UNAUTHORIZED,
                    ..
                }) => continue,
                rows => rows?,
            };
            let names = rows.iter().map(|row| kind.id(row));
            let is_target_owned = |name: &String| copied.get(&kind).is_none_or(|ids| !ids.contains(name));
            self.target_owned.insert(
                kind,
                names
                    .filter(is_target_owned)
                    .map(|name| name.to_lowercase())
                    .collect(),
            );
        }
        self.copied = Some(copied);
        Ok(())
    }

    async fn save_manifests(&mut self) -> Result<(), StepError> {
        let mut manifests: BTreeMap<String, IdsByKind> = self
            .manifests
            .keys()
            .map(|key| (key.clone(), IdsByKind::new()))
            .collect();
        for (kind, ids) in self.copied.iter().flatten() {
            for id in ids {
                let shard = id
                    .bytes()
                    .fold(0, |sum, byte| (sum << 8 | u32::from(byte)) % MANIFEST_SHARDS);
                let manifest = manifests
                    .entry(format!("{}/{shard}", self.manifest_prefix))
                    .or_default();
                manifest.entry(*kind).or_default().insert(id.clone());
            }
        }
        for (key, manifest) in manifests {
            if self.manifests.get(&key) != Some(&manifest) {
                self.target
                    .send(ApiRequest::put(&format!("kv/{key}"), json!(manifest).to_string()))
                    .await?;
                self.manifests.insert(key, manifest);
            }
        }
        Ok(())
    }

    /// Writes the changed objects of one kind. Returns the IDs of copied objects that the source no longer
    /// has.
    async fn copy_kind(
        &mut self,
        kind: ResourceKind,
        source: &mut RemoteStore,
    ) -> Result<Vec<String>, StepError> {
        let Some((list, index)) = source.list(kind.list_path(), kind.noun()).await? else {
            // ACLs are disabled on the source cluster. Stop mirroring this kind of object, because enabling
            // ACLs requires a restart.
            self.kinds.remove(&kind);
            return Ok(Vec::new());
        };
        if self.list_indexes.get(&kind) == Some(&index) {
            return Ok(Vec::new());
        }
        let rows = match kind {
            ResourceKind::Service => self.services(source).await?,
            _ => serde_json::from_value(list).unwrap_or_default(),
        };
        if rows.is_empty()
            && matches!(
                kind,
                ResourceKind::Node | ResourceKind::Check | ResourceKind::Policy | ResourceKind::Token
            )
        {
            // Every Consul cluster has at least one node, check, policy and token. An empty listing is
            // therefore a fault, and must not trigger deletions in the target.
            return Err(StepError::Transient(format!(
                "The source returned an empty {} list, which a healthy Consul cluster never does",
                kind.noun()
            )));
        }
        let rows: BTreeMap<String, Value> = rows
            .into_iter()
            .filter(|row| self.should_copy(kind, row))
            .map(|row| (kind.id(&row), row))
            .collect();
        let before = self.copied(kind).len();
        self.copied(kind).extend(rows.keys().cloned());
        if self.copied(kind).len() > before {
            self.save_manifests().await?;
        }
        let mut is_done = true;
        for (id, row) in &rows {
            let index = row["ModifyIndex"].as_u64();
            let object_key = (kind, id.clone());
            if index.is_some() && self.object_indexes.get(&object_key).copied() == index {
                continue;
            }
            let name = format!("{} {id}", kind.noun());
            if let Some(reason) = self.write_object(kind, id, row, source).await? {
                is_done = false;
                self.skipped.insert(name, reason);
            } else {
                self.skipped.remove(&name);
                self.object_indexes.insert(object_key, index.unwrap_or_default());
            }
        }
        if is_done {
            self.list_indexes.insert(kind, index);
        }
        let is_deleted = |id: &&String| !rows.contains_key(*id);
        Ok(self.copied(kind).iter().filter(is_deleted).cloned().collect())
    }

    fn should_copy(&mut self, kind: ResourceKind, row: &Value) -> bool {
        let text = |field: &str| row[field].as_str().unwrap_or_default();
        let (owner_kind, name) = match kind {
            ResourceKind::Method => (ResourceKind::Method, text("Name")),
            ResourceKind::Binding => (ResourceKind::Method, text("AuthMethod")),
            _ => (ResourceKind::Node, text("Node")),
        };
        if self
            .target_owned
            .get(&owner_kind)
            .is_some_and(|target_owned| target_owned.contains(&name.to_lowercase()))
        {
            let reason = "the target cluster already has its own object with that name";
            let name = format!("{} {name} and its dependent objects", owner_kind.noun());
            self.skipped.insert(name, reason.to_owned());
            return false;
        }
        kind != ResourceKind::Policy || !text("ID").starts_with(BUILTIN_POLICY_ID_PREFIX)
    }

    /// Fetches the services of all copied nodes, except the built-in `consul` service.
    async fn services(&mut self, source: &mut RemoteStore) -> Result<Vec<Value>, StepError> {
        let mut rows = Vec::new();
        for node in self.copied(ResourceKind::Node).clone() {
            let path = format!("catalog/node/{node}");
            let found = source.list(&path, ResourceKind::Service.noun()).await?;
            let found = found.unwrap_or_default().0;
            let services = found["Services"].as_object().cloned().unwrap_or_default();
            for (id, mut row) in services {
                if id != "consul" {
                    row["Node"] = json!(node);
                    rows.push(row);
                }
            }
        }
        Ok(rows)
    }

    /// Writes one catalog, ACL or prepared query object to the target cluster. Returns the reason if the
    /// target rejects it.
    async fn write_object(
        &mut self,
        kind: ResourceKind,
        id: &str,
        row: &Value,
        source: &mut RemoteStore,
    ) -> Result<Option<String>, StepError> {
        let mut row = row.clone();
        if matches!(
            kind,
            ResourceKind::Policy | ResourceKind::Role | ResourceKind::Method | ResourceKind::Token
        ) {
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
            ResourceKind::Node => {
                let (address, tagged) = (&row["Address"], &row["TaggedAddresses"]);
                let node = json!({
                    "Node": node, "Address": address, "TaggedAddresses": tagged, "NodeMeta": row["Meta"],
                });
                ("catalog/register".to_owned(), node)
            }
            ResourceKind::Service => {
                if let Some(fields) = row.as_object_mut() {
                    fields.remove("Node");
                }
                let service = json!({"Node": node, "SkipNodeUpdate": true, "Service": row});
                ("catalog/register".to_owned(), service)
            }
            ResourceKind::Check => {
                let check = json!({"Node": node, "SkipNodeUpdate": true, "Checks": [row]});
                ("catalog/register".to_owned(), check)
            }
            ResourceKind::Policy
            | ResourceKind::Role
            | ResourceKind::Method
            | ResourceKind::Binding
            | ResourceKind::Query => (kind.path(id), row),
            ResourceKind::Token => {
                if row["SecretID"] == "<hidden>" {
                    return Err(StepError::Permanent(
                        "The source token cannot read token secrets; use a token with acl = \"write\""
                            .to_owned(),
                    ));
                }
                let path = kind.path(id);
                let exists = self
                    .target
                    .send(ApiRequest::get(&path))
                    .await
                    .is_ok_and(|response| response.status == StatusCode::OK);
                (if exists { path } else { "acl/token".to_owned() }, row)
            }
        };
        let request = ApiRequest::put(&path, body.to_string());
        let is_by_id = !kind.is_catalog();
        self.write(request.with_flag("create", is_by_id.then_some(true)), kind)
            .await
    }

    async fn delete(&mut self, kind: ResourceKind, id: &str) -> Result<Option<String>, StepError> {
        let (node, local_id) = id.split_once('/').unwrap_or((id, ""));
        let body = match kind {
            ResourceKind::Node => json!({"Node": id}),
            ResourceKind::Service => json!({"Node": node, "ServiceID": local_id}),
            ResourceKind::Check => json!({"Node": node, "CheckID": local_id}),
            _ => return self.write(ApiRequest::delete(&kind.path(id)), kind).await,
        };
        let request = ApiRequest::put("catalog/deregister", body.to_string());
        self.write(request, kind).await
    }

    /// Sends a write to the target cluster. Returns `Some(reason)` if the target rejects only this object, so
    /// that the caller can skip it.
    async fn write(&mut self, request: ApiRequest, kind: ResourceKind) -> Result<Option<String>, StepError> {
        let is_delete = request.method == hyper::Method::DELETE;
        match self.target.send(request).await {
            Ok(_) => Ok(None),
            Err(ClientError::Status {
                status: StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN,
                body,
            }) => Err(StepError::Permanent(format!(
                "Failed to write {} to the target, which denied access: {body}",
                kind.noun()
            ))),
            // The object is already deleted.
            Err(ClientError::Status {
                status: StatusCode::NOT_FOUND,
                ..
            }) if is_delete => Ok(None),
            Err(ClientError::Status { body, .. }) if !body.contains("leader") => Ok(Some(body)),
            Err(error) => Err(error.into()),
        }
    }
}
