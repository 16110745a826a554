//! Filters and sorts lists of addresses.
//!
//! Some rules here look like mistakes. They are those of go-sockaddr, because an existing template must keep
//! selecting the same address.

use std::cmp::Ordering;
use std::net::IpAddr;

use regex::Regex;

use super::rfc_networks::{self, NOT_FORWARDABLE, SPECIAL_PURPOSE};
use super::{LIST_MAX, Result, fail};
use crate::host_network::{HostNetwork, InterfaceAddress};
use crate::subnet::Subnet;

/// Maximum length of a list that is sorted. The sort takes quadratic time.
const SORTED_MAX: usize = 8192;

type Predicate = Box<dyn Fn(&InterfaceAddress) -> bool>;

/// Returns the addresses for which the result of the selector equals `keep`.
///
/// Each alternative in a `network`, `rfc` or `type` parameter filters the whole list, and the results are
/// concatenated. An address can therefore appear twice, and is excluded only if it matches all alternatives.
pub(super) fn filter(
    selector: &str,
    parameter: &str,
    list: &[InterfaceAddress],
    keep: bool,
) -> Result<Vec<InterfaceAddress>> {
    let selector = selector.to_lowercase();
    let alternatives = |parse: fn(&str) -> Result<Predicate>| parameter.split('|').map(parse).collect();
    let predicates: Result<Vec<Predicate>> = match selector.as_str() {
        "address" => Ok(vec![matches(parameter, |address| address.subnet.to_string())?]),
        "name" => Ok(vec![matches(parameter, |address| address.name.clone())?]),
        "port" => Ok(vec![matches(parameter, |_| "0".to_owned())?]),
        "flag" | "flags" => Ok(vec![has_flags(parameter)?]),
        "size" => Ok(vec![has_prefix_len(parameter, list)?]),
        "network" => alternatives(is_in_network),
        "rfc" | "rfcs" => alternatives(is_in_rfc),
        "type" => alternatives(has_type),
        _ => fail(format!("unknown selector {selector:?}")),
    };
    let predicates = predicates?;
    if predicates.len().saturating_mul(list.len()) > LIST_MAX {
        return fail("too many alternatives");
    }
    let mut selected = Vec::new();
    for predicate in &predicates {
        let addresses = list.iter().enumerate();
        selected.extend(addresses.filter(|(_, address)| predicate(address) == keep));
    }
    if selector == "type" {
        selected.sort_by_key(|(position, _)| *position);
    }
    Ok(selected.into_iter().map(|(_, address)| address.clone()).collect())
}

fn matches(pattern: &str, subject: fn(&InterfaceAddress) -> String) -> Result<Predicate> {
    match Regex::new(pattern) {
        Ok(regex) => Ok(Box::new(move |address| regex.is_match(&subject(address)))),
        Err(_) => fail(format!("{pattern:?} is not a valid regular expression")),
    }
}

fn has_prefix_len(text: &str, list: &[InterfaceAddress]) -> Result<Predicate> {
    match text.parse::<u32>() {
        Ok(len) if list.iter().all(|address| len <= address.subnet.width()) => {
            Ok(Box::new(move |address| address.subnet.prefix_len == len))
        }
        _ => fail(format!("{text:?} is not a valid prefix length for all addresses")),
    }
}

fn is_in_network(text: &str) -> Result<Predicate> {
    match Subnet::parse(text) {
        Some(network) => Ok(Box::new(move |address| network.contains(address.subnet))),
        None => fail(format!("{text:?} is not a network such as \"10.0.0.0/8\"")),
    }
}

fn is_in_rfc(text: &str) -> Result<Predicate> {
    match text.parse().ok().and_then(rfc_networks::by_number) {
        Some(networks) => Ok(Box::new(move |address| address.subnet.is_within(networks))),
        None => fail(format!("unknown RFC {text:?}")),
    }
}

fn has_type(text: &str) -> Result<Predicate> {
    Ok(match text.to_lowercase().as_str() {
        "ip" => Box::new(|_| true),
        "ipv4" => Box::new(|address| !address.subnet.is_ipv6),
        "ipv6" => Box::new(|address| address.subnet.is_ipv6),
        "unix" => Box::new(|_| false),
        _ => return fail(format!("unknown type {text:?}")),
    })
}

/// Matches an address whose interface has all of the listed interface flags, or that has any of the listed
/// address properties.
fn has_flags(names: &str) -> Result<Predicate> {
    let (mut flags, mut properties) = (None::<Vec<&'static str>>, Vec::new());
    for name in names.to_lowercase().split('|') {
        let flag = match name {
            "broadcast" => Some("broadcast"),
            "loopback" => Some("loopback"),
            "multicast" => Some("multicast"),
            "point-to-point" => Some("pointtopoint"),
            "up" => Some("up"),
            // `down` only cancels `up`, so on its own it matches every interface.
            "down" => {
                flags.get_or_insert_default().retain(|flag| *flag != "up");
                continue;
            }
            _ => None,
        };
        let property = address_property(name);
        if flag.is_none() && property.is_none() {
            return fail(format!("unknown flag {name:?}"));
        }
        if let Some(flag) = flag {
            flags.get_or_insert_default().push(flag);
        }
        properties.extend(property);
    }
    Ok(Box::new(move |address| {
        let has_all = |flags: &Vec<&str>| flags.iter().all(|flag| address.has_flag(flag));
        flags.as_ref().is_some_and(has_all) || properties.iter().any(|holds| holds(address.subnet))
    }))
}

fn address_property(name: &str) -> Option<fn(Subnet) -> bool> {
    fn is_in(subnet: Subnet, networks: &str) -> bool {
        Subnet::host(subnet.ip()).is_within(networks)
    }
    fn has_multicast_scope(subnet: Subnet, scope: u16) -> bool {
        matches!(subnet.ip(), IpAddr::V6(ip) if ip.segments()[0] & 0xff0f == 0xff00 | scope)
    }
    const NOT_GLOBAL: &str =
        "0.0.0.0 127.0.0.0/8 169.254.0.0/16 224.0.0.0/4 255.255.255.255 :: ::1 fe80::/10 ff00::/8";
    Some(match name {
        "forwardable" => |subnet| !subnet.is_within(NOT_FORWARDABLE),
        "global unicast" => |subnet| !is_in(subnet, NOT_GLOBAL),
        "interface-local multicast" => |subnet| has_multicast_scope(subnet, 1),
        "link-local multicast" => |subnet| has_multicast_scope(subnet, 2) || is_in(subnet, "224.0.0.0/24"),
        "link-local unicast" => |subnet| is_in(subnet, "169.254.0.0/16 fe80::/10"),
        "loopback" => |subnet| subnet.ip().is_loopback(),
        "multicast" => |subnet| subnet.ip().is_multicast(),
        "unspecified" => |subnet| subnet.ip().is_unspecified(),
        _ => return None,
    })
}

/// Sorts by the comma-separated `keys`, each of which may start with `+` or `-`.
///
/// Most keys do not order IPv4 against IPv6, so the result depends on the algorithm. This is an insertion sort,
/// which Go uses for up to 12 elements. On longer lists, Go may order equal addresses differently.
pub(super) fn sort(
    host: &HostNetwork,
    keys: &str,
    list: &[InterfaceAddress],
) -> Result<Vec<InterfaceAddress>> {
    let keys = keys.to_lowercase();
    let mut comparators = Vec::new();
    for key in keys.split(',').map(str::trim) {
        let Some(compare) = comparator(key.strip_prefix(['+', '-']).unwrap_or(key)) else {
            return fail(format!("unknown sort key {key:?}"));
        };
        comparators.push((compare, key.starts_with('-')));
    }
    if list.len() > SORTED_MAX {
        return fail("too many addresses");
    }
    let is_less = |a: &InterfaceAddress, b: &InterfaceAddress| {
        let decision = comparators.iter().find_map(|(compare, is_descending)| {
            let order = compare(host, a, b);
            order.is_ne().then_some(order.is_lt() != *is_descending)
        });
        decision.unwrap_or(false)
    };
    let mut sorted: Vec<InterfaceAddress> = Vec::new();
    for address in list {
        let predecessor = sorted.iter().rposition(|other| !is_less(address, other));
        sorted.insert(predecessor.map_or(0, |position| position + 1), address.clone());
    }
    Ok(sorted)
}

type Comparator = fn(&HostNetwork, &InterfaceAddress, &InterfaceAddress) -> Ordering;

fn comparator(key: &str) -> Option<Comparator> {
    fn within_family(a: &InterfaceAddress, b: &InterfaceAddress, order: Ordering) -> Ordering {
        if a.subnet.is_ipv6 == b.subnet.is_ipv6 {
            order
        } else {
            Ordering::Equal
        }
    }
    Some(match key {
        "address" => |_, a, b| within_family(a, b, a.subnet.bits.cmp(&b.subnet.bits)),
        "default" => |host, a, b| {
            let is_default =
                |address: &InterfaceAddress| host.default_interface.as_ref() == Some(&address.name);
            is_default(b).cmp(&is_default(a))
        },
        "name" => |_, a, b| a.name.cmp(&b.name),
        "port" => |_, _, _| Ordering::Equal,
        "private" => |_, a, b| {
            let is_b_private = a.subnet.is_ipv6 == b.subnet.is_ipv6 && b.subnet.is_within(SPECIAL_PURPOSE);
            is_b_private.cmp(&a.subnet.is_within(SPECIAL_PURPOSE))
        },
        "size" => |_, a, b| within_family(a, b, a.subnet.prefix_len.cmp(&b.subnet.prefix_len)),
        "type" => |_, a, b| a.subnet.is_ipv6.cmp(&b.subnet.is_ipv6),
        _ => return None,
    })
}
