//! `doctor` checks for a running cluster, performed through the HTTP API of one server.

use std::collections::BTreeMap;

use hyper::StatusCode;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::Severity::{Critical, Note, Warning};
use super::{Findings, SOON_DAYS};
use crate::client::endpoint::Address;
use crate::client::{Call, Client, ClientError};
use crate::commands::{Failure, query_failed};

/// ID of the built-in `global-management` policy.
const MANAGEMENT: &str = "00000000-0000-0000-0000-000000000001";

/// Permissions to test without a token: the resource, the access level, and the consequence if it is allowed.
const STRANGERS: [(&str, &str, &str); 5] = [
    ("acl", "write", "create a management token"),
    ("operator", "write", "change the cluster configuration"),
    ("key", "write", "write any key"),
    ("session", "write", "destroy any session and take over its locks"),
    ("key", "read", "read any key"),
];

pub(super) async fn look(client: Client, now: i64) -> Result<Findings, Failure> {
    let mut doctor = Doctor {
        client,
        findings: Findings::default(),
        unseen: Vec::new(),
    };
    // This endpoint requires no token, so an error means that the server is unreachable.
    let leader: String = doctor
        .client
        .fetch(Call::get("status/leader"))
        .await
        .map_err(query_failed)?;
    doctor.way(now).await;
    if leader.is_empty() {
        let text = "The cluster has no leader, so writes fail and the remaining checks were skipped. Start \
             the offline servers to restore quorum.";
        doctor.findings.add(Critical, text);
        return Ok(doctor.findings);
    }
    if doctor.strangers().await? {
        doctor.tokens(now).await?;
    }
    doctor.servers().await?;
    doctor.releases().await?;
    doctor.ports().await?;
    doctor.sessions().await?;
    if !doctor.unseen.is_empty() {
        let what = doctor.unseen.join(", ");
        let text = format!(
            "Skipped checks because the ACL token lacks permissions: {what}. Pass a token with these \
         permissions (-token or CONSUL_HTTP_TOKEN)."
        );
        doctor.findings.add(Note, text);
    }
    Ok(doctor.findings)
}

struct Doctor {
    client: Client,
    findings: Findings,
    /// Checks that were skipped because the token lacks a permission.
    unseen: Vec<&'static str>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Allowed {
    allow: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Token {
    #[serde(rename = "AccessorID")]
    accessor: String,
    #[serde(default)]
    description: String,
    #[serde(default)]
    policies: Option<Vec<Link>>,
    expiration_time: Option<String>,
}

#[derive(Deserialize)]
struct Link {
    #[serde(rename = "ID")]
    id: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Health {
    failure_tolerance: i64,
    #[serde(default)]
    servers: BTreeMap<String, Server>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Server {
    name: String,
    node_status: String,
    healthy: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Releases {
    servers: Vec<Release>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Release {
    node: String,
    version: String,
    level: u32,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Session {
    #[serde(rename = "ID")]
    id: String,
    #[serde(rename = "TTL", default)]
    ttl: String,
    #[serde(default)]
    node_checks: Option<Vec<Value>>,
    #[serde(default)]
    service_checks: Option<Vec<Value>>,
}

impl Doctor {
    /// Fetches `path`. If the token lacks permission, records `check_name` as skipped and returns `None`.
    async fn see<T: DeserializeOwned>(
        &mut self,
        what: &'static str,
        path: &str,
    ) -> Result<Option<T>, Failure> {
        match self.client.fetch(Call::get(path)).await {
            Ok(found) => Ok(Some(found)),
            Err(ClientError::Refused { status, .. }) if status == StatusCode::FORBIDDEN => {
                self.unseen.push(what);
                Ok(None)
            }
            Err(error) => Err(query_failed(error)),
        }
    }

    /// Checks this command's own connection for plaintext HTTP and for an expiring certificate.
    async fn way(&mut self, now: i64) {
        let address = self.client.address().clone();
        if let Address::Tcp { host, tls: false, .. } = &address
            && !is_loopback(host)
        {
            let text =
                format!("Tokens and values are sent to {address} unencrypted. Use HTTPS (ports.https).");
            self.findings.add(Warning, text);
        }
        if let Some(certificate) = self.client.certificate().await {
            let name = format!("The certificate of {address}");
            self.findings.certificate(&name, &certificate, now);
        }
    }

    /// Checks which permissions requests without a token have. Returns whether ACLs are enabled.
    async fn strangers(&mut self) -> Result<bool, Failure> {
        let questions =
            STRANGERS.map(|(resource, access, _)| json!({"Resource": resource, "Access": access}));
        let call = Call::post("internal/acl/authorize").with_body(json!(questions).to_string());
        let answers = match self.client.fetch::<Vec<Allowed>>(call.anonymous()).await {
            Ok(answers) => answers,
            Err(ClientError::Refused { status, .. }) if status == StatusCode::UNAUTHORIZED => {
                let text = "ACLs are disabled: anyone who can reach a server can read and modify all data. Set \
                 acl.enabled = true and acl.default_policy = \"deny\" on all servers.";
                self.findings.add(Critical, text);
                return Ok(false);
            }
            Err(error) => return Err(query_failed(error)),
        };
        let allowed = STRANGERS.iter().zip(answers).filter(|(_, answer)| answer.allow);
        let allowed: Vec<_> = allowed.map(|((_, _, meaning), _)| *meaning).collect();
        if !allowed.is_empty() {
            let text = format!(
                "Requests without a token can {}. Set acl.default_policy = \"deny\" and remove the \
                 policies from the anonymous token.",
                allowed.join(", ")
            );
            self.findings.add(Critical, text);
        }
        Ok(true)
    }

    async fn tokens(&mut self, now: i64) -> Result<(), Failure> {
        let Some(tokens) = self.see::<Vec<Token>>("tokens (acl:read)", "acl/tokens").await? else {
            return Ok(());
        };
        let mut managers = 0;
        for token in tokens {
            let policies = token.policies.unwrap_or_default();
            managers += usize::from(policies.iter().any(|policy| policy.id == MANAGEMENT));
            let ends = token.expiration_time.as_deref();
            let ends = ends.and_then(|ends| OffsetDateTime::parse(ends, &Rfc3339).ok());
            let days = ends.map(|ends| (ends.unix_timestamp() - now) / (24 * 60 * 60));
            // Skip tokens that expire within a day: short-lived tokens are normally rotated automatically.
            if let Some(days @ 1..SOON_DAYS) = days {
                let text = format!(
                    "Token {} ({}) expires in {days} days. Issue a replacement to its clients.",
                    token.accessor, token.description
                );
                self.findings.add(Note, text);
            }
        }
        if managers == 0 {
            let text = "No token has the global-management policy. Create one using a token with acl:write, or \
             reset the ACL bootstrap with the acl-bootstrap-reset file.";
            self.findings.add(Warning, text);
        }
        Ok(())
    }

    async fn servers(&mut self) -> Result<(), Failure> {
        let path = "operator/autopilot/state";
        let Some(health) = self.see::<Health>("server health (operator:read)", path).await? else {
            return Ok(());
        };
        for server in health.servers.values().filter(|server| !server.healthy) {
            let Server {
                name, node_status, ..
            } = server;
            let text = if node_status == "alive" {
                format!(
                    "Server {name} is unresponsive or lagging behind the leader. Check its logs, disk \
                 and network."
                )
            } else {
                format!("Server {name} is offline (status: {node_status}). Restart or replace it.")
            };
            self.findings.add(Critical, text);
        }
        if health.servers.len() == 1 {
            let text = "The cluster has a single server and no fault tolerance. Run three servers to tolerate \
             one failure.";
            self.findings.add(Note, text);
        } else if health.failure_tolerance == 0 {
            let text =
                "The cluster will lose quorum if one more server fails. Run three or five healthy servers.";
            self.findings.add(Warning, text);
        }
        Ok(())
    }

    async fn releases(&mut self) -> Result<(), Failure> {
        let path = "operator/version";
        let Some(Releases { servers }) = self.see("server versions (operator:read)", path).await? else {
            return Ok(());
        };
        let highest = servers.iter().map(|server| server.level).max();
        for Release { node, version, level } in servers {
            if Some(level) < highest {
                let text = format!(
                    "Server {node} runs version {version}, which keeps the cluster from enabling \
                     newer features. Upgrade the server."
                );
                self.findings.add(Warning, text);
            }
        }
        Ok(())
    }

    /// Checks whether the server RPC port accepts unauthenticated servers.
    async fn ports(&mut self) -> Result<(), Failure> {
        let Some(about) = self
            .see::<Value>("agent configuration (agent:read)", "agent/self")
            .await?
        else {
            return Ok(());
        };
        let bound = about["DebugConfig"]["BindAddr"].as_str().unwrap_or_default();
        if about["Stats"]["serf_lan"]["encrypted"] == "false" && !is_loopback(bound) {
            let text = "The server RPC port is unauthenticated: anyone who can reach it can join as a server \
             and modify all data. Generate a key with `lictor keygen` and set it as `encrypt` on all \
             servers.";
            self.findings.add(Critical, text);
        }
        Ok(())
    }

    async fn sessions(&mut self) -> Result<(), Failure> {
        let Some(sessions) = self
            .see::<Vec<Session>>("sessions (session:read)", "session/list")
            .await?
        else {
            return Ok(());
        };
        let is_none = |checks: &Option<Vec<Value>>| checks.as_ref().is_none_or(Vec::is_empty);
        let mut endless = sessions.iter().filter(|session| {
            session.ttl.is_empty() && is_none(&session.node_checks) && is_none(&session.service_checks)
        });
        if let Some(first) = endless.next() {
            let more = match endless.count() {
                0 => String::new(),
                more => format!(" and {more} more"),
            };
            let text = format!(
                "Session {}{more}: no TTL or health check, so locks are never released if the holder \
                 crashes. Create sessions with a TTL.",
                first.id
            );
            self.findings.add(Note, text);
        }
        Ok(())
    }
}

fn is_loopback(host: &str) -> bool {
    host == "localhost"
        || host
            .parse()
            .is_ok_and(|address: std::net::IpAddr| address.is_loopback())
}
