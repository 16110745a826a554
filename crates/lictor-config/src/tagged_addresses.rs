//! Resolves the tagged addresses of the agent's own node.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::merged_config::MergedConfig;
use crate::resolve_settings::{Result, address, invalid};

/// Returns `tagged_addresses`. As in Consul, the `advertise_addr` keys override the `lan` and `wan` tags.
///
/// Tags that would only repeat the node's own address are left out. The agent adds them once it knows that address.
pub(crate) fn resolve(merged: &MergedConfig, lan: IpAddr) -> Result<BTreeMap<String, String>> {
    let mut tagged = merged.map("tagged_addresses");
    let wan = address(merged, "advertise_addr_wan")?;
    for (tag, key, general) in [
        ("lan", "advertise_addr", None),
        ("wan", "advertise_addr_wan", wan),
    ] {
        let family = if general.unwrap_or(lan).is_ipv6() {
            "ipv6"
        } else {
            "ipv4"
        };
        for tag in [tag.to_owned(), format!("{tag}_{family}")] {
            match general {
                Some(general) => tagged.insert(tag, general.to_string()),
                None => tagged.remove(&tag),
            };
        }
        for (family, is_ipv6) in [("ipv4", false), ("ipv6", true)] {
            let key = format!("{key}_{family}");
            let Some(specific) = address(merged, &key)? else {
                continue;
            };
            if specific.is_ipv6() != is_ipv6 {
                return invalid(format!("{key} must be an {family} address"));
            }
            tagged.insert(format!("{tag}_{family}"), specific.to_string());
        }
    }
    Ok(tagged)
}
