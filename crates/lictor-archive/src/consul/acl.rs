//! Converts ACL objects and prepared queries between Consul's snapshot records and Lictor's rows. Both
//! formats refer to policies and roles by ID.

use bytes::Bytes;
use lictor_proto::v1::{
    AclAuthMethodRow, AclBindingRuleRow, AclIdentity, AclPolicyRow, AclRoleRow, AclTemplate, AclTokenRow,
    PreparedQueryRow,
};

use super::field_mapping::{Codec, FieldValue, FieldVisitor, Message};
use crate::msgpack::Value;

/// Seconds from January 1 of year 1 (Go's zero time) to the Unix epoch.
const UNIX_EPOCH_SECONDS: i64 = 62_135_596_800;
const SECOND_NS: u64 = 1_000_000_000;

/// Returns `true` for a legacy token from before Consul 1.4, which has inline rules or no accessor ID.
pub(super) fn is_legacy(token: &Value) -> bool {
    let is_set = |field| token.field(field).bytes().is_some_and(|text| !text.is_empty());
    is_set("Rules") || !is_set("AccessorID")
}

impl Message for AclTokenRow {
    fn fields(&mut self, fields: &mut FieldVisitor<'_>) -> Option<()> {
        let mut accessor = std::mem::take(&mut self.accessor_text);
        if accessor.is_empty() {
            accessor = String::read(&self.accessor.write())?;
        }
        fields.field("AccessorID", &mut accessor)?;
        self.accessor = Bytes::read(&accessor.write())?;
        if accessor.contains(char::is_uppercase) {
            self.accessor_text = accessor;
        }
        fields.field("SecretID", &mut self.secret)?;
        fields.field("Description", &mut self.description)?;
        fields.field_with("Policies", &mut self.policies, LINKS_CODEC)?;
        fields.field_with("Roles", &mut self.roles, LINKS_CODEC)?;
        fields.field_with(
            "ServiceIdentities",
            &mut self.service_identities,
            SERVICE_IDENTITIES_CODEC,
        )?;
        fields.field_with("NodeIdentities", &mut self.node_identities, NODE_IDENTITIES_CODEC)?;
        fields.field("TemplatedPolicies", &mut self.templates)?;
        fields.field("Local", &mut self.local)?;
        fields.field("AuthMethod", &mut self.auth_method)?;
        fields.field_with(
            "CreateTime",
            &mut self.created_ns,
            (read_time, |ns| write_time(*ns)),
        )?;
        let write_expiration = |ns: &u64| match *ns {
            0 => Value::Nil,
            ns => write_time(ns),
        };
        fields.field_with(
            "ExpirationTime",
            &mut self.expires_ns,
            (read_time, write_expiration),
        )?;
        fields.field("CreateIndex", &mut self.create_index)?;
        fields.field("ModifyIndex", &mut self.modify_index)
    }
}

impl Message for AclPolicyRow {
    fn fields(&mut self, fields: &mut FieldVisitor<'_>) -> Option<()> {
        fields.field("ID", &mut self.id)?;
        fields.field("Name", &mut self.name)?;
        fields.field("Description", &mut self.description)?;
        fields.field("Rules", &mut self.rules)?;
        let mut is_null = self.datacenters.is_empty();
        fields.nullable("Datacenters", &mut self.datacenters, &mut is_null)?;
        // Exported policies need a `Hash` field, because Consul uses it as the key of its cache of parsed
        // rules.
        fields.add_hash();
        fields.field("CreateIndex", &mut self.create_index)?;
        fields.field("ModifyIndex", &mut self.modify_index)
    }
}

impl Message for AclRoleRow {
    fn fields(&mut self, fields: &mut FieldVisitor<'_>) -> Option<()> {
        fields.field("ID", &mut self.id)?;
        fields.field("Name", &mut self.name)?;
        fields.field("Description", &mut self.description)?;
        fields.field_with("Policies", &mut self.policies, LINKS_CODEC)?;
        fields.field_with(
            "ServiceIdentities",
            &mut self.service_identities,
            SERVICE_IDENTITIES_CODEC,
        )?;
        fields.field_with("NodeIdentities", &mut self.node_identities, NODE_IDENTITIES_CODEC)?;
        fields.field("TemplatedPolicies", &mut self.templates)?;
        fields.add_hash();
        fields.field("CreateIndex", &mut self.create_index)?;
        fields.field("ModifyIndex", &mut self.modify_index)
    }
}

impl Message for AclAuthMethodRow {
    fn fields(&mut self, fields: &mut FieldVisitor<'_>) -> Option<()> {
        fields.field("Name", &mut self.name)?;
        fields.field("Type", &mut self.r#type)?;
        fields.field("DisplayName", &mut self.display_name)?;
        fields.field("Description", &mut self.description)?;
        fields.field("MaxTokenTTL", &mut self.max_token_ttl_ns)?;
        fields.field("TokenLocality", &mut self.token_locality)?;
        fields.field("TokenNameFormat", &mut self.token_name_format)?;
        fields.field_with("Config", &mut self.config, JSON_CODEC)?;
        fields.field("CreateIndex", &mut self.create_index)?;
        fields.field("ModifyIndex", &mut self.modify_index)
    }
}

impl Message for AclBindingRuleRow {
    fn fields(&mut self, fields: &mut FieldVisitor<'_>) -> Option<()> {
        fields.field("ID", &mut self.id)?;
        fields.field("Description", &mut self.description)?;
        fields.field("AuthMethod", &mut self.auth_method)?;
        fields.field("Selector", &mut self.selector)?;
        fields.field("BindType", &mut self.bind_type)?;
        fields.field("BindName", &mut self.bind_name)?;
        fields.field_with("BindVars", &mut self.bind_vars_name, VARIABLES_CODEC)?;
        fields.field("CreateIndex", &mut self.create_index)?;
        fields.field("ModifyIndex", &mut self.modify_index)
    }
}

impl Message for AclTemplate {
    fn fields(&mut self, fields: &mut FieldVisitor<'_>) -> Option<()> {
        fields.field("TemplateName", &mut self.template)?;
        fields.field_with("TemplateVariables", &mut self.name, VARIABLES_CODEC)?;
        fields.field("Datacenters", &mut self.datacenters)
    }
}

/// Fields of a prepared query that Lictor stores together as one JSON object, under Consul's field names.
const QUERY_DEFINITION_FIELDS: [&str; 4] = ["Token", "Template", "Service", "DNS"];

impl Message for PreparedQueryRow {
    fn fields(&mut self, fields: &mut FieldVisitor<'_>) -> Option<()> {
        fields.field("ID", &mut self.id)?;
        fields.field("Name", &mut self.name)?;
        fields.field("Session", &mut self.session)?;
        match fields {
            FieldVisitor::Read(query) => {
                let part = |name: &str| (Value::from(name), query.field(name).clone());
                self.definition_json = (JSON_CODEC.0)(&Value::Map(QUERY_DEFINITION_FIELDS.map(part).into()))?;
                self.is_template = !query.field("Template").field("Type").text()?.is_empty();
            }
            FieldVisitor::Write(fields) => {
                if let Value::Map(parts) = (JSON_CODEC.1)(&self.definition_json) {
                    fields.extend(parts);
                }
            }
        }
        fields.field("CreateIndex", &mut self.create_index)?;
        fields.field("ModifyIndex", &mut self.modify_index)
    }
}

/// Codec for a list of policy or role IDs. Consul wraps each ID in a map with an `ID` field.
const LINKS_CODEC: Codec<Vec<Bytes>> = (
    |value| {
        Some(
            Vec::<AclLink>::read(value)?
                .into_iter()
                .map(|link| link.0)
                .collect(),
        )
    },
    |ids| Value::List(ids.iter().map(|id| AclLink(id.clone()).write()).collect()),
);

#[derive(Clone, Default)]
struct AclLink(Bytes);

impl Message for AclLink {
    fn fields(&mut self, fields: &mut FieldVisitor<'_>) -> Option<()> {
        fields.field("ID", &mut self.0)
    }
}

const SERVICE_IDENTITIES_CODEC: Codec<Vec<AclIdentity>> = (
    |value| {
        let services = Vec::<ServiceIdentity>::read(value)?;
        Some(services.into_iter().map(|service| service.0).collect())
    },
    |rows| {
        Value::List(
            rows.iter()
                .map(|row| ServiceIdentity(row.clone()).write())
                .collect(),
        )
    },
);

#[derive(Clone, Default)]
struct ServiceIdentity(AclIdentity);

impl Message for ServiceIdentity {
    fn fields(&mut self, fields: &mut FieldVisitor<'_>) -> Option<()> {
        fields.field("ServiceName", &mut self.0.name)?;
        fields.field("Datacenters", &mut self.0.datacenters)
    }
}

const NODE_IDENTITIES_CODEC: Codec<Vec<AclIdentity>> = (
    |value| {
        let nodes = Vec::<NodeIdentity>::read(value)?;
        Some(nodes.into_iter().map(|node| node.0).collect())
    },
    |rows| Value::List(rows.iter().map(|row| NodeIdentity(row.clone()).write()).collect()),
);

#[derive(Clone, Default)]
struct NodeIdentity(AclIdentity);

impl Message for NodeIdentity {
    fn fields(&mut self, fields: &mut FieldVisitor<'_>) -> Option<()> {
        fields.field("NodeName", &mut self.0.name)?;
        let mut datacenter = self.0.datacenters.concat();
        fields.field("Datacenter", &mut datacenter)?;
        self.0.datacenters = vec![datacenter];
        Some(())
    }
}

/// Codec for template variables: a map with the single key `Name`, or nil if the name is empty.
const VARIABLES_CODEC: Codec<String> = (
    |value| String::read(value.field("Name")),
    |name| match name.as_str() {
        "" => Value::Nil,
        name => Value::Map(vec![(Value::from("Name"), Value::from(name))]),
    },
);

/// Codec for a field that Lictor stores as JSON text and Consul stores as a `MessagePack` value.
const JSON_CODEC: Codec<String> = (
    |value| Some(value.to_json()?.to_string()),
    |text| serde_json::from_str(text).map_or(Value::Nil, |json| Value::from_json(&json)),
);

/// Decodes Go's binary time format into nanoseconds since the Unix epoch.
///
/// The format is a version byte, seconds since year 1, nanoseconds, and the zone offset in minutes. Nil and
/// Go's zero time decode to 0, which means "unset".
fn read_time(value: &Value) -> Option<u64> {
    let bytes = value.bytes()?;
    if bytes.is_empty() {
        return Some(0);
    }
    let (version, bytes) = bytes.split_first()?;
    let (seconds, bytes) = bytes.split_first_chunk()?;
    let (ns, zone) = bytes.split_first_chunk()?;
    // Version 2 adds a byte for the seconds of the zone offset. The timestamp is in UTC in both versions.
    if !matches!((version, zone.len()), (1, 2) | (2, 3)) {
        return None;
    }
    let seconds = i64::from_be_bytes(*seconds);
    if seconds == 0 {
        return Some(0);
    }
    let seconds = u64::try_from(seconds.checked_sub(UNIX_EPOCH_SECONDS)?).ok()?;
    seconds
        .checked_mul(SECOND_NS)?
        .checked_add(u32::from_be_bytes(*ns).into())
}

fn write_time(ns: u64) -> Value {
    let seconds = match ns {
        0 => 0,
        ns => i64::try_from(ns / SECOND_NS).unwrap_or_default() + UNIX_EPOCH_SECONDS,
    };
    let nanos = u32::try_from(ns % SECOND_NS).unwrap_or_default();
    let mut bytes = vec![1];
    bytes.extend_from_slice(&seconds.to_be_bytes());
    bytes.extend_from_slice(&nanos.to_be_bytes());
    // A zone offset of -1 means UTC.
    bytes.extend_from_slice(&[0xff; 2]);
    Value::Bytes(bytes)
}
