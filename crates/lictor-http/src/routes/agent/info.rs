//! Handlers that describe the local agent: `/v1/agent/{self,host,version,connect/ca/roots}`.

use std::time::{SystemTime, UNIX_EPOCH};

use hyper::header::HeaderValue;
use lictor_metrics::parse_kib;
use lictor_node::Status;
use lictor_proto::{RaftId, go_compat};
use serde_json::{Value, json};

use super::members::{LICTOR_VERSION, VERSION_TAG, lan_stats, this_member};
use crate::request::acl::{Access, Resource};
use crate::request::context::RequestContext;
use crate::response::error::ApiError;
use crate::response::reply::Reply;

pub(super) fn authorize_agent_read(ctx: &RequestContext) -> Result<(), ApiError> {
    ctx.authorize(Resource::Agent(&ctx.api.node.identity().node), Access::Read)
}

/// Handles `GET /v1/agent/self`. `?explain` adds Lictor's own version to `Stats.build`.
pub(crate) async fn agent_self(ctx: RequestContext) -> Result<Reply, ApiError> {
    authorize_agent_read(&ctx)?;
    let identity = ctx.api.node.identity();
    let agent = &ctx.api.agent;
    let is_server = !ctx.api.node.is_client();
    let mut info = json!({
        "Config": {
            "Datacenter": identity.datacenter,
            "PrimaryDatacenter": ctx.api.node.acl_primary().unwrap_or(&identity.datacenter),
            "NodeName": identity.node,
            "NodeID": identity.node_id,
            "Revision": "",
            "Server": is_server,
            "Version": agent.version(),
            "BuildDate": "1970-01-01T00:00:00Z",
        },
        "DebugConfig": {
            "ACLsEnabled": ctx.api.acl.is_enabled(),
            "AdvertiseAddrLAN": identity.address,
            "BindAddr": identity.address,
            "ConnectEnabled": false,
            "Datacenter": identity.datacenter,
            "EnableDebug": false,
            "GRPCAddrs": [],
            "GRPCPort": -1,
            "GRPCTLSAddrs": [],
            "GRPCTLSPort": -1,
            "NodeID": identity.node_id,
            "NodeName": identity.node,
            "NodeMeta": agent.own_node().meta,
            "ServerMode": is_server,
            "ServerPort": identity.server_port,
            "SerfAdvertiseAddrLAN": format!("tcp://{}:{}", identity.address, agent.serf_lan_port()),
            "SerfPortLAN": agent.serf_lan_port(),
            "SerfPortWAN": -1,
            "Telemetry": ctx.api.options().telemetry.debug_config(),
            "Version": agent.version(),
        },
        "Coord": {"Vec": [0, 0, 0, 0, 0, 0, 0, 0], "Error": 1.5, "Adjustment": 0, "Height": 1.0e-5},
        "Member": this_member(&ctx),
        "Stats": stats(&ctx),
        "Meta": agent.own_node().meta,
        // API clients expect the `xDS` field, although Lictor has no xDS server. The values are those of
        // Consul with gRPC disabled.
        "xDS": {"SupportedProxies": {}, "Port": -1, "Ports": {"Plaintext": -1, "TLS": -1}},
    });
    for (name, value) in &ctx.api.options().debug_config {
        info["DebugConfig"][name] = value.clone();
    }
    if ctx.query().has("explain") {
        info["Stats"]["build"][VERSION_TAG] = json!(LICTOR_VERSION);
    }
    Ok(Reply::json(&info))
}

/// Builds the `Stats` object of `/v1/agent/self`. Clients expect every section to be an object, so a section
/// that does not apply to this agent is omitted.
fn stats(ctx: &RequestContext) -> Value {
    let (agent, status) = (&ctx.api.agent, ctx.api.node.status());
    let mut stats = json!({
        "agent": {
            "check_monitors": "0",
            "check_ttls": agent.checks().iter().filter(|check| check.r#type == "ttl").count().to_string(),
            "checks": agent.checks().len().to_string(),
            "services": agent.services().len().to_string(),
        },
        "build": {"version": agent.version(), "revision": "", "prerelease": "", "version_metadata": ""},
        "consul": consul_stats(ctx, &status),
    });
    let mut lan = lan_stats(ctx);
    match raft_stats(ctx, &status) {
        Some(raft) => stats["raft"] = raft,
        // A client agent has no member list to count.
        None => lan = json!({"encrypted": lan["encrypted"]}),
    }
    stats["runtime"] = runtime_stats();
    stats["serf_lan"] = lan;
    stats
}

/// Builds the `Stats.consul` object of `/v1/agent/self`. As in Consul, a client agent reports the number of
/// servers that it knows.
fn consul_stats(ctx: &RequestContext, status: &Status) -> Value {
    let node = &ctx.api.node;
    let acl = if ctx.api.acl.is_enabled() {
        "enabled"
    } else {
        "disabled"
    };
    if node.is_client() {
        let known = node.known_servers().len().to_string();
        return json!({"acl": acl, "known_servers": known, "server": "false"});
    }
    json!({
        "acl": acl,
        "bootstrap": (status.peers.len() <= 1).to_string(),
        "known_datacenters": (1 + node.datacenters().len()).to_string(),
        "leader": status.is_leader.to_string(),
        "leader_addr": status.leader,
        "server": "true",
    })
}

/// Builds the `Stats.raft` object of `/v1/agent/self`, or returns `None` on a client agent.
fn raft_stats(ctx: &RequestContext, status: &Status) -> Option<Value> {
    let number = |number: u64| number.to_string();
    (!ctx.api.node.is_client()).then(|| {
        json!({
            "applied_index": number(status.applied.0),
            "commit_index": number(status.commit.0),
            "last_contact": last_contact(ctx),
            "last_log_index": number(status.last.0),
            "last_log_term": number(status.term.0),
            "latest_configuration": latest_configuration(ctx),
            "latest_configuration_index": "0",
            "num_peers": status.peers.len().saturating_sub(1).to_string(),
            "protocol_version": "3",
            "protocol_version_max": "3",
            "protocol_version_min": "0",
            "state": if status.is_leader { "Leader" } else { "Follower" },
            "term": number(status.term.0),
        })
    })
}

/// Builds the `Stats.runtime` object of `/v1/agent/self`, without the fields that are specific to the Go
/// runtime.
fn runtime_stats() -> Value {
    let arch = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    let processors = std::thread::available_parallelism()
        .map_or(1, std::num::NonZero::get)
        .to_string();
    json!({"arch": arch, "cpu_count": processors, "max_procs": processors, "os": std::env::consts::OS})
}

/// Formats the time since the last contact with the leader as `hashicorp/raft` does.
fn last_contact(ctx: &RequestContext) -> String {
    let meta = ctx.api.node.reads().leader_contact();
    match (meta.known_leader, meta.last_contact_ms) {
        (true, 0) => "0".to_owned(),
        (true, ms) => {
            go_compat::format_duration(i64::try_from(ms).unwrap_or(i64::MAX).saturating_mul(1_000_000))
        }
        (false, _) => "never".to_owned(),
    }
}

/// Formats the Raft membership as `hashicorp/raft` prints its configuration.
fn latest_configuration(ctx: &RequestContext) -> String {
    let membership = ctx.api.node.membership();
    let voters: Vec<_> = membership.members().voters().collect();
    let entries: Vec<String> = membership
        .servers()
        .map(|server| {
            let id = RaftId(server.raft_id);
            let suffrage = if voters.contains(&id) { "Voter" } else { "Nonvoter" };
            let address = membership.address(id).unwrap_or_default();
            format!("{{Suffrage:{suffrage} ID:{} Address:{address}}}", server.node_id)
        })
        .collect();
    format!("[{}]", entries.join(" "))
}

/// Handles `GET /v1/agent/version`.
pub(crate) async fn version(ctx: RequestContext) -> Result<Reply, ApiError> {
    authorize_agent_read(&ctx)?;
    let version = ctx.api.agent.version();
    Ok(Reply::json(&json!({
        "SHA": "",
        "BuildDate": "1970-01-01T00:00:00Z",
        "HumanVersion": version,
        "FIPS": "",
    })))
}

/// Handles `GET /v1/agent/host`: returns host information read from `/proc`.
pub(crate) async fn host(ctx: RequestContext) -> Result<Reply, ApiError> {
    ctx.authorize(Resource::Operator, Access::Read)?;
    let info = tokio::task::spawn_blocking(host_info).await;
    info.map(|info| Reply::json(&info))
        .map_err(|error| ApiError::internal(error.to_string()))
}

fn host_info() -> Value {
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let memory = read("/proc/meminfo");
    let memory_bytes = |name: &str| parse_kib(&memory, name) * 1024;
    let (total, free, available) = (
        memory_bytes("MemTotal"),
        memory_bytes("MemFree"),
        memory_bytes("MemAvailable"),
    );
    let uptime = read("/proc/uptime");
    let uptime = uptime
        .split('.')
        .next()
        .and_then(|seconds| seconds.parse::<u64>().ok())
        .unwrap_or_default();
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let system = rustix::system::uname();
    let cpus = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    json!({
        "Memory": {"total": total, "available": available, "used": total.saturating_sub(available), "free": free},
        "CPU": (0..cpus).map(|cpu| json!({"cpu": cpu, "cores": 1})).collect::<Vec<_>>(),
        "Host": {
            "hostname": system.nodename().to_string_lossy(),
            "uptime": uptime,
            "bootTime": now.as_secs().saturating_sub(uptime),
            "os": std::env::consts::OS,
            "kernelVersion": system.release().to_string_lossy(),
            "kernelArch": std::env::consts::ARCH,
        },
        "Disk": null,
        "CollectionTime": u64::try_from(now.as_nanos()).unwrap_or(u64::MAX),
        "Errors": null,
    })
}

/// Handles `GET /v1/agent/connect/ca/roots`: returns the root certificate of `auto_encrypt`, or else this server's own.
pub(crate) async fn ca_roots(ctx: RequestContext) -> Result<Reply, ApiError> {
    let ca = ctx.api.agent.certificate_authority().or_shared(&ctx.api.node);
    let ca =
        ca.ok_or_else(|| ApiError::internal("CA is uninitialized and unable to sign certificates yet"))?;
    if let Some(text) = ctx.query().non_empty("pem") {
        let invalid = || ApiError::bad_request("The 'pem' query parameter must be a boolean value");
        if go_compat::parse_bool(&text).ok_or_else(invalid)? {
            let content_type = HeaderValue::from_static("application/pem-certificate-chain");
            return Ok(Reply::file(content_type, ca.certificate.clone().into()));
        }
    }
    Ok(Reply::json(&json!({
        "ActiveRootID": ca.id,
        "TrustDomain": ca.trust_domain,
        "Roots": [{
            "ID": ca.id,
            "Name": "Lictor CA Root Cert",
            "SerialNumber": ca.serial,
            "SigningKeyID": ca.signing_key_id,
            "ExternalTrustDomain": ca.trust_domain.trim_end_matches(".consul"),
            "NotBefore": ca.not_before,
            "NotAfter": ca.not_after,
            "RootCert": ca.certificate,
            "IntermediateCerts": null,
            "Active": true,
            "PrivateKeyType": "ec",
            "PrivateKeyBits": 256,
            "CreateIndex": 1,
            "ModifyIndex": 1,
        }],
    })))
}
