//! Resolves the `acl` block and the legacy `acl_*` keys.

use std::time::Duration;

use lictor_proto::settings::{AclSettings, DownPolicy};

use crate::merged_config::MergedConfig;
use crate::resolve_settings::{Result, invalid};
use crate::runtime_config::{AgentTokens, RuntimeConfig};

/// Returns the agent's own tokens. As in Consul, they apply even if ACLs are disabled here, because the servers may have
/// them enabled.
pub(crate) fn resolve_tokens(merged: &MergedConfig) -> AgentTokens {
    let keys: [(_, &[_]); 6] = [
        ("agent", &["acl.tokens.agent", "acl_agent_token"]),
        (
            "agent_recovery",
            &[
                "acl.tokens.agent_recovery",
                "acl.tokens.agent_master",
                "acl_agent_master_token",
            ],
        ),
        (
            "config_file_service_registration",
            &["acl.tokens.config_file_service_registration"],
        ),
        ("default", &["acl.tokens.default", "acl_token"]),
        ("dns", &["acl.tokens.dns"]),
        (
            "replication",
            &["acl.tokens.replication", "acl_replication_token"],
        ),
    ];
    let secrets = keys.into_iter().filter_map(|(kind, keys)| {
        let secret = keys.iter().find_map(|key| merged.text(key));
        Some((kind, secret.filter(|secret| !secret.is_empty())?.to_owned()))
    });
    AgentTokens(secrets.collect())
}

/// Returns the ACL settings, or `None` if ACLs are disabled.
pub(crate) fn resolve_acl(merged: &MergedConfig) -> Result<Option<AclSettings>> {
    // As in Consul, setting `acl_datacenter` enables ACLs by default.
    let has_acl_datacenter = merged.text("acl_datacenter").is_some();
    if !merged.flag("acl.enabled").unwrap_or(has_acl_datacenter) {
        return Ok(None);
    }
    let text = |new: &str, old: &str| {
        merged
            .text(new)
            .or(merged.text(old))
            .unwrap_or_default()
            .to_owned()
    };
    let allows_by_default = match &*text("acl.default_policy", "acl_default_policy") {
        "" | "allow" => true,
        "deny" => false,
        other => {
            return invalid(format!(
                "acl.default_policy: invalid value {other:?}; expected \"allow\" or \"deny\""
            ));
        }
    };
    let management = match text("acl.tokens.initial_management", "acl.tokens.master") {
        none if none.is_empty() => text("acl_master_token", "acl_master_token"),
        some => some,
    };
    let key_list_policy = merged.flag("acl.enable_key_list_policy");
    Ok(Some(AclSettings {
        default_allow: allows_by_default,
        enable_key_list_policy: key_list_policy
            .or(merged.flag("acl_enable_key_list_policy"))
            .unwrap_or(false),
        initial_management: management,
        bootstrap_reset: merged.path("data_dir").map(|dir| dir.join("acl-bootstrap-reset")),
        persist_tokens: merged.is_enabled("acl.enable_token_persistence"),
        token_ttl: cache_ttl(merged)?,
        down_policy: match &*text("acl.down_policy", "acl_down_policy") {
            "allow" => DownPolicy::Allow,
            "deny" => DownPolicy::Deny,
            "" | "extend-cache" => DownPolicy::ExtendCache,
            "async-cache" => DownPolicy::AsyncCache,
            other => {
                return invalid(format!(
                    "acl.down_policy: invalid value {other:?}; expected allow, deny, extend-cache or \
                     async-cache"
                ));
            }
        },
    }))
}

/// Checks the settings of a server whose primary datacenter is another one.
pub(crate) fn check_secondary(mut config: RuntimeConfig) -> Result<RuntimeConfig> {
    let Some(primary) = config.acl_primary().filter(|_| config.server) else {
        return Ok(config);
    };
    let merged = &config.merged;
    // As in Consul, setting the deprecated `acl_replication_token` also enables replication.
    let is_enabled = merged.text("acl_replication_token").is_some()
        || (merged.flag("acl.enable_token_replication"))
            .or(merged.flag("enable_acl_replication"))
            .unwrap_or(false);
    if !is_enabled {
        return invalid(format!(
            "acl.enable_token_replication: must be true, because primary_datacenter is {primary:?}; Lictor resolves tokens \
             only from its own replicas"
        ));
    }
    if (config.acl.as_ref()).is_some_and(|acl| !acl.initial_management.is_empty()) {
        let text = format!(
            "acl.tokens.initial_management has no effect, because the tokens come from the primary datacenter {primary}"
        );
        config.warnings.push(text);
    }
    Ok(config)
}

/// Returns how long a client agent caches a resolved token. A token is cached together with its policies and
/// roles, so the shortest configured TTL applies.
fn cache_ttl(merged: &MergedConfig) -> Result<Duration> {
    let token_ttl = match merged.text("acl_ttl") {
        Some(_) => "acl_ttl",
        None => "acl.token_ttl",
    };
    let mut shortest = merged.duration(token_ttl)?;
    for name in ["acl.policy_ttl", "acl.role_ttl"] {
        if merged.text(name).is_some() {
            shortest = shortest.min(merged.duration(name)?);
        }
    }
    Ok(shortest)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn read(merged: &Value) -> std::result::Result<AclSettings, String> {
        let merged = MergedConfig::new(
            merged
                .as_object()
                .expect("configuration should be a JSON object")
                .clone(),
        );
        let acl_config = resolve_acl(&merged).map_err(|error| error.to_string());
        acl_config.map(|acl_config| acl_config.expect("ACLs should be enabled"))
    }

    #[test]
    fn cache_ttl_is_shortest_configured_ttl() {
        for (acl, seconds) in [
            (json!({"enabled": true}), 30),
            (json!({"enabled": true, "token_ttl": "60s"}), 60),
            (json!({"enabled": true, "policy_ttl": "5s"}), 5),
            (json!({"enabled": true, "policy_ttl": "60s", "role_ttl": "7s"}), 7),
        ] {
            let acl_config = read(&json!({ "acl": acl })).expect("configuration should be valid");
            assert_eq!(acl_config.token_ttl, Duration::from_secs(seconds), "{acl}");
        }
    }

    #[test]
    fn secondary_server_needs_token_replication() {
        let resolve = |is_server: bool, extra: Value| {
            let mut keys = json!({"acl": {"enabled": true}, "datacenter": "dc2", "primary_datacenter": "DC1", "server": is_server});
            let keys = keys.as_object_mut().unwrap();
            keys.extend(extra.as_object().unwrap().clone());
            let config = crate::resolve_settings::resolve(keys.clone(), Vec::new(), Vec::new(), true);
            let primary = config.map(|config| config.acl_primary().map(str::to_owned));
            primary.map_err(|error| error.to_string())
        };
        let secondary = Ok(Some("dc1".to_owned()));

        let error = resolve(true, json!({})).unwrap_err();
        assert!(error.starts_with("acl.enable_token_replication: "), "{error}");
        for extra in [
            json!({"acl": {"enabled": true, "enable_token_replication": true}}),
            json!({"enable_acl_replication": true}),
            json!({"acl_replication_token": "secret"}),
        ] {
            assert_eq!(resolve(true, extra), secondary);
        }
        assert_eq!(resolve(false, json!({})), secondary);
        assert_eq!(resolve(true, json!({"acl": {"enabled": false}})), Ok(None));
        assert_eq!(resolve(true, json!({"primary_datacenter": "DC2"})), Ok(None));
    }
}
