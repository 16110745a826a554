//! Interprets the names in the cluster's domain, and builds names from the catalog's strings.
//!
//! Labels are treated as bytes. hickory's text functions would reject or change names such as `my_db` and `a=b`.

use std::net::IpAddr;

use hickory_proto::rr::{Name, RecordType};

/// The meaning of a DNS name in the cluster's domain. Strings are in lower case.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Subject {
    /// The domain itself.
    Apex,
    /// A name without records that has names below it, such as `service.consul`. NXDOMAIN would deny those names
    /// too (RFC 8020).
    Parent,
    /// `[TAG.]NAME.service` or `_NAME._TAG.service`. An empty tag matches every instance.
    Service { name: String, tag: String },
    /// `NAME.node`.
    Node(String),
    /// `NAME-OR-ID.query`.
    PreparedQuery(String),
    /// `HEX.addr`.
    Address(IpAddr),
    /// A service, node, prepared query or parent in the other datacenter with this name.
    Foreign(String, Box<Subject>),
    /// A name that has no meaning.
    Unknown,
}

impl Subject {
    /// Returns the other datacenter that a name is in, or an empty string, and the name's meaning there.
    pub(crate) fn split(self) -> (String, Self) {
        match self {
            Self::Foreign(datacenter, subject) => (datacenter, *subject),
            subject => (String::new(), subject),
        }
    }

    /// Returns whether `name`, which must be in `domain`, has the form `_SERVICE._TAG` of an SRV query or is the parent of
    /// such a name. Any tag may exist, so such a name gets no NXDOMAIN.
    pub(crate) fn is_srv_parent(
        name: &Name,
        domain: &Name,
        record_type: RecordType,
        datacenter: &str,
    ) -> bool {
        let is_service = |name: &Name| {
            matches!(
                Self::parse(name, domain, RecordType::SRV, datacenter).split().1,
                Self::Service { .. }
            )
        };
        let underscores = name.iter().take_while(|label| label.starts_with(b"_")).count();
        match underscores {
            // Only a label for the tag may follow, or this is a tag of its own, as in `_a.web.service`.
            1 => matches!(
                Self::parse(name, domain, RecordType::SRV, datacenter).split().1,
                Self::Service { name, tag } if tag.is_empty() && name.starts_with('_')
            ),
            // Other types of queries do not imply `.service`.
            2 => is_service(name) && Self::parse(name, domain, record_type, datacenter) == Self::Unknown,
            _ => false,
        }
    }

    /// Interprets `name`, which must be in `domain`.
    pub(crate) fn parse(name: &Name, domain: &Name, record_type: RecordType, datacenter: &str) -> Self {
        let relative = name.iter().take(name.iter().len() - domain.iter().len());
        let labels: Vec<String> = relative
            .map(|label| String::from_utf8_lossy(label).to_ascii_lowercase())
            .collect();
        let labels: Vec<&str> = labels.iter().map(String::as_str).collect();
        let is_kind = |label: &str| matches!(label, "service" | "node" | "query" | "addr");
        // In an SRV query, `.service` is optional after a label with an underscore.
        let implies_service = |label: &str| record_type == RecordType::SRV && label.starts_with('_');
        let at = labels
            .iter()
            .rposition(|label| is_kind(label) || implies_service(label));
        let (parts, kind, locality) = match at {
            Some(at) if is_kind(labels[at]) => (&labels[..at], labels[at], &labels[at + 1..]),
            Some(at) => (&labels[..=at], "service", &labels[at + 1..]),
            None if labels.is_empty() => return Self::Apex,
            None if labels == ["dc"] => return Self::Parent,
            None => (
                &labels[..0],
                "service",
                labels.strip_prefix(&["_tcp"]).unwrap_or(&labels),
            ),
        };
        let named = match locality {
            [] => Some(datacenter),
            [name] => Some(*name),
            [name, "dc"] if kind != "query" => Some(*name),
            _ => None,
        };
        match (Self::of_kind(kind, parts), named) {
            (Self::Address(address), _) => Self::Address(address),
            (Self::Unknown, _) | (_, None) => Self::Unknown,
            (subject, Some(name)) if name == datacenter => subject,
            (subject, Some(name)) => Self::Foreign(name.to_owned(), Box::new(subject)),
        }
    }

    /// Interprets the labels before `kind`, such as `service`.
    fn of_kind(kind: &str, parts: &[&str]) -> Self {
        match (kind, parts) {
            ("addr", [hex]) => decode_address(hex).map_or(Self::Unknown, Self::Address),
            (_, []) | ("service" | "query", ["_tcp"]) => Self::Parent,
            ("service", [name, tag]) if name.starts_with('_') && tag.starts_with('_') => Self::Service {
                name: name[1..].to_owned(),
                tag: if *tag == "_tcp" { "" } else { &tag[1..] }.to_owned(),
            },
            ("service", [tag @ .., name]) => Self::Service {
                name: (*name).to_owned(),
                tag: tag.join("."),
            },
            ("node", _) => Self::Node(parts.join(".")),
            ("query", [name @ .., "_tcp"]) if name[0].starts_with('_') => {
                Self::PreparedQuery(name.join(".").split_off(1))
            }
            ("query", _) => Self::PreparedQuery(parts.join(".")),
            _ => Self::Unknown,
        }
    }
}

fn decode_address(label: &str) -> Option<IpAddr> {
    let bytes = hex::decode(label).ok()?;
    let v4 = <[u8; 4]>::try_from(&*bytes).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(&*bytes).map(IpAddr::from))
        .ok()
}

/// Returns the first label of an `addr` name.
pub(crate) fn encode_address(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => hex::encode(address.octets()),
        IpAddr::V6(address) => hex::encode(address.octets()),
    }
}

/// Returns the name that consists of the dot-separated labels of `parts`, followed by those of `suffix`. Returns
/// `None` if a label is empty or too long, or if the name is too long.
pub(crate) fn join<'a>(parts: &[&'a str], suffix: impl Iterator<Item = &'a [u8]>) -> Option<Name> {
    let labels = parts.iter().flat_map(|part| part.split('.')).map(str::as_bytes);
    (labels.chain(suffix)).try_fold(Name::root(), |name, label| name.append_label(label).ok())
}

/// Converts a host name, with or without a final dot.
pub(crate) fn absolute(text: &str) -> Option<Name> {
    join(&[text.strip_suffix('.').unwrap_or(text)], std::iter::empty())
}

/// Returns whether the host name `text` equals `name`, in any case.
pub(crate) fn is_same(text: &str, name: &Name) -> bool {
    let mut labels = text.strip_suffix('.').unwrap_or(text).split('.');
    let mut is_next = |own: &[u8]| {
        labels
            .next()
            .is_some_and(|label| own.eq_ignore_ascii_case(label.as_bytes()))
    };
    name.iter().all(&mut is_next) && labels.next().is_none()
}

/// Returns whether `name` is in `in-addr.arpa` or `ip6.arpa`.
pub(crate) fn is_reverse(name: &Name) -> bool {
    let mut labels = name.iter().rev();
    let mut is_next = |any_of: &[&str]| {
        let label = labels.next().unwrap_or_default();
        any_of
            .iter()
            .any(|text| label.eq_ignore_ascii_case(text.as_bytes()))
    };
    is_next(&["arpa"]) && is_next(&["in-addr", "ip6"])
}
