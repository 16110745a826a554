//! Resolves the `acl` block and the legacy `acl_*` keys.

use std::time::Duration;

use super::given::Given;
use super::resolve::{Result, invalid};
use super::runtime::{Access, DownPolicy};

/// Returns the ACL settings, or `None` if ACLs are disabled.
pub(super) fn control(given: &Given) -> Result<Option<Access>> {
    // As in Consul, setting `acl_datacenter` enables ACLs by default.
    let named = given.text("acl_datacenter").is_some();
    if !given.flag("acl.enabled").unwrap_or(named) {
        return Ok(None);
    }
    let text = |new: &str, old: &str| given.text(new).or(given.text(old)).unwrap_or_default().to_owned();
    refuse_foreign_tokens(given)?;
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
    let guards_lists = given.flag("acl.enable_key_list_policy");
    Ok(Some(Access {
        allows_by_default,
        guards_lists: guards_lists
            .or(given.flag("acl_enable_key_list_policy"))
            .unwrap_or(false),
        initial_management: management,
        tokens: [
            ("agent", text("acl.tokens.agent", "acl_agent_token")),
            (
                "agent_recovery",
                match text("acl.tokens.agent_recovery", "acl.tokens.agent_master") {
                    none if none.is_empty() => text("acl_agent_master_token", "acl_agent_master_token"),
                    some => some,
                },
            ),
            (
                "config_file_service_registration",
                text(
                    "acl.tokens.config_file_service_registration",
                    "acl.tokens.config_file_service_registration",
                ),
            ),
            ("default", text("acl.tokens.default", "acl_token")),
        ]
        .into_iter()
        .filter(|(_, token)| !token.is_empty())
        .collect(),
        keeps_tokens: given.is_on("acl.enable_token_persistence"),
        known_for: known_for(given)?,
        when_down: match &*text("acl.down_policy", "acl_down_policy") {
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

/// Rejects a primary datacenter other than the local one. ACLs are not replicated, so the primary's tokens
/// would be unknown here, and any client could bootstrap a management token.
fn refuse_foreign_tokens(given: &Given) -> Result<()> {
    let Some(primary) = given.text("primary_datacenter").or(given.text("acl_datacenter")) else {
        return Ok(());
    };
    let own = given.text("datacenter").unwrap_or_default();
    if own.eq_ignore_ascii_case(primary) {
        return Ok(());
    }
    invalid(format!(
        "primary_datacenter: ACL replication from datacenter {primary:?} is not supported; remove \
         this key and create separate tokens and policies in {own:?}"
    ))
}

/// Returns how long a client agent caches a resolved token. A token is cached together with its policies and
/// roles, so the shortest configured TTL applies.
fn known_for(given: &Given) -> Result<Duration> {
    let token_ttl = match given.text("acl_ttl") {
        Some(_) => "acl_ttl",
        None => "acl.token_ttl",
    };
    let mut least = given.duration(token_ttl)?;
    for name in ["acl.policy_ttl", "acl.role_ttl"] {
        if given.text(name).is_some() {
            least = least.min(given.duration(name)?);
        }
    }
    Ok(least)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn read(given: &Value) -> std::result::Result<Access, String> {
        let given = Given::new(
            given
                .as_object()
                .expect("configuration should be a JSON object")
                .clone(),
        );
        let access = control(&given).map_err(|error| error.to_string());
        access.map(|access| access.expect("ACLs should be enabled"))
    }

    #[test]
    fn nothing_of_a_token_gets_older_than_it_may() {
        for (acl, seconds) in [
            (json!({"enabled": true}), 30),
            (json!({"enabled": true, "token_ttl": "60s"}), 60),
            (json!({"enabled": true, "policy_ttl": "5s"}), 5),
            (json!({"enabled": true, "policy_ttl": "60s", "role_ttl": "7s"}), 7),
        ] {
            let access = read(&json!({ "acl": acl })).expect("configuration should be valid");
            assert_eq!(access.known_for, Duration::from_secs(seconds), "{acl}");
        }
    }

    #[test]
    fn a_datacenter_goes_by_its_own_tokens_alone() {
        let of = |primary: &str| json!({"acl": {"enabled": true}, "datacenter": "dc2", "primary_datacenter": primary});

        assert!(read(&of("DC2")).is_ok());
        let refused = read(&of("dc1")).expect_err("a remote primary datacenter should be rejected");
        assert!(refused.starts_with("primary_datacenter: "), "{refused}");
    }
}
