//! Resolves the agent's address, credentials and TLS settings from options and environment variables.

use std::ffi::OsString;
use std::fmt;
use std::path::PathBuf;

use crate::{ClientError, os_error};

const DEFAULT_ADDRESS: &str = "127.0.0.1:8500";
/// Maximum length of a list of addresses. A failover connects to all of them at once.
const ADDRESSES_MAX: usize = 32;

/// Explicit connection settings. [`Endpoint::resolve`] completes them from environment variables.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct EndpointOptions {
    /// The agent's address: `host:port`, `http://...`, `https://...` or `unix://PATH`. It may also be a list of up to 32 such
    /// addresses of one cluster, separated by commas.
    pub http_addr: Option<String>,
    /// The ACL token.
    pub token: Option<String>,
    /// A file that contains the ACL token. It overrides `token`.
    pub token_file: Option<PathBuf>,
    /// A PEM file of trusted CA certificates.
    pub ca_file: Option<PathBuf>,
    /// A directory of PEM files with trusted CA certificates.
    pub ca_path: Option<PathBuf>,
    /// The PEM file of the client certificate for mutual TLS.
    pub client_cert: Option<PathBuf>,
    /// The PEM file of the client certificate's private key.
    pub client_key: Option<PathBuf>,
    /// The name to verify the agent's certificate against, instead of its host.
    pub tls_server_name: Option<String>,
    /// The datacenter to query, instead of the agent's own.
    pub datacenter: Option<String>,
    /// The Consul Enterprise namespace.
    pub namespace: Option<String>,
    /// The Consul Enterprise admin partition.
    pub partition: Option<String>,
    /// Whether any server may respond to reads, even with stale data.
    pub stale: bool,
}

/// The network address of an HTTP server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Address {
    /// A TCP host and port, with or without TLS.
    Tcp {
        /// The host name or IP address, without brackets.
        host: String,
        /// The TCP port.
        port: u16,
        /// Whether the connection uses TLS.
        tls: bool,
    },
    /// A Unix domain socket.
    Unix(PathBuf),
}

/// The address, credentials and default query parameters of an API client.
#[derive(Clone, PartialEq, Eq)]
pub struct Endpoint {
    /// At least one address, each with its path prefix before `/v1`.
    pub(crate) addresses: Vec<(Address, String)>,
    pub(crate) token: Option<String>,
    /// HTTP Basic credentials for a proxy in front of the agent, as `name:password`.
    pub(crate) basic_auth: Option<String>,
    pub(crate) datacenter: Option<String>,
    /// A non-default Consul Enterprise namespace. It is sent so that a server without namespaces rejects the
    /// request, instead of using the default namespace.
    pub(crate) namespace: Option<String>,
    /// A non-default Consul Enterprise admin partition. It is sent so that a server without partitions
    /// rejects the request, instead of using the default partition.
    pub(crate) partition: Option<String>,
    pub(crate) stale: bool,
    pub(crate) tls: TlsSettings,
    /// One warning for each environment variable that was ignored because it is invalid.
    pub warnings: Vec<String>,
}

/// Settings for verifying the server's certificate and presenting a client certificate.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct TlsSettings {
    pub(crate) ca_file: Option<PathBuf>,
    pub(crate) ca_path: Option<PathBuf>,
    pub(crate) client_cert: Option<PathBuf>,
    pub(crate) client_key: Option<PathBuf>,
    pub(crate) server_name: Option<String>,
    pub(crate) skip_verify: bool,
}

impl TlsSettings {
    /// Returns whether any certificate or key path is set.
    pub(crate) fn has_paths(&self) -> bool {
        [&self.ca_file, &self.ca_path, &self.client_cert, &self.client_key]
            .iter()
            .any(|path| path.is_some())
    }
}

// The two `Debug` implementations below omit tokens and passwords, because programs may log a client or its options.

impl fmt::Debug for EndpointOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("EndpointOptions");
        fields.field("http_addr", &self.http_addr).finish_non_exhaustive()
    }
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Endpoint")
            .field("addresses", &self.addresses)
            .finish_non_exhaustive()
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp { host, port, tls } => {
                let scheme = if *tls { "https" } else { "http" };
                let (open, close) = if host.contains(':') { ("[", "]") } else { ("", "") };
                write!(f, "{scheme}://{open}{host}{close}:{port}")
            }
            // The host name is irrelevant for a request over a Unix socket.
            Self::Unix(_) => f.write_str("http://localhost"),
        }
    }
}

impl Endpoint {
    /// Resolves the endpoint. Options override `LICTOR_*` variables, which override `CONSUL_*` variables.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::Setup`] if the address is invalid or the token file cannot be read.
    pub fn resolve(
        options: &EndpointOptions,
        env: &dyn Fn(&str) -> Option<OsString>,
    ) -> Result<Self, ClientError> {
        let var = |name: &str| {
            let set = |prefix: &str| env(&format!("{prefix}_{name}")).filter(|value| !value.is_empty());
            set("LICTOR").or_else(|| set("CONSUL"))
        };
        let text = |name: &str| var(name).and_then(|value| value.into_string().ok());
        let path = |flag: &Option<PathBuf>, name: &str| flag.clone().or_else(|| var(name).map(PathBuf::from));
        let mut warnings = Vec::new();
        let mut bool_var = |name: &str| {
            let value = text(name)?;
            // These are the spellings of Go's `strconv.ParseBool`.
            let parsed = match &*value {
                "1" | "t" | "T" | "TRUE" | "true" | "True" => Some(true),
                "0" | "f" | "F" | "FALSE" | "false" | "False" => Some(false),
                _ => None,
            };
            if parsed.is_none() {
                warnings.push(format!(
                    "{name}: ignoring invalid value {value:?}; expected true or false"
                ));
            }
            parsed
        };
        let tls_by_default = bool_var("HTTP_SSL").unwrap_or(false);
        let skip_verify = bool_var("HTTP_SSL_VERIFY") == Some(false);
        let address = options.http_addr.clone().or_else(|| text("HTTP_ADDR"));
        let addresses = parse_list(address.as_deref().unwrap_or(DEFAULT_ADDRESS), tls_by_default)?;
        let token_file = path(&options.token_file, "HTTP_TOKEN_FILE");
        let token = match token_file {
            Some(file) => Some(read_token(&file)?),
            None => options.token.clone().or_else(|| text("HTTP_TOKEN")),
        };
        Ok(Self {
            addresses,
            token: token.filter(|token| !token.is_empty()),
            basic_auth: text("HTTP_AUTH"),
            datacenter: options.datacenter.clone().filter(|name| !name.is_empty()),
            namespace: not_default(options.namespace.clone().or_else(|| text("NAMESPACE"))),
            partition: not_default(options.partition.clone().or_else(|| text("PARTITION"))),
            stale: options.stale,
            tls: TlsSettings {
                ca_file: path(&options.ca_file, "CACERT"),
                ca_path: path(&options.ca_path, "CAPATH"),
                client_cert: path(&options.client_cert, "CLIENT_CERT"),
                client_key: path(&options.client_key, "CLIENT_KEY"),
                server_name: options
                    .tls_server_name
                    .clone()
                    .or_else(|| text("TLS_SERVER_NAME")),
                skip_verify,
            },
            warnings,
        })
    }
}

/// Parses addresses that are separated by commas. If `requires_tls`, even an `http://` address uses TLS.
fn parse_list(text: &str, requires_tls: bool) -> Result<Vec<(Address, String)>, ClientError> {
    // Do not split a single `unix://` address at commas, because the path of a socket may contain one.
    let is_one_socket = (text.strip_prefix("unix://")).is_some_and(|path| !path.contains(':'));
    let items: Vec<_> = text
        .split(|char| char == ',' && !is_one_socket)
        .map(str::trim)
        .collect();
    if items.len() > ADDRESSES_MAX {
        let count = items.len();
        return Err(ClientError::Setup(format!(
            "the list has {count} addresses, but at most {ADDRESSES_MAX} are allowed"
        )));
    }
    // Reject a list such as `https://a,b`. The scheme seems to apply to both addresses, but `b` would use plain HTTP
    // and get the ACL token unencrypted.
    let has_https = items.iter().any(|item| item.starts_with("https://"));
    if let Some(item) = items
        .iter()
        .find(|item| has_https && !requires_tls && !item.contains("://"))
    {
        return Err(ClientError::Setup(format!(
            "the address {item:?} needs a scheme, because another one in the list has https://"
        )));
    }
    let parse = |item: &str| match item.strip_prefix("http://").filter(|_| requires_tls) {
        Some(rest) => Address::parse(&format!("https://{rest}"), true),
        None => Address::parse(item, requires_tls),
    };
    items.into_iter().map(parse).collect()
}

/// Returns the namespace or partition name, or `None` if it is empty or `default` and need not be sent.
fn not_default(name: Option<String>) -> Option<String> {
    name.filter(|name| !name.is_empty() && name != "default")
}

fn read_token(file: &std::path::Path) -> Result<String, ClientError> {
    match std::fs::read_to_string(file) {
        Ok(text) => Ok(text.trim().to_owned()),
        Err(error) => Err(ClientError::Setup(format!(
            "Error loading token file {0} : open {0}: {1}",
            file.display(),
            os_error(&error)
        ))),
    }
}

impl Address {
    /// Parses one address, and returns it with its base path. `tls_by_default` applies if it has no scheme.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::Setup`] if `text` is not a valid address.
    pub fn parse(text: &str, tls_by_default: bool) -> Result<(Self, String), ClientError> {
        let invalid = || {
            ClientError::Setup(format!(
                "invalid address {text:?}: expected host:port, http://, https:// or unix://"
            ))
        };
        let (tls, rest) = match text.split_once("://") {
            Some(("unix", path)) if !path.is_empty() => return Ok((Self::Unix(path.into()), String::new())),
            Some(("http" | "tcp", rest)) => (false, rest),
            Some(("https", rest)) => (true, rest),
            Some(_) => return Err(invalid()),
            None => (tls_by_default, text),
        };
        let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
        let default_port = if tls { 443 } else { 80 };
        let (host, port) = match authority.strip_prefix('[') {
            Some(v6) => {
                let (host, after) = v6.split_once(']').ok_or_else(invalid)?;
                (host, after.strip_prefix(':'))
            }
            None => match authority.rsplit_once(':') {
                Some((host, port)) => (host, Some(port)),
                None => (authority, None),
            },
        };
        // As in Go, `:8500` means port 8500 on localhost.
        let host = if host.is_empty() && port.is_some() {
            "localhost"
        } else {
            host
        };
        let port = match port {
            Some(port) => port.parse().map_err(|_| invalid())?,
            None => default_port,
        };
        if host.is_empty() || host.contains(char::is_whitespace) {
            return Err(invalid());
        }
        let path = path.trim_end_matches('/');
        let base_path = if path.is_empty() {
            String::new()
        } else {
            format!("/{path}")
        };
        Ok((
            Self::Tcp {
                host: host.to_owned(),
                port,
                tls,
            },
            base_path,
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolve(options: &EndpointOptions, env: &[(&str, &str)]) -> Result<Endpoint, String> {
        let env: Vec<(String, OsString)> = env
            .iter()
            .map(|(name, value)| ((*name).to_owned(), OsString::from(value)))
            .collect();
        let lookup = |name: &str| {
            env.iter()
                .find(|(known, _)| known == name)
                .map(|(_, value)| value.clone())
        };
        Endpoint::resolve(options, &lookup).map_err(|error| error.to_string())
    }

    #[test]
    fn default_address_matches_consul() {
        let endpoint = resolve(&EndpointOptions::default(), &[]).expect("endpoint should resolve");

        assert_eq!(endpoint.addresses[0].0.to_string(), "http://127.0.0.1:8500");
    }

    #[test]
    fn flags_override_lictor_variables_which_override_consul_variables() {
        let env = [
            ("CONSUL_HTTP_ADDR", "a:1"),
            ("LICTOR_HTTP_ADDR", "b:2"),
            ("CONSUL_HTTP_TOKEN", "t"),
        ];
        let flag = EndpointOptions {
            http_addr: Some("c:3".to_owned()),
            ..EndpointOptions::default()
        };

        assert_eq!(
            resolve(&flag, &env).expect("endpoint should resolve").addresses[0]
                .0
                .to_string(),
            "http://c:3"
        );
        let endpoint = resolve(&EndpointOptions::default(), &env).expect("endpoint should resolve");
        assert_eq!(endpoint.addresses[0].0.to_string(), "http://b:2");
        assert_eq!(endpoint.token.as_deref(), Some("t"));
    }

    #[test]
    fn all_address_forms_are_parsed() {
        for (text, ssl, expected, base) in [
            ("host:1", "false", "http://host:1", ""),
            ("host:1", "true", "https://host:1", ""),
            ("http://host:1", "true", "https://host:1", ""),
            (":8500", "false", "http://localhost:8500", ""),
            ("https://host", "false", "https://host:443", ""),
            ("https://[::1]:8501/base/", "false", "https://[::1]:8501", "/base"),
            ("unix:///run/l.sock", "false", "http://localhost", ""),
        ] {
            let env = [("CONSUL_HTTP_ADDR", text), ("CONSUL_HTTP_SSL", ssl)];
            let endpoint = resolve(&EndpointOptions::default(), &env).expect(text);
            assert_eq!(
                (
                    endpoint.addresses[0].0.to_string().as_str(),
                    endpoint.addresses[0].1.as_str()
                ),
                (expected, base)
            );
        }
    }

    #[test]
    fn list_is_split_at_commas_except_in_the_path_of_a_single_socket() {
        let count = |text| {
            resolve(&EndpointOptions::default(), &[("CONSUL_HTTP_ADDR", text)]).map(|it| it.addresses.len())
        };

        assert_eq!(count("http://a:1, https://b:2/base,unix:///c"), Ok(3));
        assert_eq!(count("unix:///c,a:1"), Ok(2));
        assert_eq!(count("unix:///run/a,b.sock"), Ok(1));
    }

    #[test]
    fn debug_output_has_no_credentials() {
        let options = EndpointOptions {
            token: Some("secret".to_owned()),
            ..EndpointOptions::default()
        };
        let endpoint =
            resolve(&options, &[("CONSUL_HTTP_AUTH", "name:secret")]).expect("endpoint should resolve");

        assert!(!format!("{options:?} {:?}", crate::Client::new(endpoint)).contains("secret"));
    }

    #[test]
    fn invalid_addresses_are_rejected() {
        for text in [
            "ftp://a",
            "unix://",
            "host:port",
            "[::1",
            "a b:1",
            "a:1,",
            "a:1,,b:2",
            &["a:1"; 33].join(","),
        ] {
            let env = [("CONSUL_HTTP_ADDR", text)];
            assert!(resolve(&EndpointOptions::default(), &env).is_err(), "{text}");
        }
    }

    #[test]
    fn certificates_are_verified_unless_ssl_verify_is_false() {
        let skips = |value| {
            resolve(&EndpointOptions::default(), &[("CONSUL_HTTP_SSL_VERIFY", value)])
                .map(|e| e.tls.skip_verify)
        };

        assert_eq!(skips("false"), Ok(true));
        assert_eq!(skips("true"), Ok(false));
        assert_eq!(skips("maybe"), Ok(false));
    }

    #[test]
    fn invalid_boolean_variable_is_ignored_with_warning() {
        let env = [("CONSUL_HTTP_SSL", "junk"), ("CONSUL_HTTP_SSL_VERIFY", "junk")];

        let endpoint = resolve(&EndpointOptions::default(), &env).expect("endpoint should resolve");

        assert_eq!(endpoint.addresses[0].0.to_string(), "http://127.0.0.1:8500");
        assert_eq!(endpoint.warnings.len(), 2);
        assert!(endpoint.warnings[0].starts_with("HTTP_SSL: ignoring invalid value \"junk\""));
    }

    #[test]
    fn only_non_default_namespace_is_sent() {
        let namespace = |value| resolve(&EndpointOptions::default(), &[("CONSUL_NAMESPACE", value)]);

        assert_eq!(
            namespace("default").expect("endpoint should resolve").namespace,
            None
        );
        assert_eq!(
            namespace("team")
                .expect("endpoint should resolve")
                .namespace
                .as_deref(),
            Some("team")
        );
    }

    #[test]
    fn token_file_overrides_token_and_must_be_readable() {
        let file = tempfile::NamedTempFile::new().expect("failed to create a temporary file");
        std::fs::write(file.path(), "secret\n").expect("failed to write the token file");
        let options = EndpointOptions {
            token: Some("other".to_owned()),
            token_file: Some(file.path().to_owned()),
            ..EndpointOptions::default()
        };

        assert_eq!(
            resolve(&options, &[])
                .expect("endpoint should resolve")
                .token
                .as_deref(),
            Some("secret")
        );
        let missing = EndpointOptions {
            token_file: Some("/nowhere/t".into()),
            ..EndpointOptions::default()
        };
        assert!(
            resolve(&missing, &[])
                .expect_err("a missing token file should be an error")
                .contains("/nowhere/t")
        );
    }
}
