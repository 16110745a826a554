//! Implements `acl replication`, which inspects and resumes a secondary datacenter's replication of its primary's ACLs.

use lictor_client::{ApiRequest, Client, ClientError};
use serde::{Deserialize, Serialize};

use super::{CommandError, CommandResult, Ui};
use crate::args::OutputFormat;
use crate::args::acl::{ReplicationCommand, ReplicationConfirmArgs, ReplicationStatusArgs};
use crate::commands::print_json;

/// The time that the API returns for an event that has not happened.
const NEVER: &str = "0001-01-01T00:00:00Z";

/// The response of `/v1/acl/replication?explain`. Consul omits the last three fields.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "PascalCase")]
pub(in crate::commands) struct Status {
    pub(in crate::commands) enabled: bool,
    pub(in crate::commands) source_datacenter: String,
    last_success: String,
    last_error: String,
    pub(in crate::commands) last_error_message: String,
    lag_ms: Option<u64>,
    /// Empty unless replication fails now.
    pub(in crate::commands) error_cause: String,
    unconfirmed_cluster: String,
}

impl Status {
    pub(in crate::commands) async fn fetch(client: &Client) -> Result<Self, ClientError> {
        (client.fetch(ApiRequest::get("acl/replication").with("explain", "true"))).await
    }

    /// Returns whether replication has caught up at least once under the current leader.
    pub(in crate::commands) fn has_succeeded(&self) -> bool {
        self.last_success != NEVER
    }

    /// Formats the replication lag. A leader that has never caught up can give only a lower bound, because it does not
    /// know the lag from before its election.
    pub(in crate::commands) fn lag(&self) -> String {
        let Some(ms) = self.lag_ms else {
            return "unknown".to_owned();
        };
        let bound = if self.has_succeeded() { "" } else { "at least " };
        format!("{bound}{}.{} s", ms / 1000, ms % 1000 / 100)
    }
}

pub(super) async fn run(command: ReplicationCommand, ui: &mut Ui<'_>) -> CommandResult {
    match command {
        ReplicationCommand::Confirm(args) => confirm(&args, ui).await,
        ReplicationCommand::Status(args) => status(&args, ui).await,
    }
}

async fn confirm(args: &ReplicationConfirmArgs, ui: &mut Ui<'_>) -> CommandResult {
    let path = format!("acl/replication/confirm/{}", args.cluster);
    let response = ui.client(&args.client)?.send(ApiRequest::put(&path, "")).await;
    (response.and_then(lictor_client::ApiResponse::require_found))
        .map_err(|error| CommandError(format!("Error confirming the primary's cluster: {error}")))?;
    Ok(ui.line("Confirmed. This datacenter now has the ACLs of its primary")?)
}

async fn status(args: &ReplicationStatusArgs, ui: &mut Ui<'_>) -> CommandResult {
    let status = Status::fetch(&ui.client(&args.client)?).await;
    let status =
        status.map_err(|error| CommandError(format!("Error reading the replication status: {error}")))?;
    if args.format == OutputFormat::Json {
        print_json(ui, &status)?;
    } else if status.enabled {
        let time = |time: &str| {
            if time == NEVER {
                "none".to_owned()
            } else {
                time.to_owned()
            }
        };
        ui.line(format_args!("Primary:       {}", status.source_datacenter))?;
        ui.line(format_args!("Lag:           {}", status.lag()))?;
        ui.line(format_args!("Last success:  {}", time(&status.last_success)))?;
        ui.line(format_args!("Last error:    {}", time(&status.last_error)))?;
        if status.error_cause.is_empty() && !status.last_error_message.is_empty() {
            ui.line(format_args!("               {}", status.last_error_message))?;
        }
    } else {
        ui.line("This datacenter is not a secondary, and replicates no ACLs")?;
    }
    if status.error_cause.is_empty() {
        return Ok(());
    }
    Err(CommandError::error(format_args!(
        "ACL replication fails: {}",
        status.last_error_message
    )))
}
