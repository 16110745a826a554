//! Finds the Kubernetes API server and the credentials for it. Each lookup reads them again, because tokens rotate.

use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use lictor_outbound::{CloudRequest, Context as _, LookupError, TlsOptions, read_file};
use rustls::ClientConfig;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use serde::Deserialize as _;
use serde_json::{Value, json};
use yaml_serde::Value as Yaml;

use super::{Environment, Result, elements, fail, text};

pub(super) struct ApiServer {
    pub(super) url: String,
    /// `None` if the system roots verify the server and there is no client certificate.
    tls: Option<ClientConfig>,
    /// The bearer token, unless it is empty.
    token: String,
}

impl ApiServer {
    /// Uses the file `kubeconfig` (default: `~/.kube/config`), or else the service account of this pod. As in Consul,
    /// the variable `KUBECONFIG` has no effect.
    pub(super) async fn find(kubeconfig: Option<&str>, environment: &Environment) -> Result<Self> {
        let path = environment.path_or_in_home(kubeconfig, ".kube/config");
        match Box::pin(Self::from_kubeconfig(&path)).await {
            Ok(server) => Ok(server),
            Err(first) => Self::in_cluster(environment).await.map_err(|second| {
                LookupError(format!(
                    "failed to use the kubeconfig ({first}) and the service account ({second})"
                ))
            }),
        }
    }

    pub(super) fn authenticate(&self, request: &mut CloudRequest) {
        request.tls.clone_from(&self.tls);
        if !self.token.is_empty() {
            request
                .headers
                .push(("authorization", format!("Bearer {}", self.token)));
            request.secrets.push(self.token.clone());
        }
    }

    async fn in_cluster(environment: &Environment) -> Result<Self> {
        let names = ["KUBERNETES_SERVICE_HOST", "KUBERNETES_SERVICE_PORT"];
        let [Some(host), Some(port)] = names.map(|name| environment.get(name)) else {
            return fail("KUBERNETES_SERVICE_HOST and KUBERNETES_SERVICE_PORT are not set");
        };
        let host = if host.contains(':') {
            format!("[{host}]")
        } else {
            host.to_owned()
        };
        let token = read_file(&environment.service_account_dir.join("token")).await?;
        let options = TlsOptions {
            ca_pem: &read_file(&environment.service_account_dir.join("ca.crt")).await?,
            ..TlsOptions::default()
        };
        Ok(Self {
            url: format!("https://{host}:{port}"),
            tls: Some(options.config().await.failed_to("configure TLS")?),
            token: token.trim().to_owned(),
        })
    }

    async fn from_kubeconfig(path: &Path) -> Result<Self> {
        let config = parse_yaml(&read_file(path).await?).failed_to(format!("parse {}", path.display()))?;
        let context = named(&config["contexts"], &config["current-context"], "context");
        let cluster = named(&config["clusters"], &context["cluster"], "cluster");
        let user = named(&config["users"], &context["user"], "user");
        let Some(url) = cluster["server"].as_str() else {
            return fail(format!(
                "{} has no server for its current-context",
                path.display()
            ));
        };
        let dir = path.parent().unwrap_or(path);
        let identity = Identity::of_user(user, dir).await?;
        let options = TlsOptions {
            ca_pem: &pem(cluster, "certificate-authority", dir).await?,
            server_name: text(&cluster["tls-server-name"]),
            skip_verify: cluster["insecure-skip-tls-verify"] == true,
            agent_tls: None,
        };
        let mut tls = None;
        if !url.starts_with("http://") {
            let config = tls.insert(options.config().await.failed_to("configure TLS")?);
            if !identity.certificate_pem.is_empty() {
                config.client_auth_cert_resolver = Arc::new(identity.certificate()?);
            }
        }
        Ok(Self {
            url: url.to_owned(),
            tls,
            token: identity.token,
        })
    }
}

/// The credentials of a kubeconfig's user. Those that the user lacks are empty.
struct Identity {
    token: String,
    certificate_pem: String,
    key_pem: String,
}

impl Identity {
    async fn of_user(user: &Value, dir: &Path) -> Result<Self> {
        if user["exec"].is_object() {
            let status = &run_plugin(&user["exec"], dir).await?["status"];
            return Ok(Self {
                token: text(&status["token"]).to_owned(),
                certificate_pem: text(&status["clientCertificateData"]).to_owned(),
                key_pem: text(&status["clientKeyData"]).to_owned(),
            });
        }
        if user["auth-provider"].is_object() {
            return fail("auth-provider is not supported; use a token, a certificate or exec");
        }
        let token = match text(&user["tokenFile"]) {
            "" => text(&user["token"]).to_owned(),
            file => read_file(&dir.join(file)).await?.trim().to_owned(),
        };
        Ok(Self {
            token,
            certificate_pem: pem(user, "client-certificate", dir).await?,
            key_pem: pem(user, "client-key", dir).await?,
        })
    }

    fn certificate(&self) -> Result<SingleCertAndKey> {
        let chain = CertificateDer::pem_slice_iter(self.certificate_pem.as_bytes());
        let key = PrivateKeyDer::from_pem_slice(self.key_pem.as_bytes()).ok();
        let key = key.and_then(|key| rustls::crypto::ring::sign::any_supported_type(&key).ok());
        // The errors of the PEM parser can contain lines of their input.
        match (chain.collect(), key) {
            (Ok(chain), Some(key)) => Ok(CertifiedKey::new(chain, key).into()),
            _ => fail("the client certificate or its key is invalid"),
        }
    }
}

/// Parses the first document in `text`. An error contains a line number, but no content, which may be secret.
pub(super) fn parse_yaml(text: &str) -> Result<Value> {
    let parse = || {
        let document = yaml_serde::Deserializer::from_str(text.trim_start_matches('\u{feff}')).next();
        let mut document = document.map_or(Ok(Yaml::Null), Yaml::deserialize)?;
        document.apply_merge().map(|()| to_json(document))
    };
    parse().map_err(|error| {
        let line = error.location().map_or(1, |location| location.line());
        LookupError(format!("invalid YAML near line {line}"))
    })
}

/// Converts YAML to JSON. Numbers become strings, as kubectl reads them in tokens and arguments.
fn to_json(yaml: Yaml) -> Value {
    match yaml {
        Yaml::Null => Value::Null,
        Yaml::Bool(flag) => flag.into(),
        Yaml::Number(number) => number.to_string().into(),
        Yaml::String(text) => text.into(),
        Yaml::Sequence(items) => items.into_iter().map(to_json).collect(),
        Yaml::Mapping(entries) => {
            let entry = |(key, value)| (text(&to_json(key)).to_owned(), to_json(value));
            entries.into_iter().map(entry).collect()
        }
        Yaml::Tagged(tagged) => to_json(tagged.value),
    }
}

/// Returns `field` of the element of `list` that is called `name`, or null.
fn named<'a>(list: &'a Value, name: &Value, field: &str) -> &'a Value {
    let found = elements(list).find(|element| element["name"] == *name);
    found.map_or(&Value::Null, |element| &element[field])
}

/// Returns the PEM text in `FIELD-data`, or in the file that `field` names, or an empty string.
async fn pem(owner: &Value, field: &str, dir: &Path) -> Result<String> {
    let data: String = text(&owner[format!("{field}-data")]).split_whitespace().collect();
    match text(&owner[field]) {
        file if data.is_empty() && !file.is_empty() => read_file(&dir.join(file)).await,
        _ => match BASE64_STANDARD.decode(data) {
            Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).into_owned()),
            Err(_) => fail(format!("{field}-data is not valid base64")),
        },
    }
}

/// Runs a credential plugin, such as `aws eks get-token`, and returns its `ExecCredential`.
async fn run_plugin(exec: &Value, dir: &Path) -> Result<Value> {
    let program = text(&exec["command"]);
    let info =
        json!({"apiVersion": exec["apiVersion"], "kind": "ExecCredential", "spec": {"interactive": false}});
    let output = tokio::process::Command::new(if program.contains('/') {
        dir.join(program)
    } else {
        program.into()
    })
    .args(elements(&exec["args"]).map(text))
    .envs(elements(&exec["env"]).map(|variable| (text(&variable["name"]), text(&variable["value"]))))
    .env("KUBERNETES_EXEC_INFO", info.to_string())
    .stdin(Stdio::null())
    .kill_on_drop(true)
    .output();
    let output = output.await.failed_to(format!("run {program}"))?;
    if !output.status.success() {
        return fail(format!("{program} failed with {}", output.status));
    }
    serde_json::from_slice(&output.stdout).failed_to(format!("parse the output of {program}"))
}
