//! `doctor` checks for a running cluster, performed through the HTTP API of one server.

use std::collections::BTreeMap;

use hyper::StatusCode;
use lictor_client::Address;
use lictor_client::{ApiRequest, ApiResponse, Client, ClientError};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::Severity::{Critical, Note, Warning};
use super::{EXPIRY_WARNING_DAYS, Findings, datacenter_checks, member_checks, repair_checks, value_checks};
use crate::commands::acl::replication;
use crate::commands::{CommandError, query_failed};

/// ID of the built-in `global-management` policy.
const GLOBAL_MANAGEMENT_POLICY_ID: &str = "00000000-0000-0000-0000-000000000001";

/// Permissions to test without a token: the resource, the access level, and the consequence if it is allowed.
pub(super) const ANONYMOUS_PROBES: [(&str, &str, &str); 5] = [
    ("acl", "write", "create an ACL management token"),
    (
        "operator",
        "write",
        "remove Raft peers and change the autopilot configuration",
    ),
    ("key", "write", "write any key"),
    ("session", "write", "destroy any session and take over its locks"),
    ("key", "read", "read any key"),
];

/// The quotas: their subject, the gauges of its size and its limit, and the remedy.
const QUOTAS: [(&str, &str, &str, &str); 2] = [
    (
        "state",
        "lictor.state.size_bytes",
        "lictor.state.quota_bytes",
        "add memory and raise limits.state_quota_bytes",
    ),
    (
        "value store",
        "lictor.state.value_bytes",
        "lictor.state.value_quota_bytes",
        "add disk space and raise limits.value_quota_bytes",
    ),
];
/// The use of a quota from which it is reported.
const QUOTA_WARNING_PERCENT: u64 = 80;

/// `remote` is the datacenter to check, if that is not the agent's.
pub(super) async fn run_checks(
    client: Client,
    remote: Option<&str>,
    now: i64,
) -> Result<Findings, CommandError> {
    let mut checker = ClusterChecker {
        client,
        findings: Findings::default(),
        skipped: Vec::new(),
        has_single_server: false,
        is_remote: remote.is_some(),
    };
    // This endpoint requires no token. It fails at a client agent that has no upstream server.
    let leader: Result<String, _> = checker.client.fetch(ApiRequest::get("status/leader")).await;
    let leader = match leader {
        Ok(leader) => leader,
        Err(error @ ClientError::Status { .. }) => {
            let text = checker
                .diagnose_leaderless()
                .await
                .ok_or_else(|| query_failed(error))?;
            checker.findings.add(Critical, text);
            return Ok(checker.findings);
        }
        Err(error) => return Err(query_failed(error)),
    };
    checker.check_connection(now).await;
    if leader.is_empty() {
        let text = checker.diagnose_leaderless().await.unwrap_or_else(|| {
            "The cluster has no leader, so writes fail and the remaining checks were skipped. Start the offline \
             servers to restore quorum."
                .to_owned()
        });
        checker.findings.add(Critical, text);
        return Ok(checker.findings);
    }
    let is_failing = checker.check_acl_replication().await;
    match checker.check_anonymous_access().await {
        Ok(true) => checker.check_tokens(now).await?,
        Ok(false) => {}
        // A secondary datacenter denies every request until it has replicated the primary's ACLs for the first time.
        Err(_) if is_failing => {
            let text = "The remaining checks were skipped, because this datacenter denies all requests.";
            checker.findings.add(Note, text);
            return Ok(checker.findings);
        }
        Err(error) => return Err(error),
    }
    let is_short_of_space = checker.check_server_health().await?;
    let has_large_values = remote.is_none() && checker.check_sizes(is_short_of_space).await?;
    checker.check_versions().await?;
    if remote.is_none() {
        checker.check_agent_settings().await?;
    }
    checker.check_sessions().await?;
    checker.check_members(now).await?;
    if let Some(name) = remote {
        let text = format!(
            "Skipped the checks of quotas, values on disk and the server RPC port, because the agent is not in \
             datacenter {name}. Run `lictor doctor` against a server in {name}."
        );
        checker.findings.add(Note, text);
    } else {
        checker.check_values().await?;
    }
    checker.check_repairs(has_large_values).await?;
    if !checker.skipped.is_empty() {
        let skipped = checker.skipped.join(", ");
        let text = format!(
            "Skipped checks because the ACL token lacks permissions: {skipped}. Pass a token with these \
         permissions (-token or CONSUL_HTTP_TOKEN)."
        );
        checker.findings.add(Note, text);
    }
    Ok(checker.findings)
}

struct ClusterChecker {
    client: Client,
    findings: Findings,
    /// Checks that were skipped because the token lacks a permission.
    skipped: Vec<&'static str>,
    /// Whether the cluster is known to have only one server.
    has_single_server: bool,
    /// Whether `-datacenter` selects another datacenter than the agent's. The `agent/` endpoints then do not describe it.
    is_remote: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct AuthorizationResult {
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
    policies: Option<Vec<PolicyLink>>,
    expiration_time: Option<String>,
}

#[derive(Deserialize)]
struct PolicyLink {
    #[serde(rename = "ID")]
    id: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct AutopilotState {
    failure_tolerance: i64,
    #[serde(default)]
    servers: BTreeMap<String, AutopilotServer>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct AutopilotServer {
    name: String,
    node_status: String,
    healthy: bool,
    #[serde(default)]
    disk_status: String,
    not_promoted_reason: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct VersionReport {
    servers: Vec<ServerVersion>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ServerVersion {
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

impl ClusterChecker {
    /// Fetches `path`. If the token lacks permission, records `check_name` as skipped and returns `None`.
    async fn fetch_if_permitted<T: DeserializeOwned>(
        &mut self,
        check_name: &'static str,
        path: &str,
    ) -> Result<Option<T>, CommandError> {
        let response = self.send_if_permitted(check_name, ApiRequest::get(path)).await?;
        let value = response.map(|response| response.require_found()?.json());
        value.transpose().map_err(query_failed)
    }

    /// Like [`Self::fetch_if_permitted`], but returns the whole response.
    async fn send_if_permitted(
        &mut self,
        check_name: &'static str,
        request: ApiRequest,
    ) -> Result<Option<ApiResponse>, CommandError> {
        match self.client.send(request).await {
            Ok(response) => Ok(Some(response)),
            Err(ClientError::Status { status, .. }) if status == StatusCode::FORBIDDEN => {
                self.skipped.push(check_name);
                Ok(None)
            }
            Err(error) => Err(query_failed(error)),
        }
    }

    /// Returns the agent's explanation of why it has no leader, with the servers that it cannot reach.
    async fn diagnose_leaderless(&mut self) -> Option<String> {
        if self.is_remote {
            return None;
        }
        let request =
            ApiRequest::get("agent/members").with("filter", r#"Status == 4 and Tags.role == "consul""#);
        let response = self.client.send(request).await.ok()?;
        let failed: Vec<Value> = response.json().ok()?;
        let mut names: Vec<_> = failed
            .iter()
            .filter_map(|member| member["Name"].as_str())
            .collect();
        names.sort_unstable();
        let failed = if names.is_empty() {
            String::new()
        } else {
            format!(" Failed servers: {}.", names.join(", "))
        };
        Some(format!(
            "The agent knows no leader, so writes fail and the remaining checks were skipped. It reports: {}.{failed}",
            response.header(crate::commands::NO_LEADER_HEADER)?
        ))
    }

    /// Checks this command's own connection for plaintext HTTP and for an expiring certificate.
    async fn check_connection(&mut self, now: i64) {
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
            self.findings.check_certificate(&name, &certificate, now);
        }
    }

    /// Checks a secondary datacenter's ACL replication. Returns `true` if it is failing, or is not known to have caught up.
    async fn check_acl_replication(&mut self) -> bool {
        let status = match replication::Status::fetch(&self.client).await {
            Ok(status) if status.enabled => status,
            Err(error @ ClientError::Status { status, .. }) if status.is_server_error() => {
                self.findings.add(
                    Critical,
                    format!("Failed to read the state of ACL replication: {error}."),
                );
                return true;
            }
            // ACLs are disabled, or the server has an earlier release.
            Ok(_) | Err(_) => return false,
        };
        let (primary, lag) = (&status.source_datacenter, status.lag());
        if !status.error_cause.is_empty() {
            let error = &status.last_error_message;
            let text = format!(
                "Changes to the ACLs in datacenter {primary}, including revocations, do not take effect here. The lag is {lag}. \
                 The error is: {error}."
            );
            self.findings.add(Critical, text);
        } else if status.has_succeeded() {
            (self.findings).add(
                Note,
                format!("ACLs are replicated from datacenter {primary}, with a lag of {lag}."),
            );
            return false;
        } else {
            let text = format!(
                "The leader is still comparing its ACLs with datacenter {primary}. Run `lictor doctor` again."
            );
            self.findings.add(Note, text);
        }
        true
    }

    /// Checks which permissions requests without a token have. Returns whether ACLs are enabled.
    async fn check_anonymous_access(&mut self) -> Result<bool, CommandError> {
        let probes =
            ANONYMOUS_PROBES.map(|(resource, access, _)| json!({"Resource": resource, "Access": access}));
        let request = ApiRequest::post("internal/acl/authorize").with_body(json!(probes).to_string());
        let results = match self
            .client
            .fetch::<Vec<AuthorizationResult>>(request.anonymous())
            .await
        {
            Ok(results) => results,
            Err(ClientError::Status { status, .. }) if status == StatusCode::UNAUTHORIZED => {
                let text = "ACLs are disabled: anyone who can reach a server can read and modify all data. Set \
                 acl.enabled = true and acl.default_policy = \"deny\" on all servers.";
                self.findings.add(Critical, text);
                return Ok(false);
            }
            Err(error) => return Err(query_failed(error)),
        };
        let allowed = ANONYMOUS_PROBES
            .iter()
            .zip(results)
            .filter(|(_, result)| result.allow);
        let allowed: Vec<_> = allowed.map(|((_, _, consequence), _)| *consequence).collect();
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

    async fn check_tokens(&mut self, now: i64) -> Result<(), CommandError> {
        let Some(tokens) = self
            .fetch_if_permitted::<Vec<Token>>("tokens (acl:read)", "acl/tokens")
            .await?
        else {
            return Ok(());
        };
        let mut management_tokens = 0;
        for token in tokens {
            let policies = token.policies.unwrap_or_default();
            management_tokens += usize::from(
                policies
                    .iter()
                    .any(|policy| policy.id == GLOBAL_MANAGEMENT_POLICY_ID),
            );
            let expiration = token.expiration_time.as_deref();
            let expiration =
                expiration.and_then(|expiration| OffsetDateTime::parse(expiration, &Rfc3339).ok());
            let days = expiration.map(|expiration| (expiration.unix_timestamp() - now) / (24 * 60 * 60));
            // Skip tokens that expire within a day: short-lived tokens are normally rotated automatically.
            if let Some(days @ 1..EXPIRY_WARNING_DAYS) = days {
                let text = format!(
                    "Token {} ({}) expires in {days} days. Issue a replacement to its clients.",
                    token.accessor, token.description
                );
                self.findings.add(Note, text);
            }
        }
        if management_tokens == 0 {
            let text = "No token has the global-management policy. Create one using a token with acl:write, or \
             reset the ACL bootstrap with the acl-bootstrap-reset file.";
            self.findings.add(Warning, text);
        }
        Ok(())
    }

    /// Returns whether a server is short of disk space.
    async fn check_server_health(&mut self) -> Result<bool, CommandError> {
        let path = "operator/autopilot/state";
        let Some(health) = self
            .fetch_if_permitted::<AutopilotState>("server health (operator:read)", path)
            .await?
        else {
            return Ok(false);
        };
        for server in health.servers.values() {
            if let Some(reason) = &server.not_promoted_reason {
                let severity = if server.healthy { Note } else { Warning };
                let text = format!("Server {} is not a voter yet: {reason}.", server.name);
                self.findings.add(severity, text);
            }
        }
        for server in health.servers.values().filter(|server| !server.healthy) {
            let AutopilotServer {
                name, node_status, ..
            } = server;
            let text = if node_status != "alive" {
                format!("Server {name} is offline (status: {node_status}). Restart or replace it.")
            } else if server.disk_status == "full" {
                format!("The disk of server {name} is full, so it accepts no writes. Free space on it.")
            } else if server.disk_status == "nearly-full" {
                format!(
                    "The disk of server {name} is nearly full. Writes that add data are rejected unless a \
                     quorum has space. Free space on the disk, or delete data."
                )
            } else {
                format!(
                    "Server {name} is unresponsive or lagging behind the leader. Check its logs, disk \
                 and network."
                )
            };
            self.findings.add(Critical, text);
        }
        self.has_single_server = health.servers.len() == 1;
        if self.has_single_server {
            let text = "The cluster has a single server and no fault tolerance. Run three servers to tolerate \
             one failure.";
            self.findings.add(Note, text);
        } else if health.failure_tolerance == 0 {
            let text =
                "The cluster will lose quorum if one more server fails. Run three or five healthy servers.";
            self.findings.add(Warning, text);
        }
        Ok(health
            .servers
            .values()
            .any(|server| server.disk_status.ends_with("full")))
    }

    /// Checks the state against the quotas that this server would enforce as the leader. Names the history if a quota
    /// or a disk is short of space. Returns whether the state is known to have large values.
    async fn check_sizes(&mut self, mut is_short_of_space: bool) -> Result<bool, CommandError> {
        let Some(metrics) = self
            .fetch_if_permitted::<Value>("quotas (agent:read)", "agent/metrics")
            .await?
        else {
            return Ok(false);
        };
        let gauge = |name: &str| {
            let gauges = metrics["Gauges"].as_array()?;
            gauges.iter().find(|gauge| gauge["Name"] == name)?["Value"].as_u64()
        };
        for (subject, size, quota, remedy) in QUOTAS {
            if let (Some(size), Some(quota @ 1..)) = (gauge(size), gauge(quota))
                && size >= quota / 100 * QUOTA_WARNING_PERCENT
            {
                let text = format!(
                    "The {subject} uses {size} of the {quota} bytes of its quota, above which the leader rejects new \
                     data. Delete data, or {remedy}."
                );
                self.findings.add(Warning, text);
                is_short_of_space = true;
            }
        }
        if let Some(size @ 1..) = gauge("lictor.kv.history_bytes").filter(|_| is_short_of_space) {
            let text = format!(
                "The history of keys holds {size} bytes. Deleting a key under a retention rule frees no space, because \
                 its value moves to the history. List the rules with `lictor kv retention list`, and free their space \
                 with `lictor kv retention purge PREFIX`."
            );
            self.findings.add(Warning, text);
        }
        Ok(gauge("lictor.state.value_bytes") > Some(0))
    }

    async fn check_versions(&mut self) -> Result<(), CommandError> {
        let path = "operator/version";
        let Some(VersionReport { servers }) = self
            .fetch_if_permitted("cluster version supported by each server (operator:read)", path)
            .await?
        else {
            return Ok(());
        };
        let highest = servers.iter().map(|server| server.level).max();
        for ServerVersion { node, version, level } in servers {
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

    /// Checks whether the server RPC port accepts unauthenticated servers, and whether the server expects others.
    async fn check_agent_settings(&mut self) -> Result<(), CommandError> {
        let Some(agent_info) = self
            .fetch_if_permitted::<Value>("agent configuration (agent:read)", "agent/self")
            .await?
        else {
            return Ok(());
        };
        let expected = agent_info["DebugConfig"]["BootstrapExpect"]
            .as_u64()
            .unwrap_or_default();
        if self.has_single_server && expected > 1 {
            let text = format!(
                "This server expects {expected} servers (bootstrap_expect), but is its cluster's only member. If the others \
                 also ran alone before, each is a separate cluster that grants the same locks. Stop all but one, move \
                 their data directories aside, and start them again."
            );
            self.findings.add(Critical, text);
        }
        let bind_addr = agent_info["DebugConfig"]["BindAddr"].as_str().unwrap_or_default();
        if agent_info["Stats"]["serf_lan"]["encrypted"] == "false" && !is_loopback(bind_addr) {
            let text = "The server RPC port is unauthenticated: anyone who can reach it can join as a server \
             and modify all data. Generate a key with `lictor keygen` and set it as `encrypt` on all \
             servers.";
            self.findings.add(Critical, text);
        }
        Ok(())
    }

    async fn check_members(&mut self, now: i64) -> Result<(), CommandError> {
        let (name, request) = (
            "settings of each member (operator:read)",
            ApiRequest::get("operator/security"),
        );
        if let Some(response) = self.send_if_permitted(name, request).await? {
            let members: Vec<_> = response.json().map_err(query_failed)?;
            member_checks::run_checks(&members, now, &mut self.findings);
            let members: Vec<_> = response.json().map_err(query_failed)?;
            datacenter_checks::run_checks(&members, &mut self.findings);
            if response.is_filtered {
                self.skipped.push("settings of some client agents (node:read)");
            }
        }
        Ok(())
    }

    async fn check_values(&mut self) -> Result<(), CommandError> {
        let request = ApiRequest::get("agent/metrics").with("format", "prometheus");
        if let Some(response) = self
            .send_if_permitted("values on disk (agent:read)", request)
            .await?
        {
            let (server, metrics) = (
                self.client.address().to_string(),
                String::from_utf8_lossy(&response.body),
            );
            value_checks::run_checks(&server, &metrics, &mut self.findings);
        }
        Ok(())
    }

    async fn check_repairs(&mut self, has_large_values: bool) -> Result<(), CommandError> {
        let (name, request) = (
            "corrupt values (operator:read)",
            ApiRequest::get("operator/values"),
        );
        if let Some(response) = self.send_if_permitted(name, request).await? {
            let servers: Vec<_> = response.json().map_err(query_failed)?;
            repair_checks::run_checks(&servers, has_large_values, &mut self.findings);
            if response.is_filtered {
                self.skipped.push("names of some corrupt keys (key:read)");
            }
        }
        Ok(())
    }

    async fn check_sessions(&mut self) -> Result<(), CommandError> {
        let Some(sessions) = self
            .fetch_if_permitted::<Vec<Session>>("sessions (session:read)", "session/list")
            .await?
        else {
            return Ok(());
        };
        let is_none = |checks: &Option<Vec<Value>>| checks.as_ref().is_none_or(Vec::is_empty);
        let mut non_expiring = sessions.iter().filter(|session| {
            session.ttl.is_empty() && is_none(&session.node_checks) && is_none(&session.service_checks)
        });
        if let Some(first) = non_expiring.next() {
            let more = match non_expiring.count() {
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
