//! The network interfaces of this host, in the order and with the names that Go reports.

use std::io;
use std::net::IpAddr;

use nix::ifaddrs::getifaddrs;
use nix::net::if_::InterfaceFlags;
use nix::sys::socket::SockaddrStorage;

use crate::subnet::Subnet;

/// The networks that Consul considers private when it chooses an address to advertise. Templates have another
/// definition.
const PRIVATE_NETWORKS: &str = "10.0.0.0/8 100.64.0.0/10 127.0.0.0/8 169.254.0.0/16 172.16.0.0/12 192.0.0.0/24 \
    192.0.2.0/24 192.168.0.0/16 ::1/128 fe80::/10 fc00::/7 fec0::/10 2001:db8::/32";

/// Go's names for the flags of an interface.
const FLAG_NAMES: [(InterfaceFlags, &str); 6] = [
    (InterfaceFlags::IFF_UP, "up"),
    (InterfaceFlags::IFF_BROADCAST, "broadcast"),
    (InterfaceFlags::IFF_LOOPBACK, "loopback"),
    (InterfaceFlags::IFF_POINTOPOINT, "pointtopoint"),
    (InterfaceFlags::IFF_MULTICAST, "multicast"),
    (InterfaceFlags::IFF_RUNNING, "running"),
];

/// The addresses of a host at one moment.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostNetwork {
    /// The addresses of all interfaces, including those that are down, grouped by interface.
    pub addresses: Vec<InterfaceAddress>,
    /// The interface of the preferred IPv4 default route that has a gateway.
    pub default_interface: Option<String>,
}

/// One address of a network interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InterfaceAddress {
    /// The name of the interface.
    pub name: String,
    /// The flags of the interface in Go's format, such as `up|broadcast`.
    pub flags: String,
    /// The address and its prefix length.
    pub subnet: Subnet,
}

impl InterfaceAddress {
    pub(crate) fn has_flag(&self, name: &str) -> bool {
        self.flags.split('|').any(|flag| flag == name)
    }
}

impl HostNetwork {
    /// Reads the interfaces and the default route of this process's network namespace.
    ///
    /// # Errors
    ///
    /// Fails if the kernel does not list the interfaces, for example because netlink sockets are forbidden.
    pub fn current() -> io::Result<Self> {
        let (mut links, mut addresses) = (Vec::new(), Vec::new());
        for entry in getifaddrs()? {
            let (Some(ip), Some(mask)) = (entry.address.and_then(to_ip), entry.netmask.and_then(to_ip))
            else {
                links.push(entry.interface_name);
                continue;
            };
            let flags = FLAG_NAMES.iter().filter(|(flag, _)| entry.flags.contains(*flag));
            let flags: Vec<_> = flags.map(|(_, name)| *name).collect();
            addresses.push(InterfaceAddress {
                name: entry.interface_name,
                flags: flags.join("|"),
                subnet: Subnet {
                    prefix_len: Subnet::host(mask).bits.count_ones(),
                    ..Subnet::host(ip)
                },
            });
        }
        // `getifaddrs` reports an address under its label, such as `eth0:1`, and lists all IPv4 addresses first.
        for address in &mut addresses {
            let candidates = links.iter().filter(|link| address.name.starts_with(*link));
            if let Some(link) = candidates.max_by_key(|link| link.len()) {
                address.name.clone_from(link);
            }
        }
        addresses.sort_by_key(|address| links.iter().position(|link| *link == address.name));
        let routes = std::fs::read_to_string("/proc/net/route").unwrap_or_default();
        Ok(Self {
            addresses,
            default_interface: default_interface(&routes),
        })
    }

    /// Returns the address that Consul advertises if it is bound to `wildcard`: the only private IPv4 address for
    /// `0.0.0.0`, or the only public IPv6 address for `::`. Returns `None` if there is none, or more than one.
    pub fn sole_advertise_address(&self, wildcard: IpAddr) -> Option<IpAddr> {
        let is_external =
            |address: &InterfaceAddress| address.has_flag("up") && !address.has_flag("loopback");
        let has_external = self.addresses.iter().any(is_external);
        let mut candidates = self.addresses.iter().filter(|address| {
            let is_private = Subnet::host(address.subnet.ip()).is_within(PRIVATE_NETWORKS);
            let is_active = is_external(address) || !has_external && address.has_flag("up");
            match wildcard {
                IpAddr::V4(_) => !address.subnet.is_ipv6 && is_private && is_active,
                IpAddr::V6(_) => address.subnet.is_ipv6 && !is_private,
            }
        });
        let first = candidates.next()?;
        candidates.next().is_none().then(|| first.subnet.ip())
    }
}

fn to_ip(address: SockaddrStorage) -> Option<IpAddr> {
    let ipv4 = address.as_sockaddr_in().map(|address| address.ip().into());
    ipv4.or_else(|| address.as_sockaddr_in6().map(|address| address.ip().into()))
}

/// Finds the first default route in the text of `/proc/net/route`, which is sorted by metric.
fn default_interface(routes: &str) -> Option<String> {
    const ANY: &str = "00000000";
    routes.lines().find_map(
        |line| match line.split_ascii_whitespace().collect::<Vec<_>>()[..] {
            [name, ANY, gateway, _, _, _, _, ANY, ..] if gateway != ANY => Some(name.to_owned()),
            _ => None,
        },
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unambiguous_address_is_advertised() {
        for (wildcard, addresses, expected) in [
            ("0.0.0.0", "", Some("127.0.0.1")),
            ("0.0.0.0", "8.8.4.1/24 10.0.0.1/8 fd00::1/64", Some("10.0.0.1")),
            ("0.0.0.0", "!172.17.0.1/16 100.64.0.1/32", Some("100.64.0.1")),
            ("0.0.0.0", "172.17.0.1/16 10.0.0.1/8", None),
            ("0.0.0.0", "8.8.4.1/24", None),
            ("::", "10.0.0.1/8 fd00::1/64 2600::1/64", Some("2600::1")),
            ("::", "fd00::1/64", None),
        ] {
            let address = |flags: &str, subnet: &str| InterfaceAddress {
                name: String::new(),
                flags: flags.to_owned(),
                subnet: Subnet::parse(subnet).unwrap(),
            };
            // An exclamation mark stands for an interface that is down.
            let others = addresses
                .split_whitespace()
                .map(|text| match text.strip_prefix('!') {
                    Some(subnet) => address("broadcast", subnet),
                    None => address("up", text),
                });
            let host = HostNetwork {
                addresses: others.chain([address("up|loopback", "127.0.0.1/8")]).collect(),
                default_interface: None,
            };
            let found = host.sole_advertise_address(wildcard.parse().unwrap());
            assert_eq!(found.map(|ip| ip.to_string()).as_deref(), expected, "{addresses}");
        }
    }
}
