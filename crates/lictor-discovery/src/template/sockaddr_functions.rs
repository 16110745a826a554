//! The template functions of go-sockaddr.

use super::attributes::{attribute, math};
use super::selectors::{filter, sort};
use super::value::Value::{self, Address, Int, List, Text};
use super::{Result, TEXT_MAX_BYTES, fail};
use crate::host_network::{HostNetwork, InterfaceAddress};

/// The RFC whose networks count as private. All other addresses count as public.
const PRIVATE_RFC: &str = "6890";

/// Calls the function `name`. Returns `None` if there is no such function for these arguments.
pub(super) fn call(host: &HostNetwork, name: &str, arguments: &[Value]) -> Result<Option<Value>> {
    let all = &host.addresses;
    Ok(Some(match (name, arguments) {
        ("GetAllInterfaces", []) => List(all.clone()),
        ("GetDefaultInterfaces", []) => {
            let Some(name) = &host.default_interface else {
                return fail("this host has no IPv4 default route");
            };
            List(
                all.iter()
                    .filter(|address| address.name == *name)
                    .cloned()
                    .collect(),
            )
        }
        ("GetPrivateInterfaces", []) => List(usable(host, true)?),
        ("GetPublicInterfaces", []) => List(usable(host, false)?),
        ("GetPrivateIP", []) => first("address", &usable(host, true)?)?,
        ("GetPublicIP", []) => first("address", &usable(host, false)?)?,
        // Unlike the functions for one address, those for several include interfaces that are down.
        ("GetPrivateIPs", []) => {
            let private = filter("rfc", PRIVATE_RFC, &sort(host, "type,size", all)?, true)?;
            join("address", " ", &filter("flags", "forwardable", &private, true)?)?
        }
        ("GetPublicIPs", []) => {
            let public = filter("rfc", PRIVATE_RFC, &sort(host, "type,size", all)?, false)?;
            join("address", " ", &public)?
        }
        ("GetInterfaceIP", [Text(pattern)]) => {
            let forwardable = filter("flags", "forwardable", &filter("name", pattern, all, true)?, true)?;
            first("address", &sort(host, "type,size", &forwardable)?)?
        }
        ("GetInterfaceIPs", [Text(pattern)]) => {
            let named = filter("name", pattern, all, true)?;
            join("address", " ", &sort(host, "type,size", &named)?)?
        }
        ("include" | "exclude", [Text(selector), Text(parameter), List(list)]) => {
            List(filter(selector, parameter, list, name == "include")?)
        }
        ("sort", [Text(keys), List(list)]) => List(sort(host, keys, list)?),
        ("attr", [Text(name), Address(address)]) => Text(attribute(name, address)?),
        ("attr", [Text(name), List(list)]) => first(name, list)?,
        ("join", [Text(name), Text(separator), List(list)]) => join(name, separator, list)?,
        ("limit", [Int(count @ 0..), List(list)]) => {
            let count = usize::try_from(*count).unwrap_or(usize::MAX);
            List(list.iter().take(count).cloned().collect())
        }
        ("offset", [Int(count), List(list)]) => List(offset(*count, list)?),
        ("unique", [Text(name), List(list)]) => List(unique(name, list)?),
        ("math", [Text(operation), Text(operand), List(list)]) => {
            let mut list = list.clone();
            for address in &mut list {
                address.subnet = math(operation, operand, address.subnet)?;
            }
            List(list)
        }
        _ => return Ok(None),
    }))
}

/// Returns the private or the public addresses that are forwardable and up, with the preferred one first.
fn usable(host: &HostNetwork, is_private: bool) -> Result<Vec<InterfaceAddress>> {
    let forwardable = filter("flags", "forwardable", &host.addresses, true)?;
    let sorted = sort(
        host,
        "default,type,size",
        &filter("flags", "up", &forwardable, true)?,
    )?;
    filter("rfc", PRIVATE_RFC, &sorted, is_private)
}

/// Returns an attribute of the first address, or an empty string if there is none.
fn first(name: &str, list: &[InterfaceAddress]) -> Result<Value> {
    join(name, "", &list[..list.len().min(1)])
}

fn join(name: &str, separator: &str, list: &[InterfaceAddress]) -> Result<Value> {
    if separator.len().saturating_mul(list.len()) > TEXT_MAX_BYTES {
        return fail("the result is too long");
    }
    let texts: Result<Vec<_>> = list.iter().map(|address| attribute(name, address)).collect();
    Ok(Text(texts?.join(separator)))
}

/// Skips `count` addresses. A negative `count` keeps that many at the end.
fn offset(count: i64, list: &[InterfaceAddress]) -> Result<Vec<InterfaceAddress>> {
    match usize::try_from(count.unsigned_abs()) {
        Ok(distance) if distance <= list.len() => {
            let start = if count < 0 {
                list.len() - distance
            } else {
                distance
            };
            Ok(list[start..].to_vec())
        }
        _ => fail(format!("{count} exceeds the number of addresses, {}", list.len())),
    }
}

/// Removes adjacent duplicates.
fn unique(name: &str, list: &[InterfaceAddress]) -> Result<Vec<InterfaceAddress>> {
    let mut list = list.to_vec();
    match name.to_lowercase().as_str() {
        "address" => list.dedup_by(|a, b| a.subnet == b.subnet),
        "name" => list.dedup_by(|a, b| a.name == b.name),
        _ if list.is_empty() => {}
        _ => return fail(format!("{name:?} is neither \"address\" nor \"name\"")),
    }
    Ok(list)
}
