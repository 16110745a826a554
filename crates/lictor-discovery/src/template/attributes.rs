//! The attributes of one address, and the `math` function.

use super::{Result, fail};
use crate::host_network::InterfaceAddress;
use crate::subnet::Subnet;

pub(super) fn attribute(name: &str, address: &InterfaceAddress) -> Result<String> {
    let subnet = address.subnet;
    let ip = |bits| subnet.with_bits(bits).ip().to_string();
    let width = subnet.width() as usize;
    // The first and last address of an IPv4 network are reserved, unless it has no others.
    let reserved = u128::from(!subnet.is_ipv6 && subnet.prefix_len < 31);
    Ok(match (name.to_lowercase().as_str(), subnet.is_ipv6) {
        ("address" | "host", _) => ip(subnet.bits),
        ("binary", _) => format!("{:0width$b}", subnet.bits),
        ("broadcast", false) => ip(subnet.last()),
        ("first_usable", _) => ip(subnet.first() + reserved),
        ("flags", _) => address.flags.clone(),
        ("hex", _) => format!("{:0digits$x}", subnet.bits, digits = width / 4),
        ("last_usable", _) => ip(subnet.last() - reserved),
        ("mask_bits", _) => subnet.prefix_len.to_string(),
        ("name", _) => address.name.clone(),
        ("netmask", _) => ip(!subnet.host_mask()),
        ("network", _) => ip(subnet.first()),
        ("octets", _) => subnet.bits.to_be_bytes().map(|octet| octet.to_string())[16 - width / 8..].join(" "),
        ("port", _) => "0".to_owned(),
        ("size", _) => match subnet.host_mask().checked_add(1) {
            Some(size) => size.to_string(),
            None => "340282366920938463463374607431768211456".to_owned(),
        },
        ("string", _) => subnet.to_string(),
        ("type", false) => "IPv4".to_owned(),
        ("type", true) => "IPv6".to_owned(),
        ("uint32", false) | ("uint128", true) => subnet.bits.to_string(),
        _ => return fail(format!("{subnet} has no attribute {name:?}")),
    })
}

/// Offsets the address (`address`), selects a host of its network (`network`) or masks it (`mask`). Offsets wrap.
pub(super) fn math(operation: &str, operand: &str, subnet: Subnet) -> Result<Subnet> {
    let offset = || match operand.parse::<i64>().map(i128::from) {
        Ok(offset)
            if operand.starts_with(['+', '-'])
                && (subnet.is_ipv6 || (-1 << 32..1 << 32).contains(&offset)) =>
        {
            Ok(offset.cast_unsigned())
        }
        _ => fail(format!(
            "{operand:?} is not an offset with a sign, such as \"+1\""
        )),
    };
    match operation.to_lowercase().as_str() {
        "address" => Ok(subnet.with_bits(subnet.bits.wrapping_add(offset()?))),
        "network" => Ok(subnet.with_bits(subnet.first() | (offset()? & subnet.host_mask()))),
        "mask" => match operand.parse::<u32>() {
            Ok(prefix_len) if prefix_len <= subnet.width() => {
                let bits = Subnet { prefix_len, ..subnet }.first();
                let prefix_len = subnet.prefix_len.min(prefix_len);
                Ok(Subnet {
                    bits,
                    prefix_len,
                    ..subnet
                })
            }
            _ => fail(format!("{operand:?} is not a valid prefix length for {subnet}")),
        },
        _ => fail(format!("unknown operation {operation:?}")),
    }
}
