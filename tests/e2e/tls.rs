//! The HTTPS listener, with and without client certificates.

use std::fs;
use std::io::Write as _;
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use lictor_tests::{Response, Server, ServerOptions, exchange, free_port, wait_until};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::version::{TLS12, TLS13};
use rustls::{
    ClientConfig, ClientConnection, HandshakeKind, RootCertStore, StreamOwned, SupportedProtocolVersion,
};
use tempfile::TempDir;

/// A certificate and its private key, in PEM format.
struct Identity {
    cert: String,
    key: String,
}

struct TestCa(CertifiedIssuer<'static, KeyPair>);

impl TestCa {
    fn new() -> Result<Self> {
        let mut params = CertificateParams::new(Vec::new())?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Ok(Self(CertifiedIssuer::self_signed(params, KeyPair::generate()?)?))
    }

    fn pem(&self) -> String {
        self.0.pem()
    }

    fn issue(&self) -> Result<Identity> {
        let key = KeyPair::generate()?;
        let params = CertificateParams::new(vec![
            "localhost".to_owned(),
            "127.0.0.1".to_owned(),
            "server.dc1.consul".to_owned(),
        ])?;
        let cert = params.signed_by(&key, &self.0)?;
        Ok(Identity {
            cert: cert.pem(),
            key: key.serialize_pem(),
        })
    }
}

struct TlsServer {
    server: Server,
    port: u16,
    ca: TestCa,
    files: TempDir,
}

fn start(verify_incoming: bool) -> Result<TlsServer> {
    start_with(&format!("verify_incoming = {verify_incoming}\n"))
}

fn start_with(extra_hcl: &str) -> Result<TlsServer> {
    let ca = TestCa::new()?;
    let identity = ca.issue()?;
    let files = tempfile::tempdir()?;
    let write = |name: &str, text: &str| -> Result<String> {
        let path = files.path().join(name);
        fs::write(&path, text)?;
        Ok(Path::to_str(&path)
            .context("the path is not valid UTF-8")?
            .to_owned())
    };
    let port = free_port()?;
    let hcl = format!(
        "ports {{\n https = {port}\n}}\nca_file = \"{}\"\ncert_file = \"{}\"\nkey_file = \"{}\"\n{extra_hcl}",
        write("ca.pem", &ca.pem())?,
        write("cert.pem", &identity.cert)?,
        write("key.pem", &identity.key)?,
    );
    let server = Server::start_with(ServerOptions {
        hcl,
        ..ServerOptions::default()
    })?;
    Ok(TlsServer {
        server,
        port,
        ca,
        files,
    })
}

impl TlsServer {
    /// Sends a GET over TLS, trusting the server's CA and presenting `client_cert` if given.
    fn get(&self, target: &str, client_cert: Option<&Identity>) -> Result<Response> {
        self.get_with_versions(rustls::ALL_VERSIONS, target, client_cert)
    }

    /// Like `get`, but offers only the given TLS versions.
    fn get_with_versions(
        &self,
        versions: &[&'static SupportedProtocolVersion],
        target: &str,
        client_cert: Option<&Identity>,
    ) -> Result<Response> {
        send_get(&mut self.connect(versions, client_cert)?, target)
    }

    fn connect(
        &self,
        versions: &[&'static SupportedProtocolVersion],
        client_cert: Option<&Identity>,
    ) -> Result<TlsStream> {
        self.connect_with(self.client_config(versions, client_cert)?)
    }

    fn client_config(
        &self,
        versions: &[&'static SupportedProtocolVersion],
        client_cert: Option<&Identity>,
    ) -> Result<Arc<ClientConfig>> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(self.ca.pem().as_bytes())?)?;
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(versions)?
            .with_root_certificates(roots);
        let config = match client_cert {
            Some(identity) => config.with_client_auth_cert(
                vec![CertificateDer::from_pem_slice(identity.cert.as_bytes())?],
                PrivateKeyDer::from_pem_slice(identity.key.as_bytes())?,
            )?,
            None => config.with_no_client_auth(),
        };
        Ok(Arc::new(config))
    }

    fn connect_with(&self, config: Arc<ClientConfig>) -> Result<TlsStream> {
        let socket = TcpStream::connect(("127.0.0.1", self.port))?;
        socket.set_read_timeout(Some(Duration::from_secs(10)))?;
        let connection = ClientConnection::new(config, ServerName::try_from("localhost")?)?;
        Ok(StreamOwned::new(connection, socket))
    }
}

type TlsStream = StreamOwned<ClientConnection, TcpStream>;

fn send_get(stream: &mut TlsStream, target: &str) -> Result<Response> {
    exchange(
        stream,
        format!("GET {target} HTTP/1.1\r\nHost: localhost\r\n\r\n").as_bytes(),
    )
}

#[test]
fn removing_a_ca_closes_the_connections_of_its_clients() -> Result<()> {
    if lictor_tests::is_consul()? {
        return lictor_tests::skip("Consul keeps open connections after a reload");
    }
    let (secure, old_ca) = (start(true)?, TestCa::new()?);
    let trust = |pem: String| -> Result<u16> {
        fs::write(secure.files.path().join("ca.pem"), pem)?;
        Ok(secure.server.put("/v1/agent/reload", "")?.status)
    };
    assert_eq!(trust(old_ca.pem() + &secure.ca.pem())?, 200);
    let mut old = secure.connect(rustls::ALL_VERSIONS, Some(&old_ca.issue()?))?;
    let mut new = secure.connect(rustls::ALL_VERSIONS, Some(&secure.ca.issue()?))?;
    for stream in [&mut old, &mut new] {
        assert_eq!(send_get(stream, "/v1/status/leader")?.status, 200);
    }

    assert_eq!(trust(secure.ca.pem())?, 200);

    assert!(
        send_get(&mut old, "/v1/status/leader").is_err(),
        "the connection outlived its CA"
    );
    assert_eq!(send_get(&mut new, "/v1/status/leader")?.status, 200);
    Ok(())
}

#[test]
fn auto_reload_renews_certificates_but_keeps_client_verification() -> Result<()> {
    if lictor_tests::is_consul()? {
        return lictor_tests::skip("Consul words its reload warnings differently");
    }
    let (dir, timeout) = (tempfile::tempdir()?, Duration::from_secs(30));
    let (path, port) = (|name: &str| dir.path().join(name), free_port()?);
    let install = |ca: &TestCa| -> Result<()> {
        let identity = ca.issue()?;
        fs::write(path("cert.pem"), identity.cert)?;
        Ok(fs::write(path("key.pem"), identity.key)?)
    };
    let configure = |verify: bool| {
        let files = ["ca", "cert", "key"]
            .map(|name| format!("{name}_file = \"{}/{name}.pem\"", dir.path().display()));
        let https = format!("{} verify_incoming = {verify}", files.join(" "));
        fs::write(
            path("a.hcl"),
            format!("ports {{ https = {port} }} tls {{ https {{ {https} }} }}"),
        )
    };
    let old_ca = TestCa::new()?;
    fs::write(path("ca.pem"), old_ca.pem())?;
    install(&old_ca)?;
    configure(true)?;
    let server = Server::start_with(ServerOptions {
        args: vec![
            "-auto-reload-config".to_owned(),
            format!("-config-file={}", path("a.hcl").display()),
        ],
        ..ServerOptions::default()
    })?;
    let (ca, files) = (TestCa::new()?, tempfile::tempdir()?);
    let secure = TlsServer {
        server,
        port,
        ca,
        files,
    };

    configure(false)?;
    wait_until("the withheld key to be logged", timeout, || {
        Ok(secure
            .server
            .log()
            .contains("keys=tls.https.verify_incoming")
            .then_some(()))
    })?;
    install(&secure.ca)?;
    wait_until("the new certificate to be served", timeout, || {
        secure.get("/v1/status/leader", Some(&old_ca.issue()?)).map(Some)
    })?;

    assert!(secure.get("/v1/status/leader", None).is_err());
    assert_eq!(secure.server.put("/v1/agent/reload", "")?.status, 200);
    assert_eq!(secure.get("/v1/status/leader", None)?.status, 200);
    Ok(())
}

#[test]
fn https_returns_same_data_as_http() -> Result<()> {
    let secure = start(false)?;
    secure.server.put("/v1/kv/k", "v")?;

    let response = secure.get("/v1/kv/k?raw", None)?;

    assert_eq!((response.status, response.text().as_str()), (200, "v"));
    assert_eq!(response.index()?, secure.server.get("/v1/kv/k")?.index()?);
    Ok(())
}

#[test]
fn tls_min_version_is_enforced() -> Result<()> {
    let status = "/v1/status/leader";
    let any = start(false)?;
    assert_eq!(any.get_with_versions(&[&TLS12], status, None)?.status, 200);

    for key in ["defaults", "https"] {
        let secure = start_with(&format!("tls {{ {key} {{ tls_min_version = \"TLSv1_3\" }} }}\n"))?;

        assert!(
            secure.get_with_versions(&[&TLS12], status, None).is_err(),
            "{key}"
        );
        assert_eq!(
            secure.get_with_versions(&[&TLS13], status, None)?.status,
            200,
            "{key}"
        );
    }
    Ok(())
}

#[test]
fn tls_ecdh_curves_restricts_the_key_exchange() -> Result<()> {
    let secure = start_with("tls { https { tls_ecdh_curves = [\"P384\"] } }\n")?;
    let mut stream = secure.connect(rustls::ALL_VERSIONS, None)?;

    assert_eq!(send_get(&mut stream, "/v1/status/leader")?.status, 200);

    let group = stream
        .conn
        .negotiated_key_exchange_group()
        .map(rustls::crypto::SupportedKxGroup::name);
    assert_eq!(group, Some(rustls::NamedGroup::secp384r1));
    // Connections between agents need X25519. If a list without it applies to them, the agent must refuse to start.
    let output = lictor_tests::run_binary(&[
        "agent",
        "-dev",
        "-hcl",
        r#"tls { defaults { tls_ecdh_curves = ["P384"] } }"#,
    ])?;
    assert!(String::from_utf8(output.stderr)?.contains("always use X25519"));
    Ok(())
}

#[test]
fn reload_applies_renewed_certificate() -> Result<()> {
    let mut secure = start(false)?;
    let renewed = TestCa::new()?;
    let identity = renewed.issue()?;
    fs::write(secure.files.path().join("cert.pem"), &identity.cert)?;

    let without_key = secure.server.put("/v1/agent/reload", "")?;
    assert_eq!(
        without_key.status, 500,
        "reloading a certificate without its key should fail"
    );
    assert_eq!(secure.get("/v1/status/leader", None)?.status, 200);

    fs::write(secure.files.path().join("key.pem"), &identity.key)?;
    assert_eq!(secure.server.put("/v1/agent/reload", "")?.status, 200);

    assert!(
        secure.get("/v1/status/leader", None).is_err(),
        "a client that trusts only the old CA should fail to connect"
    );
    secure.ca = renewed;
    assert_eq!(secure.get("/v1/status/leader", None)?.status, 200);
    Ok(())
}

#[test]
fn verify_incoming_requires_certificate_from_the_ca() -> Result<()> {
    let secure = start(true)?;
    secure.server.put("/v1/kv/k", "v")?;

    let trusted = secure.get("/v1/kv/k?raw", Some(&secure.ca.issue()?))?;
    assert_eq!(trusted.text(), "v");
    assert!(
        secure.get("/v1/kv/k?raw", None).is_err(),
        "a client without a certificate should be rejected"
    );
    assert!(
        secure
            .get("/v1/kv/k?raw", Some(&TestCa::new()?.issue()?))
            .is_err(),
        "a certificate from another CA should be rejected"
    );

    assert_eq!(
        secure.get("/v1/kv/k?raw", Some(&secure.ca.issue()?))?.text(),
        "v",
        "the server should keep serving after rejected handshakes"
    );
    Ok(())
}

#[test]
fn client_certificate_is_verified_on_every_connection() -> Result<()> {
    if lictor_tests::is_consul()? {
        return lictor_tests::skip("Consul resumes sessions, and checks the certificate again");
    }
    for (verify_incoming, expected) in [(true, HandshakeKind::Full), (false, HandshakeKind::Resumed)] {
        let secure = start(verify_incoming)?;
        for version in [&TLS12, &TLS13] {
            let config = secure.client_config(&[version], Some(&secure.ca.issue()?))?;
            send_get(
                &mut secure.connect_with(Arc::clone(&config))?,
                "/v1/status/leader",
            )?;

            let mut second = secure.connect_with(config)?;

            assert_eq!(send_get(&mut second, "/v1/status/leader")?.status, 200);
            assert_eq!(second.conn.handshake_kind(), Some(expected), "{version:?}");
        }
    }
    Ok(())
}

#[test]
fn plain_http_on_https_port_is_rejected() -> Result<()> {
    let secure = start(true)?;

    let mut socket = TcpStream::connect(("127.0.0.1", secure.port))?;
    socket.set_read_timeout(Some(Duration::from_secs(10)))?;
    socket.write_all(b"GET /v1/status/leader HTTP/1.1\r\nHost: x\r\n\r\n")?;

    assert_eq!(
        std::io::read_to_string(socket)?,
        "HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n"
    );
    Ok(())
}
