//! Validates one configuration source (a file, the flags or an `-hcl` fragment) against the schema, and
//! merges sources.
//!
//! This is the only place that applies Consul's weak typing: a one-element list is accepted for a scalar,
//! fractions are truncated for integer keys, and `null` means unset.

use std::collections::BTreeMap;
use std::sync::Arc;

use lictor_hcl::{Kind as HclKind, Position, Setting, Value};
use lictor_proto::go_compat;
use serde_json::{Map, Value as Json};

use crate::definition_schema::SERVICE;
use crate::error::{ConfigError, SourceLocation};
use crate::load::DefinitionValidators;
use crate::schema::{Key, ROOT, Support, ValueKind, closest};
use crate::{duration, hcl};

/// Number of characters of a mistyped value to show in an error: enough to locate the value, but too few to
/// leak a token.
const VALUE_PREVIEW_CHARS: usize = 16;

/// Warnings and key locations collected while the configuration files and flags are validated.
#[derive(Debug, Default)]
pub(crate) struct Diagnostics {
    /// Keys that were set but belong to features that Lictor does not implement.
    pub(crate) unsupported: Vec<String>,
    /// Other warnings, one line each.
    pub(crate) warnings: Vec<String>,
    /// The name of an `*_allowed_cidrs` key that allows all of IPv4 but not all of IPv6. Lictor does not
    /// enforce these keys, so this is an error if the agent binds an IPv6 address.
    pub(crate) ipv4_only: Option<String>,
    /// The file or flag, and the position in it, where each key was last set. Indexed by the key's full name,
    /// such as `ports.http`.
    locations: BTreeMap<String, SourceLocation>,
}

impl Diagnostics {
    /// Adds a file location to an error whose message starts with the name of a key that was set in a file.
    pub(crate) fn with_location(&self, error: ConfigError) -> ConfigError {
        let ConfigError::Invalid(message) = error else {
            return error;
        };
        let key = message.split([':', ' ']).next().unwrap_or_default();
        // Errors about TLS keys say `tls_min_version` for `tls.defaults.tls_min_version`, so also match the
        // last components of a key's full name.
        let matches_key = |name: &str| {
            name.strip_suffix(key)
                .is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
        };
        match self.locations.iter().find(|(name, _)| matches_key(name)) {
            Some((_, location)) if location.position.is_some() => ConfigError::InvalidAt {
                location: location.clone(),
                message,
            },
            _ => ConfigError::Invalid(message),
        }
    }
}

/// Validates one configuration file, fragment or set of flags, and normalizes it for [`merge`]: keys get
/// their schema names, `service` and `check` move to `services` and `checks` with the HTTP API's field names,
/// and repeated HCL blocks are combined.
pub(crate) fn check(
    origin: &str,
    value: Value,
    validators: Option<DefinitionValidators>,
    diagnostics: &mut Diagnostics,
) -> Result<Map<String, Json>, ConfigError> {
    let mut checker = Checker {
        origin: origin.into(),
        validators,
        is_definition: false,
        diagnostics,
    };
    checker.object(value, ROOT, "")
}

/// Merges `over` into `base`. Lists are concatenated, maps are merged recursively, and other values are
/// replaced.
pub(crate) fn merge(base: &mut Map<String, Json>, over: Map<String, Json>) {
    for (name, new) in over {
        match (base.get_mut(&name), new) {
            (Some(Json::Object(old)), Json::Object(new)) => merge(old, new),
            (Some(Json::Array(old)), Json::Array(new)) => old.extend(new),
            (_, new) => {
                base.insert(name, new);
            }
        }
    }
}

struct Checker<'a> {
    origin: Arc<str>,
    validators: Option<DefinitionValidators>,
    /// Whether the current object is part of a service or check definition.
    is_definition: bool,
    diagnostics: &'a mut Diagnostics,
}

type Result<T, E = ConfigError> = std::result::Result<T, E>;

impl Checker<'_> {
    fn object(&mut self, value: Value, keys: &'static [Key], path: &str) -> Result<Map<String, Json>> {
        let mut checked = Map::new();
        let settings = match value.kind {
            HclKind::Null => Vec::new(),
            HclKind::Object(settings) => settings,
            // HCL parses a repeated block, such as two `ports { ... }` blocks, as a list. Merge its items
            // into one object.
            HclKind::List(parts) => {
                for part in parts {
                    merge(&mut checked, self.object(part, keys, path)?);
                }
                return Ok(checked);
            }
            _ => return Err(self.type_error(&value, path, "an object")),
        };
        let mut known = Vec::with_capacity(settings.len());
        for setting in settings {
            match keys.iter().position(|key| key.matches(&setting.name)) {
                Some(at) => known.push((at, setting)),
                None => return Err(self.unknown_key_error(&setting, keys, path)),
            }
        }
        // Process keys in schema order, so that the result does not depend on their order in the file, as in
        // Consul.
        known.sort_by_key(|(at, _)| *at);
        for (at, setting) in known {
            self.entry(&keys[at], setting.value, path, &mut checked)?;
        }
        if self.is_definition {
            for key in keys {
                if let Some(default) = key.default {
                    let value = checked.entry(api_name(key.name));
                    value.or_insert_with(|| serde_json::from_str(default).unwrap_or_default());
                }
            }
        }
        Ok(checked)
    }

    fn entry(&mut self, key: &Key, value: Value, path: &str, checked: &mut Map<String, Json>) -> Result<()> {
        let path = dotted(path, key.name);
        if value.kind == HclKind::Null {
            return Ok(());
        }
        match key.support {
            Support::Implemented => {}
            Support::Silent => return Ok(()),
            Support::Ignored | Support::Rejected(_) => {
                let at = value.at;
                let value = hcl::json(value.kind);
                // Lictor does not enforce the `*_allowed_cidrs` keys. One that allows all networks restricts
                // nothing, so it is safe to ignore.
                let has = |network: &str| {
                    value == network
                        || value
                            .as_array()
                            .is_some_and(|all| all.iter().any(|one| one == network))
                };
                // An unsupported key is reported only if its value enables something. The two `disable_` keys below are
                // always reported, because for them `false` is the value that enables the feature.
                if key.name.ends_with("_allowed_cidrs") && has("0.0.0.0/0") {
                    if !has("::/0") {
                        self.diagnostics.ipv4_only = Some(path);
                    }
                } else if is_enabled(&value)
                    || ["disable_remote_exec", "disable_kv_key_validation"].contains(&key.name)
                {
                    match key.support {
                        Support::Rejected(message) => {
                            return Err(self.error_at(at, format!("{path}: {message}")));
                        }
                        _ if self.diagnostics.unsupported.contains(&path) => {}
                        _ => self.diagnostics.unsupported.push(path),
                    }
                }
                return Ok(());
            }
        }
        if !self.is_definition {
            self.diagnostics
                .locations
                .insert(path.clone(), self.location(value.at));
        }
        let name = match key.kind {
            ValueKind::Definitions(plural, _) | ValueKind::Objects(plural, _) => plural,
            _ => key.name,
        };
        let name = if self.is_definition {
            api_name(name)
        } else {
            name.to_owned()
        };
        if matches!(key.kind, ValueKind::Named(_)) && checked.contains_key(&name) {
            return Err(self.type_error(&value, &path, "exactly one named block"));
        }
        let value = self.value(value, key.kind, &path)?;
        merge(checked, Map::from_iter([(name, value)]));
        Ok(())
    }

    fn value(&mut self, value: Value, kind: ValueKind, path: &str) -> Result<Json> {
        let Value { at, kind: hcl_kind } = value;
        Ok(match (kind, hcl_kind) {
            (ValueKind::Any, hcl_kind) => hcl::json(hcl_kind),
            (ValueKind::Object(keys), kind) => self.object(Value { at, kind }, keys, path)?.into(),
            (ValueKind::Service, kind) => self.object(Value { at, kind }, SERVICE, path)?.into(),
            (ValueKind::Objects(_, keys), hcl_kind) => {
                let objects = objects(at, hcl_kind).map(|value| Ok(self.object(value, keys, path)?.into()));
                Json::Array(objects.collect::<Result<_>>()?)
            }
            (ValueKind::Definitions(plural, keys), hcl_kind) => {
                let definitions =
                    objects(at, hcl_kind).map(|value| self.definition(value, plural, keys, path));
                Json::Array(definitions.collect::<Result<_>>()?)
            }
            (ValueKind::Texts, HclKind::List(items)) => {
                let texts = items
                    .into_iter()
                    .map(|item| self.value(item, ValueKind::Text, path));
                Json::Array(texts.collect::<Result<_>>()?)
            }
            (ValueKind::Texts, kind) => {
                Json::Array(vec![self.value(Value { at, kind }, ValueKind::Text, path)?])
            }
            (ValueKind::Map(inner), HclKind::Object(settings)) => {
                let mut map = Map::new();
                for Setting { name, value, .. } in settings {
                    let value = self.value(value, *inner, &dotted(path, &name))?;
                    merge(&mut map, Map::from_iter([(name, value)]));
                }
                map.into()
            }
            (ValueKind::Map(_), HclKind::List(parts)) => {
                let mut map = Map::new();
                for part in parts {
                    if let Json::Object(part) = self.value(part, kind, path)? {
                        merge(&mut map, part);
                    }
                }
                map.into()
            }
            (ValueKind::Named(keys), HclKind::Object(mut settings)) if settings.len() == 1 => {
                self.object(settings.remove(0).value, keys, path)?.into()
            }
            (_, HclKind::List(mut items)) if items.len() == 1 => self.value(items.remove(0), kind, path)?,
            (ValueKind::Bool, HclKind::Bool(value)) => value.into(),
            (ValueKind::Int | ValueKind::Number, HclKind::Integer(number)) => number.into(),
            (ValueKind::Number, HclKind::Float(number)) => number.into(),
            #[expect(
                clippy::cast_possible_truncation,
                reason = "fractions are truncated as in Consul, and the cast saturates"
            )]
            (ValueKind::Int, HclKind::Float(number)) => (number as i64).into(),
            (ValueKind::Text, HclKind::Null) => "".into(),
            (ValueKind::Text, HclKind::Text(text)) => text.into(),
            (ValueKind::Duration, HclKind::Text(text)) => {
                if !text.is_empty() && go_compat::parse_duration(&text).is_err() {
                    return Err(self.error_at(
                        at,
                        format!("{path}: {}", duration::invalid_duration_message(&text)),
                    ));
                }
                text.into()
            }
            (kind, hcl_kind) => {
                return Err(self.type_error(&Value { at, kind: hcl_kind }, path, expected_value(kind)));
            }
        })
    }

    /// Converts a service or check definition to the JSON format of the HTTP API, and validates it if
    /// validators are set.
    fn definition(&mut self, value: Value, plural: &str, keys: &'static [Key], path: &str) -> Result<Json> {
        let at = value.at;
        self.is_definition = true;
        let parsed = self.object(value, keys, path).map(Json::Object);
        self.is_definition = false;
        let parsed = parsed?;
        let Some(validators) = self.validators else {
            return Ok(parsed);
        };
        let (label, validate) = match plural {
            "services" => ("service", validators.service),
            _ => ("check", validators.check),
        };
        match validate(&parsed) {
            Ok(()) => Ok(parsed),
            Err(message) => {
                let name = parsed
                    .get("Name")
                    .or(parsed.get("ID"))
                    .map(|name| format!(" {name}"));
                Err(self.error_at(at, format!("{label}{}: {message}", name.unwrap_or_default())))
            }
        }
    }

    fn unknown_key_error(&self, setting: &Setting, keys: &[Key], path: &str) -> ConfigError {
        let suggestion = closest(keys, &setting.name.to_ascii_lowercase());
        let hint = suggestion.map(|name| format!(" (did you mean {name:?}?)"));
        let name = dotted(path, &setting.name);
        let message = format!("unknown configuration key {name:?}{}", hint.unwrap_or_default());
        self.error_at(setting.at, message)
    }

    fn type_error(&self, value: &Value, path: &str, expected: &str) -> ConfigError {
        let found = match &value.kind {
            // Do not quote a string that stands in place of an object. It may be a secret, as in `tokens = "SECRET"`,
            // and this message is logged.
            HclKind::Text(_) if expected.contains("object") => "a string".to_owned(),
            HclKind::Text(text) => match text.char_indices().nth(VALUE_PREVIEW_CHARS) {
                Some((end, _)) => format!("{:?}...", &text[..end]),
                None => format!("{text:?}"),
            },
            HclKind::List(_) => "a list".to_owned(),
            HclKind::Object(_) => "an object".to_owned(),
            single => hcl::json(single.clone()).to_string(),
        };
        let key = if path.is_empty() {
            "the configuration"
        } else {
            path
        };
        self.error_at(value.at, format!("{key} must be {expected}, not {found}"))
    }

    fn error_at(&self, at: Position, message: String) -> ConfigError {
        let location = self.location(at);
        ConfigError::InvalidAt { location, message }
    }

    fn location(&self, at: Position) -> SourceLocation {
        SourceLocation {
            origin: Arc::clone(&self.origin),
            position: Some(at).filter(|at| at.line > 0),
        }
    }
}

fn dotted(path: &str, name: &str) -> String {
    if path.is_empty() {
        name.to_owned()
    } else {
        format!("{path}.{name}")
    }
}

/// Iterates over a single value or the items of a list, skipping nulls.
fn objects(at: Position, hcl_kind: HclKind) -> impl Iterator<Item = Value> {
    let all = match hcl_kind {
        HclKind::List(items) => items,
        kind => vec![Value { at, kind }],
    };
    all.into_iter().filter(|value| value.kind != HclKind::Null)
}

/// Converts a configuration key to its API field name: `enable_tag_override` becomes `EnableTagOverride`.
fn api_name(name: &str) -> String {
    let word = |word: &str| match word {
        "ai" | "grpc" | "http" | "id" | "os" | "tcp" | "tls" | "ttl" | "udp" => word.to_ascii_uppercase(),
        _ => word[..1].to_ascii_uppercase() + &word[1..],
    };
    name.split('_').map(word).collect()
}

/// Returns whether a value tries to enable an unsupported feature. `null`, `false`, numbers below 1 (such as
/// port -1) and empty strings, lists and objects do not.
fn is_enabled(value: &Json) -> bool {
    match value {
        Json::Null => false,
        Json::Bool(on) => *on,
        Json::Number(number) => number.as_i64().is_none_or(|number| number > 0),
        Json::String(text) => !text.is_empty(),
        Json::Array(items) => items.iter().any(is_enabled),
        Json::Object(map) => map.values().any(is_enabled),
    }
}

/// Describes a valid value of `kind`, for type errors.
fn expected_value(kind: ValueKind) -> &'static str {
    match kind {
        ValueKind::Bool => "true or false",
        ValueKind::Int => "an integer",
        ValueKind::Number => "a number",
        ValueKind::Duration => "a quoted duration such as \"10s\"",
        ValueKind::Map(_) => "an object",
        ValueKind::Named(_) => "exactly one named block",
        _ => "a quoted string",
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::ConfigFormat;

    fn checked(text: &str) -> std::result::Result<Json, String> {
        let value = hcl::parse(text, ConfigFormat::Hcl).expect("test input should be valid HCL");
        let checked = check("f", value, None, &mut Diagnostics::default());
        checked.map(Json::Object).map_err(|error| error.to_string())
    }

    #[test]
    fn errors_name_location_value_and_expected_type() {
        for (text, expected) in [
            (
                "ports {\n htpp = 1\n}",
                "f: line 2, column 2: unknown configuration key \"ports.htpp\" (did you mean \"http\"?)",
            ),
            (
                "server = \"yes\"",
                "f: line 1, column 10: server must be true or false, not \"yes\"",
            ),
            (
                "ports { http = \"8500\" }",
                "f: line 1, column 16: ports.http must be an integer, not \"8500\"",
            ),
            ("ports = 5", "f: line 1, column 9: ports must be an object, not 5"),
            (
                "node_meta = { a = 1 }",
                "f: line 1, column 19: node_meta.a must be a quoted string, not 1",
            ),
            (
                "service = 1",
                "f: line 1, column 11: service must be an object, not 1",
            ),
            (
                "service {\n name = \"a\"\n prot = 80\n}",
                "f: line 3, column 2: unknown configuration key \"service.prot\" (did you mean \"port\"?)",
            ),
            (
                "check { ttl = \"10x\" }",
                "f: line 1, column 15: check.ttl: \"10x\" is not a valid duration (examples: 10s, \
                 1m30s, 1.5h)",
            ),
            (
                "encrypt = [\"a\", \"b\"]",
                "f: line 1, column 11: encrypt must be a quoted string, not a list",
            ),
            (
                "bootstrap = \"01234567-89ab-cdef-0123\"",
                "f: line 1, column 13: bootstrap must be true or false, not \"01234567-89ab-cd\"...",
            ),
        ] {
            assert_eq!(checked(text), Err(expected.to_owned()));
        }
    }

    #[test]
    fn unsupported_keys_are_reported_once_and_only_when_enabled() {
        let mut diagnostics = Diagnostics::default();
        let value = json!({
            "segments": null, "connect": {"enabled": true}, "peering": {"enabled": false},
            "ports": {"grpc_tls": 8503, "grpc": -1}, "version": "1.22.0", "ui_dir": "",
        });
        for origin in ["a", "b"] {
            check(origin, hcl::from_json(value.clone()), None, &mut diagnostics)
                .expect("all keys should be in the schema");
        }

        assert_eq!(diagnostics.unsupported, ["ports.grpc_tls", "connect"]);
    }

    #[test]
    fn repeated_blocks_are_one_object_or_a_list() {
        let text = "ports { http = 1 } ports { https = 2 } service { name = \"a\" } service { Name = \"b\" }";

        assert_eq!(
            checked(text),
            Ok(json!({"ports": {"http": 1, "https": 2}, "services": [{"Name": "a"}, {"Name": "b"}]}))
        );
    }

    #[test]
    fn values_are_weakly_typed_as_in_consul() {
        for (text, expected) in [
            (
                r#"{"log_level": ["info"], "ports": [{"http": [80.7]}], "retry_join": [["x"], null], "node_meta": {"a": null, "b": ["c"]}}"#,
                json!({"log_level": "info", "ports": {"http": 80}, "retry_join": ["x", ""], "node_meta": {"a": "", "b": "c"}}),
            ),
            (
                "log_rotate_bytes = 1e10 http_config { response_headers { a = [\"b\"] } }",
                json!({"log_rotate_bytes": 10_000_000_000_i64, "http_config": {"response_headers": {"a": "b"}}}),
            ),
            (
                r#"{"services": [[{"name": ["a"], "port": [80], "tags": [["t"]], "enable_tag_override": [true]}], null]}"#,
                json!({"services": [{"Name": "a", "Port": 80, "Tags": ["t"], "EnableTagOverride": true}]}),
            ),
            (
                r#"{"check": {"http": ["http://x"], "interval": ["10s"], "args": [["sh"]], "header": {"x_y": ["z"]}}}"#,
                json!({"checks": [{"Interval": "10s", "Args": ["sh"], "HTTP": "http://x", "Header": {"x_y": ["z"]}}]}),
            ),
        ] {
            assert_eq!(checked(text), Ok(expected), "{text}");
        }
    }

    #[test]
    fn definitions_use_api_field_names_and_keep_user_map_keys() {
        let text = r#"service {
            name = "web" id = "w1" meta { some_key = "v" } weights { passing = 2 }
            tagged_addresses { my_lan { address = "a" port = 1 } }
            check { id = "c1" ttl = "30s" tls_skip_verify = true }
            checks = [{ id = "c2" deregister_critical_service_after = "1m" }]
            proxy { destination_service_name = "x" config { a_b { c = 1 } } upstreams { local_bind_port = 1 } }
            connect { sidecar_service { enable_tag_override = true } }
        }"#;

        let expected = json!({"services": [{
            "Name": "web", "ID": "w1", "Meta": {"some_key": "v"}, "Weights": {"Passing": 2, "Warning": 1},
            "TaggedAddresses": {"my_lan": {"Address": "a", "Port": 1}},
            "Checks": [{"ID": "c2", "DeregisterCriticalServiceAfter": "1m"}, {"ID": "c1", "TTL": "30s", "TLSSkipVerify": true}],
            "Proxy": {"DestinationServiceName": "x", "Config": {"a_b": {"c": 1}}, "Upstreams": [{"LocalBindPort": 1}]},
            "Connect": {"SidecarService": {"EnableTagOverride": true}},
        }]});
        assert_eq!(checked(text), Ok(expected));
    }

    #[test]
    fn unsupported_security_keys_are_rejected() {
        for text in [
            "serf_lan_allowed_cidrs = [\"10.0.0.0/8\"]",
            "auto_config { enabled = true }",
            "acl { msp_disable_bootstrap = true }",
        ] {
            assert!(
                checked(text).is_err_and(|error| error.starts_with("f: line 1, ")),
                "{text}"
            );
        }
        let disabled = "serf_wan_allowed_cidrs = [] auto_config { enabled = false }";
        assert_eq!(checked(disabled), Ok(json!({"auto_config": {}})));
    }

    #[test]
    fn later_sources_override_values_and_append_to_lists() {
        let mut base = json!({"node_name": "a", "ports": {"http": 1, "https": 2}, "retry_join": ["x"]});
        let over = json!({"node_name": "b", "ports": {"http": 3}, "retry_join": ["y"]});

        merge(
            base.as_object_mut().expect("value should be a JSON object"),
            over.as_object().expect("value should be a JSON object").clone(),
        );

        assert_eq!(
            base,
            json!({"node_name": "b", "ports": {"http": 3, "https": 2}, "retry_join": ["x", "y"]})
        );
    }
}
