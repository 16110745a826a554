//! Binds the HTTP and HTTPS listeners.

use std::fs;
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _, chown};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, bail};
use lictor_agent::umask;
use lictor_config::{KeyPairFiles, ListenAddr, RuntimeConfig, TlsFiles, read_pem};
use lictor_http::{AllowedHosts, HttpsConfig, Listener};
use lictor_net::tls::{ClientVerifier, Trust, check_not_expired, key_pair};
use lictor_peer::Certificates;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoClientAuth, NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::SingleCertAndKey;
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::watch;

/// Publishes a new TLS configuration to the HTTPS listeners, for example after a reload.
pub(super) type TlsConfigSender = watch::Sender<HttpsConfig>;

/// Binds all configured HTTP and HTTPS listeners.
pub(super) fn bind(config: &RuntimeConfig) -> anyhow::Result<(Vec<Listener>, Option<TlsConfigSender>)> {
    let mut listeners = Vec::new();
    for listen in &config.http {
        listeners.push(match listen {
            ListenAddr::Tcp(address) => Listener::Plain(bind_tcp(address)?),
            ListenAddr::Unix(path) => Listener::Unix(bind_unix(path, config)?),
        });
    }
    let Some(tls) = tls(config, None)? else {
        return Ok((listeners, None));
    };
    let tls_sender = TlsConfigSender::new(tls);
    for listen in &config.https {
        match listen {
            ListenAddr::Tcp(address) => {
                listeners.push(Listener::Tls(bind_tcp(address)?, tls_sender.subscribe()));
            }
            ListenAddr::Unix(path) => bail!(
                "addresses.https: {} is a Unix socket, but HTTPS requires a TCP address",
                path.display()
            ),
        }
    }
    Ok((listeners, Some(tls_sender)))
}

/// Describes the listeners with the fields of Consul's `DebugConfig`. A disabled port is -1.
pub(super) fn debug_config(config: &RuntimeConfig) -> serde_json::Map<String, serde_json::Value> {
    use serde_json::json;

    let port = |port: Option<u16>| json!(port.map_or(-1, i32::from));
    let url = |address: &ListenAddr| match address {
        ListenAddr::Tcp(address) => format!("tcp://{address}"),
        ListenAddr::Unix(_) => address.to_string(),
    };
    let dns = &config.dns.addresses;
    let dns_urls = ["tcp", "udp"]
        .iter()
        .flat_map(|scheme| dns.iter().map(move |address| format!("{scheme}://{address}")));
    let fields = [
        ("BindAddr", json!(config.bind_addr)),
        ("BootstrapExpect", json!(config.bootstrap_expect)),
        ("DNSAddrs", dns_urls.collect()),
        ("DNSPort", port(dns.first().map(std::net::SocketAddr::port))),
        ("DevMode", json!(config.dev)),
        ("HTTPAddrs", config.http.iter().map(url).collect()),
        ("HTTPPort", port(config.ports.http)),
        ("HTTPSAddrs", config.https.iter().map(url).collect()),
        ("HTTPSPort", port(config.ports.https)),
    ];
    fields
        .into_iter()
        .chain(config.written_settings())
        .map(|(name, value)| (name.to_owned(), value))
        .collect()
}

/// Returns the `Host` names that loopback clients may use: the node name, `allowed_hosts`, and the names that
/// `/etc/hosts` maps to loopback addresses, which on Debian include the host's fully qualified name.
pub(super) fn hosts(config: &RuntimeConfig) -> AllowedHosts {
    let table = fs::read_to_string("/etc/hosts").unwrap_or_default();
    let lines = table
        .lines()
        .map(|line| line.split('#').next().unwrap_or_default());
    let loopback_names = lines.flat_map(|line| {
        let mut fields = line.split_whitespace();
        let address = fields.next().and_then(|field| field.parse::<IpAddr>().ok());
        let is_loopback = address.is_some_and(|address| address.is_loopback());
        fields.filter(move |_| is_loopback).map(str::to_owned)
    });
    let own = [config.node_name.clone()].into_iter();
    AllowedHosts::new(
        own.chain(config.allowed_hosts.iter().cloned())
            .chain(loopback_names),
    )
}

fn bind_tcp(address: &std::net::SocketAddr) -> anyhow::Result<TcpListener> {
    let bound = lictor_peer::bind(*address);
    bound.with_context(|| format!("failed to listen on {address}; choose another address or port"))
}

/// Binds a Unix socket. A stale socket left by a dead process is replaced, but any other existing file is an
/// error.
fn bind_unix(path: &Path, config: &RuntimeConfig) -> anyhow::Result<UnixListener> {
    let error_context = || format!("failed to listen on {}", path.display());
    match fs::symlink_metadata(path) {
        Ok(metadata) if metadata.file_type().is_socket() => {
            if UnixStream::connect(path).is_ok() {
                bail!(
                    "failed to listen on {}: the socket is in use by another process",
                    path.display()
                );
            }
            fs::remove_file(path).with_context(error_context)?;
        }
        Ok(_) => bail!(
            "failed to listen on {}: the path exists and is not a socket",
            path.display()
        ),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error).with_context(error_context),
    }
    // Set the mode through the umask. Changing it after binding would leave a window in which any user could
    // connect.
    let mode = config.unix_socket_mode;
    let [user, group] = config.unix_socket_owner;
    if user.or(group).is_none() {
        return umask::with_mode(mode, || UnixListener::bind(path)).with_context(error_context);
    }
    // Keep the socket private until its owner and group are set.
    let bound = umask::with_mode(Some(0o600), || UnixListener::bind(path)).with_context(error_context)?;
    let result = chown(path, user, group).and_then(|()| {
        let mode = fs::Permissions::from_mode(mode.unwrap_or(0o755));
        fs::set_permissions(path, mode)
    });
    result.with_context(|| {
        format!(
            "unix_sockets: failed to set the owner, group or mode of {}",
            path.display()
        )
    })?;
    Ok(bound)
}

/// Loads the TLS configuration of the HTTPS listener, if HTTPS is enabled. A listener without a certificate file uses
/// the one that `agent` gets through `auto_encrypt`, and fails its handshakes until there is one.
pub(super) fn tls(
    config: &RuntimeConfig,
    agent: Option<&Certificates>,
) -> anyhow::Result<Option<HttpsConfig>> {
    let files = config.tls.as_ref().filter(|_| !config.https.is_empty());
    files.map(|files| read_tls(files, agent)).transpose()
}

/// Loads the configuration that replaces `running`, even if a restart would turn HTTPS off. Returns `None` if `config`
/// has no certificate for HTTPS.
///
/// # Errors
///
/// Also fails if the certificate has changed, and has expired or is not valid yet. Its issuer is not checked, because
/// only the clients need to trust it.
pub(super) fn reloaded_tls(
    config: &RuntimeConfig,
    agent: Option<&Certificates>,
    running: &HttpsConfig,
) -> anyhow::Result<Option<HttpsConfig>> {
    let Some(files) = &config.tls else { return Ok(None) };
    let newer = read_tls(files, agent)?;
    if let (Some(pair), Some(identity)) = (&newer.certificate, &files.identity)
        && running
            .certificate
            .as_ref()
            .is_none_or(|old| old.cert != pair.cert)
    {
        check_not_expired(pair).with_context(|| {
            format!(
                "cert_file: cannot serve HTTPS with {}",
                identity.cert_file.display()
            )
        })?;
    }
    Ok(Some(newer))
}

fn read_tls(files: &TlsFiles, agent: Option<&Certificates>) -> anyhow::Result<HttpsConfig> {
    let read = |key: &str, file: &Path| {
        read_pem(file).with_context(|| format!("{key}: failed to read {}", file.display()))
    };
    let load = |identity: &KeyPairFiles| {
        let pair = key_pair(
            &read("cert_file", &identity.cert_file)?,
            &read("key_file", &identity.key_file)?,
        );
        pair.with_context(|| {
            format!(
                "cert_file: certificate {} is invalid or does not match key_file",
                identity.cert_file.display()
            )
        })
    };
    let certificate = files.identity.as_ref().map(load).transpose()?;
    let resolver: Arc<dyn ResolvesServerCert> = match &certificate {
        Some(pair) => Arc::new(SingleCertAndKey::from(Arc::clone(pair))),
        None => Arc::new(agent.cloned().unwrap_or_default()),
    };
    let mut provider = rustls::crypto::ring::default_provider();
    let allowed = &files.cipher_suites;
    provider
        .cipher_suites
        .retain(|suite| allowed.contains(&suite.suite()));
    provider
        .kx_groups
        .retain(|group| files.ecdh_curves.contains(&group.name()));
    let provider = Arc::new(provider);
    let versions = if files.require_tls13 {
        &[&rustls::version::TLS13]
    } else {
        rustls::DEFAULT_VERSIONS
    };
    // As in Consul, a client is asked for its certificate only if it must have one.
    let client_verifier: Arc<dyn ClientCertVerifier> = if files.verify_incoming {
        let ca_file = files
            .ca_file
            .as_deref()
            .context("verify_incoming requires ca_file")?;
        let trust = Trust::from_pem(&read("ca_file", ca_file)?);
        ClientVerifier::new(
            trust.with_context(|| format!("ca_file: invalid CA certificate in {}", ca_file.display()))?,
        )
    } else {
        Arc::new(NoClientAuth)
    };
    let mut config = rustls::ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(versions)
        .context("failed to configure the TLS versions and cipher suites for HTTPS")?
        .with_client_cert_verifier(Arc::clone(&client_verifier))
        .with_cert_resolver(resolver);
    // A resumed session is not verified again, so it would outlast the client's certificate or its CA.
    if files.verify_incoming {
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
    }
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(HttpsConfig {
        server: Arc::new(config),
        client_verifier,
        certificate,
    })
}
