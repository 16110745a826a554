//! Tells the user when a result may be outdated or incomplete, because the cluster has no leader or ACLs hide a part.

use hyper::StatusCode;
use lictor_client::{ApiRequest, ApiResponse, Client, ClientError};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{CommandError, CommandResult, Ui, query_failed};
use crate::args::connection::ClientArgs;

pub(super) const ANONYMOUS_ACCESSOR_ID: &str = "00000000-0000-0000-0000-000000000002";
const NO_LEADER: &str = "No cluster leader";

/// The client of a command that helps during an outage. Without a leader, it warns and uses stale reads.
#[derive(Debug)]
pub(super) struct OutageReader {
    pub(super) client: Client,
    pub(super) has_leader: bool,
}

impl OutageReader {
    /// Asks for the leader first, because a read would wait seven seconds for one.
    pub(super) async fn connect(args: &ClientArgs, ui: &mut Ui<'_>) -> Result<Self, CommandError> {
        let mut reader = Self {
            client: ui.client(args)?,
            has_leader: true,
        };
        match reader
            .client
            .fetch::<String>(ApiRequest::get("status/leader"))
            .await
        {
            Ok(leader) if leader.is_empty() => reader.fall_back(ui)?,
            Err(error) if error.is_retryable() => return Err(query_failed(error)),
            // The endpoint may be blocked.
            _ => {}
        }
        Ok(reader)
    }

    /// Reads a JSON list. `query` holds the names and values of its parameters.
    pub(super) async fn list<T: DeserializeOwned>(
        &mut self,
        path: &str,
        query: &[(&str, &str)],
        ui: &mut Ui<'_>,
    ) -> Result<(Vec<T>, AclHeaders), CommandError> {
        let response = self
            .get(path, query, ui)
            .await?
            .require_found()
            .map_err(query_failed)?;
        Ok((response.json().map_err(query_failed)?, (&response).into()))
    }

    /// Like [`Self::list`], but returns an empty list if the server is too old to have the endpoint.
    pub(super) async fn list_if_supported<T: DeserializeOwned>(
        &mut self,
        path: &str,
        query: &[(&str, &str)],
        ui: &mut Ui<'_>,
    ) -> Result<Vec<T>, CommandError> {
        let response = self.get(path, query, ui).await?.require_found();
        response.map_or(Ok(Vec::new()), |response| response.json().map_err(query_failed))
    }

    async fn get(
        &mut self,
        path: &str,
        query: &[(&str, &str)],
        ui: &mut Ui<'_>,
    ) -> Result<ApiResponse, CommandError> {
        let request = || {
            query
                .iter()
                .fold(ApiRequest::get(path), |request, (name, value)| {
                    request.with(name, *value)
                })
        };
        let mut response = self.client.send(request()).await;
        // A server still names its leader for a moment after that has failed.
        if self.has_leader
            && matches!(&response, Err(ClientError::Status { body, .. }) if body.contains(NO_LEADER))
        {
            self.fall_back(ui)?;
            response = self.client.send(request()).await;
        }
        response.map_err(query_failed)
    }

    fn fall_back(&mut self, ui: &mut Ui<'_>) -> CommandResult {
        self.has_leader = false;
        self.client.set_stale(true);
        Ok(ui.warn(
            "Warning: The cluster has no leader, so this is the last state that one server knows. `lictor members` \
             shows which servers are down.",
        )?)
    }
}

/// The response headers that determine the ACL warning for a list.
#[derive(Debug, Clone, Copy)]
pub(super) struct AclHeaders {
    pub(super) is_filtered: bool,
    pub(super) is_default_deny: bool,
    /// Whether the agent may have no server, and would then hold a further request for seconds.
    pub(super) is_outage: bool,
}

impl From<&ApiResponse> for AclHeaders {
    fn from(response: &ApiResponse) -> Self {
        Self {
            is_filtered: response.is_filtered,
            is_default_deny: response.is_default_allow == Some(false),
            is_outage: response.header(super::NO_LEADER_HEADER).is_some(),
        }
    }
}

impl From<&lictor_client::ResponseStream> for AclHeaders {
    fn from(response: &lictor_client::ResponseStream) -> Self {
        Self {
            is_filtered: response.is_filtered,
            is_default_deny: response.is_default_allow == Some(false),
            is_outage: false,
        }
    }
}

/// Warns if ACLs hid a part of a list, or may have. The server does not tell a client without a token.
pub(super) async fn warn_about_acls(client: &Client, list: AclHeaders, ui: &mut Ui<'_>) -> CommandResult {
    if list.is_filtered {
        ui.warn("Warning: ACLs hid some results, because the token may not read them.")?;
    } else if !client.has_token() && (list.is_default_deny || !list.is_outage && is_anonymous(client).await) {
        ui.warn(
            "Warning: ACLs are enabled and no token was sent, so results may be missing. Set CONSUL_HTTP_TOKEN or \
             -token.",
        )?;
    }
    Ok(())
}

/// Returns whether ACLs are enabled and the client's requests have no valid token. Needs no leader.
pub(super) async fn is_anonymous(client: &Client) -> bool {
    let request = ApiRequest::get("acl/token/self").with("stale", "");
    match client.fetch::<Value>(request).await {
        Ok(token) => token["AccessorID"] == ANONYMOUS_ACCESSOR_ID,
        // The status is 401 if ACLs are disabled.
        Err(error) => matches!(error, ClientError::Status { status, .. } if status == StatusCode::FORBIDDEN),
    }
}
