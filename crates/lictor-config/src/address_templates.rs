//! Expands the go-sockaddr templates in address settings, before any other code reads those settings.

use lictor_discovery::{HostNetwork, expand_template, is_provider_entry};
use serde_json::{Map, Value};

use crate::error::ConfigError;
use crate::resolve_settings::{Result, invalid};

/// The settings that may contain templates. Each is a string or a list of strings.
const KEYS: [&str; 18] = [
    "addresses.dns",
    "addresses.http",
    "addresses.https",
    "advertise_addr",
    "advertise_addr_ipv4",
    "advertise_addr_ipv6",
    "advertise_addr_wan",
    "advertise_addr_wan_ipv4",
    "advertise_addr_wan_ipv6",
    "bind_addr",
    "client_addr",
    "recursors",
    "retry_join",
    "retry_join_wan",
    "serf_lan",
    "serf_wan",
    "start_join",
    "start_join_wan",
];

/// Replaces each template in `settings` with its result. In a list, each address becomes an element of its own.
///
/// As in Consul, a setting whose template selects no address has its default, except for `bind_addr` and
/// `client_addr`.
pub(crate) fn expand_all(settings: &mut Map<String, Value>, warnings: &mut Vec<String>) -> Result<()> {
    let mut host = None;
    for key in KEYS {
        let value = match key.split_once('.') {
            Some((object, field)) => settings.get_mut(object).and_then(|object| object.get_mut(field)),
            None => settings.get_mut(key),
        };
        match value {
            Some(Value::String(text)) if text.contains("{{") => {
                *text = expand(key, text, &mut host)?.join(" ");
                if text.is_empty() && key == "bind_addr" {
                    return invalid(
                        "bind_addr cannot be empty: the template matches no address of this host",
                    );
                }
                if text.is_empty() {
                    warnings.push(format!("{key}: the template matches no address of this host"));
                }
                if text.is_empty() && key == "client_addr" {
                    // A list without addresses. An empty string would select the default.
                    text.push(' ');
                }
            }
            Some(Value::Array(entries)) => {
                for entry in std::mem::take(entries) {
                    match entry.as_str().filter(|text| is_template(text)) {
                        Some(text) => {
                            entries.extend(expand(key, text, &mut host)?.into_iter().map(Value::from));
                        }
                        None => entries.push(entry),
                    }
                }
            }
            _ => {}
        }
    }
    Ok(())
}

/// Returns whether an entry of a list has a template. The secret of a provider may contain `{{` by chance.
fn is_template(entry: &str) -> bool {
    entry
        .split_once("{{")
        .is_some_and(|(before, _)| !is_provider_entry(before))
}

/// Returns the addresses that `template` selects. Reads the interfaces into `host` if that is still `None`.
fn expand(key: &str, template: &str, host: &mut Option<HostNetwork>) -> Result<Vec<String>> {
    let host = match host {
        Some(host) => host,
        None => host.insert(HostNetwork::current().map_err(|error| {
            ConfigError::Invalid(format!("{key}: failed to list the network interfaces: {error}"))
        })?),
    };
    match expand_template(template, host) {
        Ok(text) => Ok(text.split_whitespace().map(str::to_owned).collect()),
        Err(error) => invalid(format!("{key}: invalid address template: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::{ConfigSources, RuntimeConfig};

    const LOOPBACK: &str =
        r#"{{ GetAllInterfaces | include "network" "127.0.0.1/8" | limit 1 | attr "address" }}"#;
    const NO_ADDRESS: &str = r#"{{ GetInterfaceIP "^$" }}"#;

    fn load(flags: &serde_json::Value) -> Result<RuntimeConfig, String> {
        let sources = ConfigSources {
            flags: flags.as_object().unwrap().clone(),
            dev: true,
            ..ConfigSources::default()
        };
        sources.load().map_err(|error| error.to_string())
    }

    #[test]
    fn templates_are_expanded_in_strings_and_lists() {
        let config = load(&json!({
            "bind_addr": "0.0.0.0", "advertise_addr": format!(" {LOOPBACK}\n"), "serf_lan": LOOPBACK,
            "client_addr": format!("{LOOPBACK} ::1"), "addresses": {"http": NO_ADDRESS},
            "recursors": [format!("{LOOPBACK} {LOOPBACK}:54")],
            "retry_join": [format!("{LOOPBACK}:1 b"), NO_ADDRESS, "provider=aws key={{"], "start_join": [LOOPBACK],
        }))
        .unwrap();

        assert_eq!(config.advertise_addr.to_string(), "127.0.0.1");
        assert_eq!(config.join_bind_addr.to_string(), "127.0.0.1");
        assert_eq!(
            format!("{:?}", config.dns.settings.recursors),
            "[127.0.0.1:53, 127.0.0.1:54]"
        );
        let http: Vec<_> = config.http.iter().map(ToString::to_string).collect();
        assert_eq!(http, ["127.0.0.1:8500", "[::1]:8500"]);
        assert_eq!(
            config.retry_join.addresses,
            ["127.0.0.1:1", "b", "provider=aws key={{", "127.0.0.1"]
        );
    }

    #[test]
    fn template_must_select_one_bind_address() {
        for (template, expected) in [
            (NO_ADDRESS, "bind_addr cannot be empty"),
            (
                &format!("{LOOPBACK} ::1"),
                "bind_addr: multiple addresses found: 127.0.0.1 ::1",
            ),
            (
                "{{ GetPrivateIp }}",
                "bind_addr: invalid address template: GetPrivateIp: unknown function",
            ),
        ] {
            let error = load(&json!({"bind_addr": template})).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn client_addr_without_a_match_listens_nowhere() {
        let config = load(&json!({"client_addr": NO_ADDRESS})).unwrap();

        assert_eq!(config.http, []);
        assert_eq!(
            config.warnings,
            ["client_addr: the template matches no address of this host"]
        );
    }
}
