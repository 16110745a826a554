//! Rejects requests that name a Consul Enterprise namespace or admin partition. As in Consul, a route rejects
//! both, only partitions, or neither; parameters that it does not reject are ignored.

use hyper::header::{HeaderMap, HeaderName};

use crate::request::query_string::Query;
use crate::response::error::ApiError;

const X_NAMESPACE: HeaderName = HeaderName::from_static("x-consul-namespace");
const X_PARTITION: HeaderName = HeaderName::from_static("x-consul-partition");

/// Which Consul Enterprise headers a request sets.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct EnterpriseHeaders {
    namespace: bool,
    partition: bool,
}

impl EnterpriseHeaders {
    pub(crate) fn parse(headers: &HeaderMap) -> Self {
        let is_set = |header| headers.get(header).is_some_and(|value| !value.is_empty());
        Self {
            namespace: is_set(X_NAMESPACE),
            partition: is_set(X_PARTITION),
        }
    }
}

/// Which Consul Enterprise parameters a route rejects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EnterpriseCheck {
    Skip,
    /// Rejects partitions but ignores namespaces, because node-level data is not namespaced.
    Partitions,
    All,
}

impl EnterpriseCheck {
    /// Rejects the namespace or partition parameters and headers that this route checks for.
    ///
    /// # Errors
    ///
    /// Returns 400 with Consul's message if one of them is set.
    pub(crate) fn reject(self, query: Query<'_>, headers: EnterpriseHeaders) -> Result<(), ApiError> {
        let has_param = |name| query.non_empty(name).is_some();
        let message = if self == Self::Skip {
            return Ok(());
        } else if self == Self::All && headers.namespace {
            "Invalid header: \"X-Consul-Namespace\" - Namespaces are a Consul Enterprise feature"
        } else if self == Self::All && has_param("ns") {
            "Invalid query parameter: \"ns\" - Namespaces are a Consul Enterprise feature"
        } else if headers.partition {
            "Invalid header: \"X-Consul-Partition\" - Partitions are a Consul Enterprise feature"
        } else if has_param("partition") {
            "Invalid query parameter: \"partition\" - Partitions are a Consul Enterprise feature"
        } else {
            return Ok(());
        };
        Err(ApiError::bad_request(message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a code for the rejected item: `n` or `p` for a query parameter, `N` or `P` for a header, `.`
    /// for none.
    fn rejection(
        check: EnterpriseCheck,
        query: &str,
        namespace: &'static str,
        partition: &'static str,
    ) -> char {
        let mut headers = HeaderMap::new();
        headers.insert(X_NAMESPACE, namespace.parse().unwrap());
        headers.insert(X_PARTITION, partition.parse().unwrap());
        let result = check.reject(Query::new(query.as_bytes()), EnterpriseHeaders::parse(&headers));
        let texts = [
            ("Invalid header: \"X-Consul-Namespace\" - Namespaces are", 'N'),
            ("Invalid query parameter: \"ns\" - Namespaces are", 'n'),
            ("Invalid header: \"X-Consul-Partition\" - Partitions are", 'P'),
            ("Invalid query parameter: \"partition\" - Partitions are", 'p'),
        ];
        match result {
            Ok(()) => '.',
            Err(error) => {
                let (_, kind) = texts
                    .into_iter()
                    .find(|(text, _)| error.text().starts_with(text))
                    .unwrap();
                kind
            }
        }
    }

    /// The expected results were recorded from Consul, using one route of each kind.
    #[test]
    fn routes_reject_namespaces_before_partitions() {
        for (query, namespace, partition, expected) in [
            ("", "", "", "..."),
            ("ns=&partition=", "", "", "..."),
            ("ns=default", "", "", "..n"),
            ("partition=default", "", "", ".pp"),
            ("ns=a&partition=b", "", "", ".pn"),
            ("", "default", "", "..N"),
            ("", "", "default", ".PP"),
            ("ns=a", "b", "", "..N"),
            ("partition=a", "", "b", ".PP"),
            ("partition=a", "b", "", ".pN"),
            ("ns=a", "", "b", ".Pn"),
        ] {
            let checks = [
                EnterpriseCheck::Skip,
                EnterpriseCheck::Partitions,
                EnterpriseCheck::All,
            ];
            let found = checks.map(|check| rejection(check, query, namespace, partition));
            assert_eq!(
                found.iter().collect::<String>(),
                expected,
                "{query} {namespace} {partition}"
            );
        }
    }
}
