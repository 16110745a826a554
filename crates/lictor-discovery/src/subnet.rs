//! An IP address with a prefix length, and the arithmetic on it.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// An IP address with the prefix length of its network, such as `10.0.0.7/24`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Subnet {
    /// The address. An IPv4 address uses the low 32 bits.
    pub(crate) bits: u128,
    pub(crate) prefix_len: u32,
    pub(crate) is_ipv6: bool,
}

impl Subnet {
    /// Parses `ADDRESS/LENGTH`, or an address alone, which has the longest prefix.
    pub fn parse(text: &str) -> Option<Self> {
        let Some((ip, prefix_len)) = text.split_once('/') else {
            return Some(Self::host(text.trim_matches(['[', ']']).parse().ok()?));
        };
        let (host, prefix_len) = (Self::host(ip.parse().ok()?), prefix_len.parse().ok()?);
        (prefix_len <= host.width()).then_some(Self { prefix_len, ..host })
    }

    /// Returns the subnet that contains only `ip`.
    pub(crate) fn host(ip: IpAddr) -> Self {
        let (bits, prefix_len) = match ip {
            IpAddr::V4(ip) => (ip.to_bits().into(), 32),
            IpAddr::V6(ip) => (ip.to_bits(), 128),
        };
        Self {
            bits,
            prefix_len,
            is_ipv6: ip.is_ipv6(),
        }
    }

    /// Returns the number of bits in an address of this family.
    pub(crate) fn width(self) -> u32 {
        if self.is_ipv6 { 128 } else { 32 }
    }

    /// Returns this subnet with another address. Bits beyond the family's width are dropped.
    pub(crate) fn with_bits(self, bits: u128) -> Self {
        let bits = bits & (u128::MAX >> (128 - self.width()));
        Self { bits, ..self }
    }

    pub(crate) fn ip(self) -> IpAddr {
        match u32::try_from(self.bits) {
            Ok(bits) if !self.is_ipv6 => Ipv4Addr::from_bits(bits).into(),
            _ => Ipv6Addr::from_bits(self.bits).to_canonical(),
        }
    }

    /// Returns the bits that identify a host within the network.
    pub(crate) fn host_mask(self) -> u128 {
        let unused = 128 - self.width() + self.prefix_len;
        u128::MAX.checked_shr(unused).unwrap_or(0)
    }

    pub(crate) fn first(self) -> u128 {
        self.bits & !self.host_mask()
    }

    pub(crate) fn last(self) -> u128 {
        self.bits | self.host_mask()
    }

    /// Returns whether the whole network of `other`, and not only its address, is within this network.
    pub(crate) fn contains(self, other: Self) -> bool {
        self.is_ipv6 == other.is_ipv6 && self.first() <= other.first() && other.last() <= self.last()
    }

    /// Returns whether one of the space-separated `networks` [contains](Self::contains) this one.
    pub(crate) fn is_within(self, networks: &str) -> bool {
        let mut networks = networks.split(' ').filter_map(Self::parse);
        networks.any(|network| network.contains(self))
    }
}

impl fmt::Display for Subnet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.prefix_len == self.width() {
            write!(f, "{}", self.ip())
        } else {
            write!(f, "{}/{}", self.ip(), self.prefix_len)
        }
    }
}
