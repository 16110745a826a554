//! The content hash of a service, used for hash-based blocking queries. It equals the hash that Consul 1.22
//! computes for the same service, so a client's hash stays valid when it switches servers.
//!
//! Strings are hashed with 64-bit FNV-1, numbers as 8 little-endian bytes, lists element by element in order,
//! and structs by their type name and their unordered field-value pairs. Fields that Lictor stores as raw
//! JSON are hashed as strings, so the hash differs from Consul's when those fields are set.

use lictor_proto::v1::ServiceRow;

/// Returns the content hash of a service as a hexadecimal string.
pub fn content_hash(service: &ServiceRow) -> String {
    let addresses = service.tagged_addresses.iter().map(|(tag, address)| {
        let fields = [
            ("Address", text(&address.address)),
            ("Port", number(address.port.into())),
        ];
        (text(tag), object("ServiceAddress", &fields))
    });
    let weights = [
        ("Passing", number(service.weight_passing)),
        ("Warning", number(service.weight_warning)),
    ];
    let fields = [
        ("Kind", text(&service.kind)),
        ("ID", text(&service.id)),
        ("Service", text(&service.service)),
        ("Tags", list(service.tags.iter().map(|tag| text(tag)))),
        (
            "Meta",
            map(service.meta.iter().map(|(key, value)| (text(key), text(value)))),
        ),
        ("Port", number(service.port.into())),
        ("Ports", raw_json(&service.ports_json, 0)),
        ("Address", text(&service.address)),
        ("SocketPath", text(&service.socket_path)),
        ("TaggedAddresses", map(addresses)),
        ("Weights", object("AgentWeights", &weights)),
        ("EnableTagOverride", fnv(&[service.enable_tag_override.into()])),
        ("CreateIndex", number(0)),
        ("ModifyIndex", number(0)),
        ("ContentHash", text("")),
        ("Proxy", raw_json(&service.proxy_json, number(0))),
        ("Connect", raw_json(&service.connect_json, number(0))),
        ("PeerName", text("")),
    ];
    format!("{:x}", object("AgentService", &fields))
}

fn fnv(bytes: &[u8]) -> u64 {
    const BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const PRIME: u64 = 0x0100_0000_01b3;
    bytes
        .iter()
        .fold(BASIS, |hash, byte| hash.wrapping_mul(PRIME) ^ u64::from(*byte))
}

fn text(text: &str) -> u64 {
    fnv(text.as_bytes())
}

fn number(number: i64) -> u64 {
    fnv(&number.to_le_bytes())
}

/// Hashes a field stored as raw JSON. Returns `absent` if the field is empty.
fn raw_json(json: &str, absent: u64) -> u64 {
    if json.is_empty() { absent } else { text(json) }
}

fn ordered(first: u64, second: u64) -> u64 {
    fnv(&[first.to_le_bytes(), second.to_le_bytes()].concat())
}

fn list(elements: impl Iterator<Item = u64>) -> u64 {
    elements.fold(0, ordered)
}

fn map(pairs: impl Iterator<Item = (u64, u64)>) -> u64 {
    pairs.fold(0, |hash, (key, value)| hash ^ ordered(key, value))
}

fn object(name: &str, fields: &[(&str, u64)]) -> u64 {
    text(name) ^ map(fields.iter().map(|(name, value)| (text(name), *value)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected value is the hash that Consul returns for this service.
    #[test]
    fn hash_matches_consul() {
        let service = ServiceRow {
            id: "foo".into(),
            service: "foo".into(),
            tags: vec!["bar".into(), "baz".into()],
            port: 8000,
            weight_passing: 1,
            weight_warning: 1,
            ..ServiceRow::default()
        };

        assert_eq!(content_hash(&service), "c4bb6737c185ed93");
    }

    #[test]
    fn hash_changes_with_each_field() {
        let plain = ServiceRow::default();
        let others = [
            ServiceRow {
                port: 1,
                ..plain.clone()
            },
            ServiceRow {
                meta: [("a".to_owned(), "b".to_owned())].into(),
                ..plain.clone()
            },
            ServiceRow {
                enable_tag_override: true,
                ..plain.clone()
            },
            ServiceRow {
                proxy_json: "{}".into(),
                ..plain.clone()
            },
        ];

        for other in others {
            assert_ne!(content_hash(&other), content_hash(&plain), "{other:?}");
        }
    }
}
