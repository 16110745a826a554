//! Applies Consul's `telemetry` settings to the names of metrics: the prefix, the host name and the filter.

use lictor_proto::settings::MetricNames;

use super::{MetricFamily, MetricKind, MetricsEncoder};

/// How an output format uses [`MetricNames::hostname`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostnameUse {
    /// Gauges have the host name.
    Included,
    /// Gauges lack the host name, although the filter sees it. Consul sends these names to `DogStatsD`.
    Omitted,
    /// Each gauge is exported with and without the host name, as in Consul's Prometheus output.
    Both,
}

fn is_exported(names: &MetricNames, name: &str) -> bool {
    let matches = names.filter.iter().filter(|(prefix, _)| name.starts_with(prefix));
    // As in Consul, a prefix that is both allowed and blocked is blocked.
    let longest = matches.max_by_key(|(prefix, is_allowed)| (prefix.len(), !is_allowed));
    longest.map_or(names.filter_default, |(_, is_allowed)| *is_allowed)
}

/// Returns the names under which `family` is exported.
fn exported_names(names: &MetricNames, family: &MetricFamily, hostname_use: HostnameUse) -> Vec<String> {
    let full_name = |hostname: &str| match family.name.strip_prefix("consul.") {
        Some(rest) if family.kind == MetricKind::Gauge => join(&[&names.prefix, hostname, rest]),
        Some(rest) => join(&[&names.prefix, rest]),
        None => family.name.to_string(),
    };
    let (plain, with_host) = (
        full_name(""),
        full_name(names.hostname.as_deref().unwrap_or_default()),
    );
    let allows = |name: &str| is_exported(names, name);
    let candidates = match hostname_use {
        HostnameUse::Omitted => vec![(allows(&with_host), plain)],
        HostnameUse::Both if plain != with_host => {
            vec![(allows(&plain), plain), (allows(&with_host), with_host)]
        }
        HostnameUse::Included | HostnameUse::Both => vec![(allows(&with_host), with_host)],
    };
    let candidates = candidates.into_iter();
    candidates
        .filter_map(|(is_allowed, name)| is_allowed.then_some(name))
        .collect()
}

fn join(parts: &[&str]) -> String {
    let parts: Vec<_> = parts.iter().copied().filter(|part| !part.is_empty()).collect();
    parts.join(".")
}

impl MetricsEncoder {
    /// Returns the metrics that `names` allows, under their configured names.
    #[must_use]
    pub fn renamed(&self, names: &MetricNames, hostname_use: HostnameUse) -> Self {
        let families = self.families.iter().flat_map(|family| {
            exported_names(names, family, hostname_use)
                .into_iter()
                .map(|name| MetricFamily {
                    name: name.into(),
                    ..family.clone()
                })
        });
        Self {
            families: families.collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn exported(names: &MetricNames, hostname_use: HostnameUse) -> String {
        let mut encoder = MetricsEncoder::default();
        encoder.gauge("consul.raft.term", "", 1);
        encoder.counter("consul.raft.apply", "", 1);
        encoder.gauge("lictor.size", "", 1);
        let renamed = encoder.renamed(names, hostname_use);
        let names: Vec<_> = renamed.families.iter().map(|family| &*family.name).collect();
        names.join(" ")
    }

    #[test]
    fn prefix_and_host_name_change_only_consul_names() {
        let mut names = MetricNames {
            prefix: "p".to_owned(),
            hostname: Some("h".to_owned()),
            ..MetricNames::default()
        };
        for (hostname_use, expected) in [
            (HostnameUse::Included, "p.h.raft.term p.raft.apply lictor.size"),
            (HostnameUse::Omitted, "p.raft.term p.raft.apply lictor.size"),
            (
                HostnameUse::Both,
                "p.raft.term p.h.raft.term p.raft.apply lictor.size",
            ),
        ] {
            assert_eq!(exported(&names, hostname_use), expected);
        }
        (names.prefix, names.hostname) = (String::new(), None);
        assert_eq!(
            exported(&names, HostnameUse::Both),
            "raft.term raft.apply lictor.size"
        );
    }

    #[test]
    fn longest_prefix_decides_and_blocking_wins_a_tie() {
        let filter = [
            ("consul.raft.a", true),
            ("consul", false),
            ("consul.raft.t", false),
            ("consul.raft.t", true),
        ];
        let mut names = MetricNames {
            filter: filter
                .map(|(prefix, is_allowed)| (prefix.to_owned(), is_allowed))
                .into(),
            ..MetricNames::default()
        };
        assert_eq!(
            exported(&names, HostnameUse::Included),
            "consul.raft.apply lictor.size"
        );
        names.filter_default = false;
        assert_eq!(exported(&names, HostnameUse::Included), "consul.raft.apply");
    }
}
