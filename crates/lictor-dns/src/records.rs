//! Turns nodes and service instances into DNS records.

use std::collections::HashSet;
use std::net::IpAddr;
use std::time::{Duration, Instant, SystemTime};

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::rdata::{CNAME, NS, PTR, SOA, SRV, TXT};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use lictor_proto::v1::NodeRow;
use lictor_telemetry::LogLimiter;

use crate::catalog::{Found, Instance};
use crate::name;
use crate::response::{Additional, Response};
use crate::settings::{Settings, ttl_of_service, ttl_secs};

/// Maximum number of servers in the NS records, as in Consul.
const NAME_SERVERS_MAX: usize = 3;
/// Maximum length of one string in a TXT record.
const TXT_STRING_MAX_BYTES: usize = 255;

/// Builds the records for one name and record type.
pub(crate) struct RecordBuilder<'a> {
    /// The name, in the case in which it was asked for.
    pub(crate) owner: &'a Name,
    pub(crate) record_type: RecordType,
    /// The configured domain that contains `owner`.
    pub(crate) domain: &'a Name,
    pub(crate) datacenter: &'a str,
    /// Whether to use the instances' WAN addresses (`translate_wan_addrs`).
    pub(crate) is_translated: bool,
    pub(crate) settings: &'a Settings,
    /// The number of answers beyond which the response is trimmed. One more is built, to show that it was.
    pub(crate) answers_max: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Family {
    V4,
    V6,
}

/// The address of an instance for one address family.
#[derive(Debug, Clone, Copy)]
enum Address<'a> {
    Node(IpAddr),
    Service(IpAddr),
    Host(&'a str),
}

impl RecordBuilder<'_> {
    /// Returns the builder for the instances of `found`, which may be in another datacenter.
    pub(crate) fn located<'b>(&'b self, found: &'b Found) -> RecordBuilder<'b> {
        let datacenter = found.datacenter.as_deref().unwrap_or(self.datacenter);
        RecordBuilder {
            datacenter,
            is_translated: self.settings.translate_wan_addrs && datacenter != self.datacenter,
            ..*self
        }
    }

    /// Returns the response for the domain itself. `servers` holds the healthy servers.
    pub(crate) fn apex(&self, servers: &Found) -> Response {
        let mut response = Response::default();
        let is_soa = self.record_type == RecordType::SOA;
        let ttl = ttl_secs(self.settings.node_ttl);
        let named = (servers.shuffled().into_iter())
            .filter_map(|server| Some((server, self.node_name(&server.node)?.to_lowercase())));
        for (at, (server, target)) in named.take(NAME_SERVERS_MAX).enumerate() {
            for ip in self.ips(server, &[Family::V4, Family::V6]) {
                response.additionals.push(Additional {
                    record: address_record(&target, ttl, ip),
                    answer: (!is_soa).then_some(at),
                });
            }
            response.answers.push(self.record(ttl, RData::NS(NS(target))));
        }
        if is_soa {
            response.authorities = std::mem::replace(&mut response.answers, Vec::from_iter(self.soa()));
        }
        response
    }

    /// Returns the response for an `addr` name. As in Consul, an address of another type is an additional record.
    pub(crate) fn literal_address(&self, ip: IpAddr) -> Response {
        let mut response = Response::default();
        let record = address_record(self.owner, ttl_secs(self.settings.node_ttl), ip);
        if [record.record_type(), RecordType::ANY].contains(&self.record_type) {
            response.answers.push(record);
        } else {
            response.additionals.push(Additional { record, answer: None });
        }
        response
    }

    /// Returns the response for a node.
    pub(crate) fn node(&self, found: &Found) -> Response {
        let Some(instance) = found.instances.first() else {
            return without_instances(found);
        };
        let ttl = ttl_secs(self.settings.node_ttl);
        let mut response = Response::default();
        if !self.families().is_empty() || self.record_type == RecordType::CNAME {
            response.answers = self.addresses(&[instance], ttl);
        }
        let meta = meta_records(self.owner, ttl, &instance.node);
        match self.record_type {
            RecordType::TXT | RecordType::ANY => response.answers.extend(meta),
            RecordType::A | RecordType::AAAA if self.settings.enable_additional_node_meta_txt => {
                response.additionals = meta.map(|record| Additional { record, answer: None }).collect();
            }
            _ => {}
        }
        response
    }

    /// Returns the response for a service or a prepared query.
    pub(crate) fn service(&self, found: &Found) -> Response {
        let instances = found.shuffled();
        let Some(service) = instances.first().and_then(|first| first.service.as_ref()) else {
            return without_instances(found);
        };
        let ttl = (found.ttl_secs).unwrap_or_else(|| ttl_of_service(self.settings, &service.service));
        if self.record_type == RecordType::SRV {
            return self.srv(&instances, ttl);
        }
        Response {
            answers: self.addresses(&instances, ttl),
            ..Response::default()
        }
    }

    /// Returns the PTR record that names a node or a service.
    pub(crate) fn pointer(&self, instance: &Instance) -> Option<Record> {
        let (label, kind) = match &instance.service {
            Some(service) => (&service.service, "service"),
            None => (&instance.node.node, "node"),
        };
        let target = name::join(&[label, kind, self.datacenter], self.domain.iter());
        Some(self.record(0, RData::PTR(PTR(or_skip(target, label)?))))
    }

    /// Returns the SOA record of the domain.
    pub(crate) fn soa(&self) -> Option<Record> {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        let timers = self.settings.soa;
        let soa = SOA::new(
            name::join(&["ns"], self.domain.iter())?,
            name::join(&["hostmaster"], self.domain.iter())?,
            u32::try_from(now.unwrap_or_default().as_secs()).unwrap_or(u32::MAX),
            timers.refresh.cast_signed(),
            timers.retry.cast_signed(),
            timers.expire.cast_signed(),
            timers.min_ttl,
        );
        Some(Record::from_rdata(
            self.domain.clone(),
            timers.min_ttl,
            RData::SOA(soa),
        ))
    }

    /// Returns the distinct IP addresses of the type asked for, or a CNAME to one host name if there are no IP addresses
    /// of any type. A resolver applies a cached CNAME to all types.
    fn addresses(&self, instances: &[&Instance], ttl: u32) -> Vec<Record> {
        let limit = match self.settings.a_record_limit {
            0 => self.answers_max + 1,
            limit => limit.min(self.answers_max + 1),
        };
        let capacity = limit.min(instances.len());
        let (mut seen, mut records) = (HashSet::with_capacity(capacity), Vec::with_capacity(capacity));
        let ips = instances
            .iter()
            .flat_map(|instance| self.ips(instance, self.families()));
        let distinct = ips.filter(|ip| seen.insert(*ip)).take(limit);
        records.extend(distinct.map(|ip| address_record(self.owner, ttl, ip)));
        let has_ip = |instance: &&Instance| self.ips(instance, &[Family::V4, Family::V6]).next().is_some();
        if records.is_empty() && !instances.iter().any(has_ip) {
            let family = self.families().first().copied().unwrap_or(Family::V4);
            let host = instances
                .iter()
                .find_map(|instance| match self.address(instance, family)? {
                    Address::Host(host) => or_skip(name::absolute(host), host),
                    Address::Node(_) | Address::Service(_) => None,
                });
            records.extend(host.map(|host| self.record(ttl, RData::CNAME(CNAME(host)))));
        }
        records
    }

    /// Returns the SRV records with the IP addresses of their targets. An `addr` name holds one address, so a
    /// service with an IPv4 and an IPv6 address of its own has two records.
    fn srv(&self, instances: &[&Instance], ttl: u32) -> Response {
        let mut response = Response::default();
        let (mut endpoints, mut resolved, mut nodes) = (HashSet::new(), HashSet::new(), HashSet::new());
        for instance in instances {
            if response.answers.len() > self.answers_max {
                break;
            }
            let Some(service) = &instance.service else {
                continue;
            };
            let Some(port) = or_skip(
                u16::try_from(lictor_query::service_for_wan(service, self.is_translated).port).ok(),
                &service.service,
            ) else {
                continue;
            };
            for family in [Family::V4, Family::V6] {
                let Some((target, ip)) = self.srv_target(instance, family) else {
                    continue;
                };
                if endpoints.insert((target.clone(), port)) {
                    let srv = SRV::new(1, instance.weight, port, target.clone());
                    response.answers.push(self.record(ttl, RData::SRV(srv)));
                }
                let answer = response.answers.len().checked_sub(1);
                if let Some(ip) = ip.filter(|ip| resolved.insert((target.clone(), *ip))) {
                    let record = address_record(&target, ttl, ip);
                    response.additionals.push(Additional { record, answer });
                }
            }
            let node = &instance.node;
            if self.settings.enable_additional_node_meta_txt
                && !node.meta.is_empty()
                && nodes.insert(&node.node)
                && let Some(owner) = self.node_name(node)
            {
                let answer = response.answers.len().checked_sub(1);
                let meta = meta_records(&owner, ttl, node).map(|record| Additional { record, answer });
                response.additionals.extend(meta);
            }
        }
        response
    }

    fn srv_target(&self, instance: &Instance, family: Family) -> Option<(Name, Option<IpAddr>)> {
        Some(match self.address(instance, family)? {
            Address::Node(ip) => (self.node_name(&instance.node)?, Some(ip)),
            Address::Service(ip) => (self.name_in_domain(&name::encode_address(ip), "addr")?, Some(ip)),
            Address::Host(host) => (or_skip(name::absolute(host), host)?, None),
        })
    }

    fn families(&self) -> &'static [Family] {
        match self.record_type {
            RecordType::A => &[Family::V4],
            RecordType::AAAA => &[Family::V6],
            RecordType::ANY => &[Family::V4, Family::V6],
            _ => &[],
        }
    }

    fn ips(&self, instance: &Instance, families: &'static [Family]) -> impl Iterator<Item = IpAddr> {
        families
            .iter()
            .filter_map(move |family| match self.address(instance, *family)? {
                Address::Node(ip) | Address::Service(ip) => Some(ip),
                Address::Host(_) => None,
            })
    }

    /// Returns the service's address or else the node's, each preferring the tagged address of `family`. Returns
    /// `None` if that is an IP address of the other family.
    fn address<'i>(&self, instance: &'i Instance, family: Family) -> Option<Address<'i>> {
        let tags: &[&str] = match (family, self.is_translated) {
            (Family::V4, false) => &["lan_ipv4"],
            (Family::V6, false) => &["lan_ipv6"],
            (Family::V4, true) => &["wan_ipv4", "wan"],
            (Family::V6, true) => &["wan_ipv6", "wan"],
        };
        let of_service = instance.service.as_ref().and_then(|service| {
            let tagged = tags
                .iter()
                .filter_map(|tag| Some(&service.tagged_addresses.get(*tag)?.address));
            // A service whose address is its own DNS name would be a CNAME to itself.
            let first_set = tagged.chain([&service.address]).find(|text| !text.is_empty());
            first_set.filter(|text| !name::is_same(text, self.owner))
        });
        let node = &instance.node;
        let tagged = tags.iter().filter_map(|tag| node.tagged_addresses.get(*tag));
        let text = of_service.or_else(|| tagged.chain([&node.address]).find(|text| !text.is_empty()))?;
        // An SRV record for a translated address gets an `addr` name that encodes the address. With the node's name, a
        // resolver that asks an agent without `translate_wan_addrs` would get the LAN address.
        let has_own_name = of_service.is_some() || self.is_translated && *text != node.address;
        match text.parse().map(|ip: IpAddr| ip.to_canonical()) {
            Err(_) => Some(Address::Host(text)),
            Ok(ip) if ip.is_ipv4() != (family == Family::V4) => None,
            Ok(ip) if has_own_name => Some(Address::Service(ip)),
            Ok(ip) => Some(Address::Node(ip)),
        }
    }

    fn node_name(&self, node: &NodeRow) -> Option<Name> {
        self.name_in_domain(&node.node, "node")
    }

    /// Returns `LABEL.KIND.DATACENTER.DOMAIN`. It does not follow the case of the question, which resolvers randomize.
    fn name_in_domain(&self, label: &str, kind: &str) -> Option<Name> {
        or_skip(
            name::join(&[label, kind, self.datacenter], self.domain.iter()),
            label,
        )
    }

    fn record(&self, ttl: u32, data: RData) -> Record {
        Record::from_rdata(self.owner.clone(), ttl, data)
    }
}

fn without_instances(found: &Found) -> Response {
    if found.has_descendants {
        return Response::default();
    }
    Response::with_code(ResponseCode::NXDomain)
}

fn address_record(owner: &Name, ttl: u32, ip: IpAddr) -> Record {
    Record::from_rdata(owner.clone(), ttl, ip.into())
}

/// Returns a node's metadata as TXT records: `key=value` (RFC 1464), or only the value for a key `rfc1035-*`.
fn meta_records(owner: &Name, ttl: u32, node: &NodeRow) -> impl Iterator<Item = Record> {
    node.meta.iter().filter_map(move |(key, value)| {
        let text = if key.to_ascii_lowercase().starts_with("rfc1035-") {
            value.clone()
        } else {
            format!("{}={}", escape_key(key), value.replace('`', "``"))
        };
        let mut strings: Vec<Box<[u8]>> = text
            .as_bytes()
            .chunks(TXT_STRING_MAX_BYTES)
            .map(Box::from)
            .collect();
        if strings.is_empty() {
            strings.push(Box::default());
        }
        let data = or_skip(TXT::try_new(strings.into_iter()).ok(), key)?;
        Some(Record::from_rdata(owner.clone(), ttl, RData::TXT(data)))
    })
}

/// Quotes backticks, equals signs, and leading and trailing spaces with a backtick (RFC 1464).
fn escape_key(key: &str) -> String {
    let inner = key.len() - key.trim_start_matches(' ').len()..key.trim_end_matches(' ').len();
    let mut escaped = String::with_capacity(key.len());
    for (at, c) in key.char_indices() {
        if matches!(c, '`' | '=') || !inner.contains(&at) {
            escaped.push('`');
        }
        escaped.push(c);
    }
    escaped
}

/// Returns `encoded`, and logs that the record for `source` is skipped if it is `None`.
fn or_skip<T>(encoded: Option<T>, source: &str) -> Option<T> {
    static LOG: LogLimiter = LogLimiter::new(1, Duration::from_secs(60));
    if encoded.is_none()
        && let Some(suppressed) = LOG.try_acquire(Instant::now())
    {
        tracing::warn!(
            name = source,
            suppressed,
            "skipped a DNS record whose name or port cannot be encoded; a label must have 1 to 63 bytes"
        );
    }
    encoded
}
