//! Handlers for `/v1/agent/members`, and for joining, leaving and reloading.

use hyper::header::{HeaderName, HeaderValue};
use lictor_filter::{Field, FieldType, Filter, Row, Validate, Value};
use lictor_node::WanMember;
use lictor_proto::v1::{CheckRow, NodeRow, ServerRow};
use lictor_proto::{HostPort, RaftId};
use std::sync::Arc;

use crate::request::acl::{Permit, Resource};
use crate::request::context::RequestContext;
use crate::response::error::ApiError;
use crate::response::reply::Reply;
use crate::wire::agent_json::Member;

/// ID of the check that reports whether a node is alive.
const SERF_HEALTH: &str = "serfHealth";
/// Explains why the agent knows no leader, and gives the next step.
const X_NO_LEADER: HeaderName = HeaderName::from_static("x-lictor-no-leader");
/// Response header of a reload that lists the changed keys that it did not apply.
const X_NEEDS_RESTART: HeaderName = HeaderName::from_static("x-lictor-needs-restart");

/// The version of this build. Consul's fields hold the version of Consul that it is compatible with.
pub(super) const LICTOR_VERSION: &str = env!("CARGO_PKG_VERSION");
/// The tag in which `?explain` reports a member's own version.
pub(super) const VERSION_TAG: &str = "lictor_version";

const FIELDS: &[Field] = &[
    Field::new("Name", FieldType::Text),
    Field::new("Addr", FieldType::Text),
    Field::new("Port", FieldType::Number),
    Field::new("Tags", FieldType::Map),
    Field::new("Status", FieldType::Number),
    Field::new("ProtocolMin", FieldType::Number),
    Field::new("ProtocolMax", FieldType::Number),
    Field::new("ProtocolCur", FieldType::Number),
    Field::new("DelegateMin", FieldType::Number),
    Field::new("DelegateMax", FieldType::Number),
    Field::new("DelegateCur", FieldType::Number),
];

impl Row for Member {
    fn field(&self, name: &str) -> Option<Value<'_>> {
        Some(match name {
            "Name" => Value::Text(&self.name),
            "Addr" => Value::Text(&self.addr),
            "Port" => Value::Number(self.port.into()),
            "Tags" => Value::Map(&self.tags),
            "Status" => Value::Number(self.status.into()),
            "ProtocolMin" => Value::Number(self.protocol_min.into()),
            "ProtocolMax" => Value::Number(self.protocol_max.into()),
            "ProtocolCur" => Value::Number(self.protocol_cur.into()),
            "DelegateMin" => Value::Number(self.delegate_min.into()),
            "DelegateMax" => Value::Number(self.delegate_max.into()),
            "DelegateCur" => Value::Number(self.delegate_cur.into()),
            _ => return None,
        })
    }
}

/// Handles `GET /v1/agent/members`: lists servers and client agents. Their status comes from the `serfHealth`
/// checks that the leader last wrote, so the endpoint works without a leader. In that case, the status of a server
/// comes from this agent's own contact with it.
pub(crate) async fn members(ctx: RequestContext) -> Result<Reply, ApiError> {
    ctx.reject_enterprise_params()?;
    let query = ctx.query();
    let segment = query.non_empty("segment");
    // Accept `?segment=_all`, which API clients send even if they do not use network segments. Any named
    // segment is an error.
    if segment.is_some_and(|segment| *segment != *"_all") {
        return Err(ApiError::internal(
            "Network segments are not supported in this version of Consul",
        ));
    }
    let filter = Filter::new(
        &query.text("filter").unwrap_or_default(),
        FIELDS,
        Validate::Always,
    )?;
    let is_readable = |member: &Member| ctx.authz().can_read(Resource::Node(&member.name));
    let mut members = if query.non_empty("wan").is_some() {
        // As in Consul, a client agent has no WAN members.
        if ctx.caller.is_agent() || ctx.api.node.is_client() {
            return Ok(Reply::json(&()));
        }
        wan_members(&ctx)
    } else {
        all_members(&ctx)
    };
    members.retain(is_readable);
    if query.has("explain") {
        add_versions(&ctx, &mut members).await;
    }
    members.retain(|member| filter.matches(member).unwrap_or(false));
    let reply = Reply::json(&members);
    let diagnosis = ctx.api.node.diagnose_leaderless();
    Ok(
        match diagnosis.map(|diagnosis| HeaderValue::try_from(diagnosis.advice)) {
            Some(Ok(advice)) => reply.with_header(X_NO_LEADER, advice),
            _ => reply,
        },
    )
}

/// Adds [`VERSION_TAG`] to each member whose version is known. A client agent reports its version to its server.
async fn add_versions(ctx: &RequestContext, members: &mut [Member]) {
    let (node, mut versions) = (&ctx.api.node, std::collections::HashMap::new());
    if !node.is_client() && members.iter().any(Member::is_client) {
        let reports = node.member_settings().await.into_iter();
        versions.extend(reports.filter_map(|report| Some((report.node, report.settings?.version))));
    }
    let membership = node.membership();
    versions.extend(
        membership
            .servers()
            .map(|server| (server.name.clone(), server.version.clone())),
    );
    versions.insert(node.identity().node.clone(), LICTOR_VERSION.to_owned());
    let wan_suffix = format!(".{}", node.identity().datacenter);
    for member in members {
        let on_wan = || versions.get(member.name.strip_suffix(&wan_suffix)?);
        if let Some(version) = versions
            .get(&member.name)
            .or_else(on_wan)
            .filter(|version| !version.is_empty())
        {
            member.set_tag(VERSION_TAG, version);
        }
    }
}

/// Returns this agent, the other servers and the client agents, including those that left gracefully.
fn all_members(ctx: &RequestContext) -> Vec<Member> {
    members_with(ctx, &ctx.api.node.client_agents())
}

/// Like [`all_members`], but includes only `agents` of the client agents in the catalog.
fn members_with(ctx: &RequestContext, agents: &[Arc<NodeRow>]) -> Vec<Member> {
    let node = &ctx.api.node;
    let membership = node.membership();
    let unreachable = node.diagnose_leaderless().map(|diagnosis| diagnosis.unreachable);
    // A client agent has no membership, but remembers the servers that it has lost.
    let lost = unreachable.iter().flatten().filter(|_| node.is_client());
    let others = membership
        .servers()
        .chain(lost)
        .filter(|server| server.raft_id != node.raft_id().0);
    let others = others.map(|server| other_member(ctx, server, unreachable.as_deref()));
    // A client agent's state has its own node.
    let agents = agents.iter().filter(|agent| agent.node != node.identity().node);
    let agents = agents.map(|agent| {
        let status = if is_failed(ctx, &agent.node) {
            FAILED
        } else {
            ALIVE
        };
        client_member(ctx, agent, status)
    });
    let left = node.left_agents();
    let left = left.iter().map(|agent| client_member(ctx, agent, LEFT));
    std::iter::once(this_member(ctx))
        .chain(others)
        .chain(agents)
        .chain(left)
        .collect()
}

/// Builds the `Stats.serf_lan` object of `/v1/agent/self`. The member count includes members that have failed
/// or left.
pub(super) fn lan_stats(ctx: &RequestContext) -> serde_json::Value {
    let (members, (agents, failed_agents)) = (members_with(ctx, &[]), ctx.api.node.count_client_agents());
    let count = |status| members.iter().filter(|member| member.status == status).count();
    let is_encrypted = ctx.api.node.is_authenticated();
    serde_json::json!({
        "encrypted": is_encrypted.to_string(),
        "members": (members.len() + agents).to_string(),
        "failed": (count(FAILED) + failed_agents).to_string(),
        "left": count(LEFT).to_string(),
    })
}

/// Returns the servers of all datacenters, named `<node>.<datacenter>` and with their WAN addresses.
fn wan_members(ctx: &RequestContext) -> Vec<Member> {
    let (node, membership) = (&ctx.api.node, ctx.api.node.membership());
    let mut servers = members_with(ctx, &[]);
    servers.retain(|member| !member.is_client());
    for server in &mut servers {
        let announced = || {
            membership
                .federation()
                .wan_address(RaftId(membership.by_name(&server.name)?.raft_id))
        };
        let own = node.wan_address().filter(|_| server.name == node.identity().node);
        if let Some(address) = own.or_else(announced) {
            server.set_address(address);
        }
        server.name = format!("{}.{}", server.name, node.identity().datacenter);
    }
    servers.extend(node.wan_members().iter().map(|other| foreign_member(ctx, other)));
    servers
}

/// Builds the member entry for a server of another datacenter.
fn foreign_member(ctx: &RequestContext, other: &WanMember) -> Member {
    let mut member = this_member(ctx);
    for tag in ["acls", "bootstrap"] {
        member.tags.remove(tag);
    }
    member.name = format!("{}.{}", other.server.name, other.datacenter);
    member.set_address(&other.server.address);
    member.set_tag("dc", &other.datacenter);
    member.set_tag("id", &other.server.node_id);
    member.set_tag("port", other.server.server_port.to_string());
    member.status = match (other.server.has_left, other.is_alive) {
        (true, _) => LEFT,
        (false, true) => ALIVE,
        (false, false) => FAILED,
    };
    member
}

/// Builds the member entry for a client agent.
fn client_member(ctx: &RequestContext, node: &NodeRow, status: u8) -> Member {
    let mut member = this_member(ctx);
    let client = node.client.as_ref();
    member.name.clone_from(&node.node);
    member.addr.clone_from(&node.address);
    member.port = client
        .and_then(|client| u16::try_from(client.port).ok())
        .unwrap_or_default();
    member.set_tag("id", &node.id);
    if let Some(client) = client {
        member.set_tag("build", format!("{}:", client.version));
    }
    make_client(&mut member);
    member.status = status;
    member
}

impl Member {
    fn set_address(&mut self, address: &str) {
        if let Ok(HostPort { host, port }) = address.parse() {
            (self.addr, self.port) = (host, port);
        }
    }

    fn is_client(&self) -> bool {
        self.tags.get("role").is_some_and(|role| role == CLIENT_ROLE)
    }
}

/// Value of the `role` tag for a client agent.
const CLIENT_ROLE: &str = "node";

/// Converts a server's tags to those of a client agent.
fn make_client(member: &mut Member) {
    for tag in ["bootstrap", "port", "raft_vsn"] {
        member.tags.remove(tag);
    }
    member.set_tag("role", CLIENT_ROLE);
}

fn is_failed(ctx: &RequestContext, node: &str) -> bool {
    let is_critical = |check: &CheckRow| check.status == "critical";
    let view = ctx.api.node.view();
    view.check(node, SERF_HEALTH)
        .is_some_and(|check| is_critical(check))
}

/// Consul's default Serf LAN port.
const SERF_LAN_PORT: u16 = 8301;
/// Consul's default Serf WAN port.
const SERF_WAN_PORT: u16 = 8302;
/// Serf's member status codes.
const ALIVE: u8 = 1;
const LEFT: u8 = 3;
const FAILED: u8 = 4;

/// Builds the member entry for another server in this datacenter. `unreachable` is set while there is no leader
/// to keep `serfHealth` up to date.
fn other_member(ctx: &RequestContext, server: &ServerRow, unreachable: Option<&[ServerRow]>) -> Member {
    let mut member = server_member(ctx, server);
    let has_failed = match unreachable {
        Some(unreachable) => unreachable.iter().any(|other| other.raft_id == server.raft_id),
        None => is_failed(ctx, &server.name),
    };
    if has_failed {
        member.status = FAILED;
    }
    member
}

/// Builds the member entry for a server, with status alive.
fn server_member(ctx: &RequestContext, server: &ServerRow) -> Member {
    let mut member = this_member(ctx);
    // Drop the `bootstrap` tag copied from this agent's entry: this agent does not know whether the other
    // server runs with `-bootstrap`.
    member.tags.remove("bootstrap");
    member.name.clone_from(&server.name);
    member.addr.clone_from(&server.address);
    // The server's Serf port is not known here. Report its RPC port, which also accepts joins.
    member.port = u16::try_from(server.port).unwrap_or_default();
    member.set_tag("id", &server.node_id);
    member.set_tag("port", server.port.to_string());
    member.set_tag("raft_vsn", "3");
    member.set_tag("role", "consul");
    member
}

/// Builds the member entry for this agent.
pub(super) fn this_member(ctx: &RequestContext) -> Member {
    let identity = ctx.api.node.identity();
    let agent = &ctx.api.agent;
    let text = |text: &str| text.to_owned();
    let version = text(agent.version());
    let mut tags = Vec::new();
    if ctx
        .api
        .node
        .membership()
        .members()
        .is_sole_voter(ctx.api.node.raft_id())
    {
        tags.push(("bootstrap", text("1")));
    }
    let mut member = Member {
        name: identity.node.clone(),
        addr: identity.address.clone(),
        port: agent.serf_lan_port(),
        tags: tags
            .into_iter()
            .chain([
                ("acls", text(if ctx.api.acl.is_enabled() { "1" } else { "0" })),
                ("build", format!("{version}:")),
                ("dc", identity.datacenter.clone()),
                ("id", identity.node_id.clone()),
                ("port", identity.server_port.to_string()),
                ("raft_vsn", text("3")),
                ("role", text("consul")),
                ("segment", String::new()),
                ("vsn", text("2")),
                ("vsn_max", text("3")),
                ("vsn_min", text("2")),
            ])
            .map(|(name, value)| (name.to_owned(), value))
            .collect(),
        status: ALIVE,
        protocol_min: 1,
        protocol_max: 5,
        protocol_cur: 2,
        delegate_min: 2,
        delegate_max: 5,
        delegate_cur: 4,
    };
    if ctx.api.node.is_client() {
        make_client(&mut member);
    }
    member
}

/// Handles `PUT /v1/agent/join/:address`: connects this agent with the server at that address. Two existing
/// clusters never merge.
pub(crate) async fn join(ctx: RequestContext) -> Result<Reply, ApiError> {
    ctx.reject_enterprise_params()?;
    let permit = authorize_agent_write(&ctx)?;
    let address = ctx.param_text();
    if ctx.query().non_empty("wan").is_some() {
        return join_wan(&ctx, &permit, &address).await;
    }
    let node = &ctx.api.node;
    let port = Some(ctx.api.agent.serf_lan_port()).filter(|port| *port != 0);
    let port = port.unwrap_or(SERF_LAN_PORT);
    let contact = with_port(&address, port);
    let joined = if node.is_client() {
        let joined = node.join_at(&permit, &contact).await?;
        joined.map_err(|cause| join_error(&address, cause))
    } else {
        let joined = node.join_server(&permit, &contact).await?;
        joined.map_err(|cause| join_error(&address, cause))
    };
    // Joining itself succeeds, even if this agent does not listen on the port.
    if contact != with_port(&node.identity().address, port) {
        joined?;
    }
    Ok(Reply::empty_json())
}

/// Federates with the datacenter of the server at `address`.
async fn join_wan(ctx: &RequestContext, permit: &Permit, address: &str) -> Result<Reply, ApiError> {
    let node = &ctx.api.node;
    if node.is_client() {
        return Err(ApiError::internal("Must be a server to join WAN cluster"));
    }
    if node.wan_address().is_none() {
        return Err(ApiError::internal(
            lictor_node::FederationRefused::Disabled.to_string(),
        ));
    }
    let joined = node.join_wan(permit, &with_port(address, SERF_WAN_PORT)).await?;
    joined.map_err(|cause| join_error(address, cause))?;
    Ok(Reply::empty_json())
}

/// Removes a failed server of another datacenter, here and in all datacenters that can be reached.
async fn force_leave_wan(
    ctx: &RequestContext,
    permit: &Permit,
    member: &WanMember,
) -> Result<Reply, ApiError> {
    if member.is_alive {
        return Ok(Reply::empty_json());
    }
    let prune = ctx.query().has("prune");
    ctx.api.node.force_leave_wan(permit, member, prune).await??;
    let name = format!("{}.{}", member.server.name, member.datacenter);
    let encoded = percent_encoding::utf8_percent_encode(&name, percent_encoding::NON_ALPHANUMERIC);
    let target = format!(
        "{}{encoded}?wan=1{}",
        ctx.route.path,
        if prune { "&prune=1" } else { "" }
    );
    for (datacenter, response) in ctx.send_to_other_datacenters(&target, bytes::Bytes::new()).await {
        if let (Err(error), false) = (response, *datacenter == member.datacenter) {
            tracing::warn!(
                server = name,
                datacenter = &*datacenter,
                error,
                "failed to pass force-leave on to another datacenter; run it there too"
            );
        }
    }
    Ok(Reply::empty_json())
}

/// Returns `address` as `host:port`, with `default_port` if it has no port.
fn with_port(address: &str, default_port: u16) -> String {
    match address.rsplit_once(':') {
        Some((host, port)) if port.parse::<u16>().is_ok() && (!host.contains(':') || host.ends_with(']')) => {
            address.to_owned()
        }
        _ if address.contains(':') && !address.ends_with(']') => format!("[{address}]:{default_port}"),
        _ => format!("{address}:{default_port}"),
    }
}

fn join_error(address: &str, cause: impl std::fmt::Display) -> ApiError {
    ApiError::internal(format!(
        "1 error occurred:\n\t* Failed to join {address}: {cause}\n\n"
    ))
}

/// Handles `PUT /v1/agent/force-leave/:node`: removes a failed server or client agent. A live member stays,
/// because in Consul it would rejoin immediately. Within this datacenter, removal is complete, so `?prune` has no effect. A
/// server that has already left no longer rejoins by itself.
pub(crate) async fn force_leave(ctx: RequestContext) -> Result<Reply, ApiError> {
    ctx.reject_enterprise_params()?;
    let permit = ctx.permit(Resource::Operator)?;
    let name = ctx.param_text();
    let is_target = |node: &NodeRow| node.node.eq_ignore_ascii_case(&name);
    let is_named = |member: &WanMember| {
        name.eq_ignore_ascii_case(&format!("{}.{}", member.server.name, member.datacenter))
    };
    // As in Consul, `NODE.DATACENTER` selects a WAN member even without `?wan`, unless a local member has that same name.
    let is_wan =
        ctx.query().has("wan") || ctx.caller.foreign().is_some() || ctx.api.node.view().node(&name).is_none();
    match ctx.api.node.wan_members().into_iter().find(is_named) {
        Some(member) if is_wan => return force_leave_wan(&ctx, &permit, &member).await,
        // A request from another datacenter may remove only WAN members, and never a member of this datacenter.
        _ if ctx.caller.foreign().is_some() => return Ok(Reply::empty_json()),
        _ => {}
    }
    let unknown = || ApiError::internal(format!("agent: No node found with name '{name}'"));
    // WAN members are named `<node>.<datacenter>`. An operator who passes `?wan` and forgets the suffix probably means
    // a server of another datacenter. Do not remove a local member that happens to have the same node name.
    let bare = match name.strip_suffix(&format!(".{}", ctx.api.node.identity().datacenter)) {
        Some(bare) => bare,
        None if ctx.query().has("wan") => return Err(unknown()),
        None => &name,
    };
    if is_target(&ctx.api.agent.own_node()) {
        return Ok(Reply::empty_json());
    }
    if let Some(agent) = ctx.api.node.client_agents().iter().find(|agent| is_target(agent)) {
        if is_failed(&ctx, &agent.node) {
            ctx.api.node.remove_agent(&permit, (**agent).clone()).await??;
        }
        return Ok(Reply::empty_json());
    }
    if ctx.api.node.left_agents().iter().any(is_target) {
        return Ok(Reply::empty_json());
    }
    let membership = ctx.api.node.membership();
    let departed = membership.departed(bare);
    if let Some(id) = departed {
        ctx.api.node.remove_member(&permit, id).await??;
    }
    let former = ctx.api.node.former_servers();
    let is_in_catalog = former.iter().any(|name| name.eq_ignore_ascii_case(bare));
    if is_in_catalog {
        ctx.api.node.deregister(&permit, bare).await??;
    }
    if departed.is_some() || is_in_catalog {
        return Ok(Reply::empty_json());
    }
    let mut servers = membership.servers();
    let server = servers.find(|server| server.name.eq_ignore_ascii_case(bare));
    let server = server.ok_or_else(unknown)?;
    let id = RaftId(server.raft_id);
    ctx.api.node.force_leave(&permit, id).await??;
    Ok(Reply::empty_json())
}

/// Handles `PUT /v1/agent/leave`: leaves the cluster and shuts the agent down gracefully. The agent has left by
/// the time the response is sent, because the caller may then kill it. A server whose removal the cluster rejects
/// keeps running.
pub(crate) async fn leave(ctx: RequestContext) -> Result<Reply, ApiError> {
    let permit = authorize_agent_write(&ctx)?;
    let node = &ctx.api.node;
    let removal = node.check_leave().await;
    permit.confirm().await?;
    if let Err(refusal @ lictor_node::ProposeError::Refused(_)) = removal {
        return Err(refusal.into());
    }
    let _shutdown = ShutdownOnDrop(&ctx, &permit);
    let may_be_member =
        |error| format!("{error}: this server is shutting down, but may still be a cluster member");
    let departed = match removal {
        Ok(()) if node.is_client() => node
            .leave_as_client_agent(&permit)
            .await?
            .map_err(|error| error.to_string()),
        Ok(()) => node.leave_as_server(&permit).await?.map_err(may_be_member),
        Err(error) => Err(may_be_member(error)),
    };
    departed.map_err(ApiError::internal)?;
    Ok(Reply::empty_json())
}

/// Shuts the agent down, also if the client disconnects while the agent is leaving.
struct ShutdownOnDrop<'a>(&'a RequestContext, &'a Permit);

impl Drop for ShutdownOnDrop<'_> {
    fn drop(&mut self) {
        self.0.api.agent.leave(self.1);
    }
}

/// Handles `PUT /v1/agent/reload`: reloads the configuration files.
pub(crate) async fn reload(ctx: RequestContext) -> Result<Reply, ApiError> {
    let permit = authorize_agent_write(&ctx)?;
    let reloaded = ctx.api.agent.request_reload(&permit).await?;
    let needs_restart = reloaded.map_err(|error| ApiError::internal(error.to_string()))?;
    Ok(match HeaderValue::try_from(needs_restart.join(", ")) {
        Ok(keys) if !keys.is_empty() => Reply::empty_json().with_header(X_NEEDS_RESTART, keys),
        _ => Reply::empty_json(),
    })
}

fn authorize_agent_write(ctx: &RequestContext) -> Result<Permit, ApiError> {
    ctx.permit(Resource::Agent(&ctx.api.node.identity().node))
}
