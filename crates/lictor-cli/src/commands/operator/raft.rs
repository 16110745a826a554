//! Implements the `operator raft` subcommands.

use lictor_client::ApiRequest;
use serde::Deserialize;
use serde_json::Value;

use super::{CommandError, CommandResult, Ui};
use crate::args::OutputFormat;
use crate::args::agent_admin::ReportArgs;
use crate::args::operator::{RaftCommand, RemovePeerArgs, TransferLeaderArgs};
use crate::commands::kv::count;
use crate::commands::table_output::print_table;
use crate::commands::{decode, print_json};

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RaftServer {
    #[serde(rename = "ID")]
    id: String,
    node: String,
    address: String,
    leader: bool,
    #[serde(default)]
    protocol_version: String,
    voter: bool,
    /// 0 if the responding server does not know it.
    #[serde(default)]
    last_index: u64,
    /// Consul does not return this field.
    alive: Option<bool>,
}

pub(super) async fn run(command: RaftCommand, ui: &mut Ui<'_>) -> CommandResult {
    match command {
        RaftCommand::ListPeers(args) => list_peers(&args, ui).await,
        RaftCommand::RemovePeer(args) => remove_peer(&args, ui).await,
        RaftCommand::TransferLeader(args) => transfer_leader(&args, ui).await,
    }
}

async fn list_peers(args: &ReportArgs, ui: &mut Ui<'_>) -> CommandResult {
    let client = ui.client(&args.client)?;
    let request = ApiRequest::get("operator/raft/configuration").with("explain", "");
    let configuration: Value = client.fetch(request).await.map_err(|error| {
        CommandError(format!(
            "Error getting peers: Failed to retrieve raft configuration: {error}"
        ))
    })?;
    if args.format == OutputFormat::Json {
        return print_json(ui, &configuration["Servers"]);
    }
    let servers: Vec<RaftServer> = decode(&configuration["Servers"])?;
    let leader_index = servers
        .iter()
        .find(|server| server.leader)
        .map(|leader| leader.last_index);
    let header = [
        "Node",
        "ID",
        "Address",
        "State",
        "Voter",
        "RaftProtocol",
        "Commit Index",
        "Trails Leader By",
    ]
    .map(str::to_owned);
    let row = |server: RaftServer| {
        let state = if server.leader { "leader" } else { "follower" };
        let behind = match leader_index.filter(|_| !server.leader) {
            _ if server.alive == Some(false) => "unknown".to_owned(),
            None => "-".to_owned(),
            Some(index) if index == 0 || server.last_index == 0 => "unknown".to_owned(),
            Some(index) => {
                let behind = index.saturating_sub(server.last_index);
                count(behind.try_into().unwrap_or(usize::MAX), "commit")
            }
        };
        let last_index = match server.last_index {
            0 => "unknown".to_owned(),
            index => index.to_string(),
        };
        [
            server.node,
            server.id,
            server.address,
            state.to_owned(),
            server.voter.to_string(),
            server.protocol_version,
            last_index,
            behind,
        ]
    };
    let rows: Vec<_> = std::iter::once(header)
        .chain(servers.into_iter().map(row))
        .collect();
    print_table(ui, &rows)?;
    Ok(())
}

async fn remove_peer(args: &RemovePeerArgs, ui: &mut Ui<'_>) -> CommandResult {
    let failed = |reason: &dyn std::fmt::Display| CommandError(format!("Error removing peer: {reason}"));
    let (field, value) = match (args.address.as_str(), args.id.as_str()) {
        ("", "") => return Err(failed(&"an address or id is required for the peer to remove")),
        (address, "") => ("address", address),
        ("", id) => ("id", id),
        _ => return Err(failed(&"cannot give both an address and id")),
    };
    let request = ApiRequest::delete("operator/raft/peer").with(field, value);
    let removed = ui.client(&args.client)?.send(request).await;
    removed.map_err(|error| failed(&error))?;
    ui.line(format_args!("Removed peer with {field} {value:?}"))?;
    Ok(())
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct TransferLeaderResponse {
    success: bool,
}

async fn transfer_leader(args: &TransferLeaderArgs, ui: &mut Ui<'_>) -> CommandResult {
    let id = (!args.id.is_empty()).then_some(args.id.as_str());
    let request = ApiRequest::post("operator/raft/transfer-leader").with_optional("id", id);
    let response: Result<TransferLeaderResponse, _> = ui.client(&args.client)?.fetch(request).await;
    let response = response.map_err(|error| {
        CommandError(format!(
            "Error transfering leadership: Failed to transfer leadership {error}"
        ))
    })?;
    if !response.success {
        return Err(CommandError(
            "Error transfering leadership: the server reported that the transfer failed".to_owned(),
        ));
    }
    ui.line("Success")?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::run;

    #[test]
    fn list_peers_shows_lag_behind_the_leader() {
        let response = r#"{"Servers":[
            {"ID":"i-1","Node":"n1","Address":"127.0.0.1:1","Leader":true,"ProtocolVersion":"3","Voter":true,"LastIndex":30},
            {"ID":"i-2","Node":"n2","Address":"127.0.0.1:2","Leader":false,"ProtocolVersion":"3","Voter":false,"LastIndex":26}
            ],"Index":0}"#;
        let result = run("lictor operator raft list-peers", "", &[(200, response)]);

        assert_eq!(result.requests, ["GET /v1/operator/raft/configuration?explain"]);
        let table = "Node  ID   Address      State     Voter  RaftProtocol  Commit Index  Trails Leader By\n\
                     n1    i-1  127.0.0.1:1  leader    true   3             30            -\n\
                     n2    i-2  127.0.0.1:2  follower  false  3             26            4 commits\n";
        assert_eq!(result.out, table);
    }

    #[test]
    fn list_peers_shows_no_lag_without_a_leader() {
        let response = r#"{"Servers":[
            {"ID":"i-2","Node":"n2","Address":"127.0.0.1:2","Leader":false,"ProtocolVersion":"3","Voter":true,"LastIndex":0}
            ],"Index":0}"#;

        let result = run("lictor operator raft list-peers -stale", "", &[(200, response)]);

        assert!(result.out.ends_with("  -\n"), "{}", result.out);
    }

    #[test]
    fn remove_peer_accepts_an_address_or_id() {
        let result = run(
            "lictor operator raft remove-peer -address=127.0.0.1:1",
            "",
            &[(200, "")],
        );
        assert_eq!(
            result.requests,
            ["DELETE /v1/operator/raft/peer?address=127.0.0.1%3A1"]
        );
        assert_eq!(result.out, "Removed peer with address \"127.0.0.1:1\"\n");

        for (line, reason) in [
            ("", "an address or id is required for the peer to remove"),
            (" -address=a -id=b", "cannot give both an address and id"),
        ] {
            let result = run(&format!("lictor operator raft remove-peer{line}"), "", &[]);
            assert_eq!(result.failure, Some(format!("Error removing peer: {reason}")));
        }
    }

    #[test]
    fn transfer_leader_reports_success_or_failure() {
        let response = r#"{"Success":true}"#;
        let result = run(
            "lictor operator raft transfer-leader -id=i-2",
            "",
            &[(200, response)],
        );
        assert_eq!(result.requests, ["POST /v1/operator/raft/transfer-leader?id=i-2"]);
        assert_eq!(result.out, "Success\n");

        let result = run(
            "lictor operator raft transfer-leader",
            "",
            &[(500, "cannot find peer")],
        );
        let expected = "Error transfering leadership: Failed to transfer leadership Unexpected response code: 500 (cannot find peer)";
        assert_eq!(result.failure.as_deref(), Some(expected));
    }
}
