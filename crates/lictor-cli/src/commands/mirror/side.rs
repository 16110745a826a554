//! Read access to the source or target cluster, using only Consul's HTTP API.

use std::time::Duration;

use bytes::{Buf as _, Bytes};
use hyper::StatusCode;
use lictor_proto::{Objects, go};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::client::{Answer, Call, Client, ClientError, Stream};
use crate::commands::kv::Entry;

/// Prefix of the keys in which mirrors store their state. These keys are never copied.
pub(super) const OWN: &str = "lictor-mirror/";
/// Timeout for the start of a response, and for each subsequent chunk of a streamed response.
pub(super) const STALL: Duration = Duration::from_secs(120);
/// Maximum size of one entry in a listing, in bytes. Generous, because Consul's value size limit is
/// configurable.
const ROW_BYTES_MAX: usize = 64 << 20;

/// The reason a mirror step failed.
#[derive(Debug)]
pub(super) enum Trouble {
    /// A retry may succeed.
    Passes(String),
    /// The error persists until an operator intervenes.
    Stays(String),
}

impl From<ClientError> for Trouble {
    fn from(error: ClientError) -> Self {
        let stays = match &error {
            ClientError::Setup(_) => true,
            ClientError::Refused { status, .. } => {
                let passes = [StatusCode::REQUEST_TIMEOUT, StatusCode::TOO_MANY_REQUESTS].contains(status);
                status.is_client_error() && !passes
            }
            // An undecodable response may be a proxy's error page, so treat it as transient.
            ClientError::Transport { .. } | ClientError::Answer(_) => false,
        };
        let text = error.to_string();
        if stays {
            Self::Stays(text)
        } else {
            Self::Passes(text)
        }
    }
}

/// The direct children of a key prefix. Each child prefix appears once, with a trailing slash.
#[derive(Debug)]
pub(super) struct Names {
    /// Child names, relative to the mirrored prefix.
    pub(super) names: Vec<String>,
    /// An index at or after the last change under the listed prefix.
    pub(super) index: u64,
}

/// The mirrored key range of the source or the target. Key names are relative to `prefix`.
#[derive(Debug)]
pub(super) struct Side {
    pub(super) client: Client,
    prefix: String,
    /// Prefixes that are not mirrored, relative to `prefix`.
    excluded: Vec<String>,
}

impl Side {
    pub(super) fn new(client: Client, prefix: &str, excluded: &[String]) -> Self {
        Self {
            client,
            prefix: prefix.to_owned(),
            excluded: excluded.to_vec(),
        }
    }

    /// Converts a relative name to the full key in this cluster.
    pub(super) fn full(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    /// Returns a copy that uses its own connection.
    pub(super) fn another(&self) -> Self {
        Self::new(self.client.another(), &self.prefix, &self.excluded)
    }

    /// Converts a full key to a relative name. Returns `None` if the key is not mirrored.
    pub(super) fn name<'a>(&self, full: &'a str) -> Option<&'a str> {
        full.strip_prefix(&self.prefix)
            .filter(|name| !self.leaves_out(name))
    }

    /// Returns the part of the mirrored range that the full key prefix covers, as a relative prefix. Returns
    /// `None` if the two do not overlap.
    pub(super) fn folder<'a>(&self, full: &'a str) -> Option<&'a str> {
        if self.prefix.starts_with(full) {
            return Some("");
        }
        full.strip_prefix(&self.prefix)
    }

    fn leaves_out(&self, name: &str) -> bool {
        self.excluded.iter().any(|begin| name.starts_with(begin))
    }

    /// Sends a KV read and returns the response with its index. Fails if ACLs filtered the result.
    async fn ask(&mut self, call: Call<'_>, limit: Duration) -> Result<(Answer, u64), Trouble> {
        let answer = self.send(call, limit).await??;
        self.sees_all(answer.is_filtered)?;
        self.with_index(answer)
    }

    /// Sends a request in `consistent` mode, because a server that has just started could otherwise return
    /// stale or empty data.
    async fn send(
        &mut self,
        call: Call<'_>,
        limit: Duration,
    ) -> Result<Result<Answer, ClientError>, Trouble> {
        let answer = timeout(limit, self.client.send(call.with("consistent", ""))).await;
        answer.map_err(|_| Trouble::Passes(format!("Request to {} timed out", self.client.address())))
    }

    /// Fetches a non-KV API path and returns the JSON body with its index. `resource` names the kind of
    /// object in error messages. Returns `None` if ACLs are disabled, in which case ACL objects do not exist.
    pub(super) async fn list(&mut self, path: &str, what: &str) -> Result<Option<(Value, u64)>, Trouble> {
        let unseen = |side: &Self| {
            Trouble::Stays(format!(
                "The token for {} cannot read every {what}; use a token that can, or remove this \
                 resource from -include",
                side.client.address()
            ))
        };
        let answer = match self.send(Call::get(path), STALL).await? {
            Ok(answer) if answer.is_filtered => return Err(unseen(self)),
            Ok(answer) => answer,
            Err(ClientError::Refused {
                status: StatusCode::UNAUTHORIZED,
                ..
            }) => return Ok(None),
            Err(ClientError::Refused {
                status: StatusCode::FORBIDDEN,
                body,
            }) if !body.contains("not found") => {
                return Err(unseen(self));
            }
            Err(error) => return Err(Trouble::Passes(format!("{path}: {error}"))),
        };
        let (answer, index) = self.with_index(answer)?;
        Ok(Some((answer.found()?.json()?, index)))
    }

    fn with_index(&self, answer: Answer) -> Result<(Answer, u64), Trouble> {
        match answer.index {
            Some(index) => Ok((answer, index)),
            None => Err(Trouble::Passes(format!(
                "The response from {} has no X-Consul-Index header; check that the address is a \
                 Consul HTTP API",
                self.client.address()
            ))),
        }
    }

    /// Fails if ACLs are enabled and no valid token is configured, because Consul silently filters keys for
    /// anonymous readers.
    pub(super) async fn check_token(&mut self) -> Result<(), Trouble> {
        let has_none = match self.send(Call::get("acl/token/self"), STALL).await? {
            Ok(answer) => answer
                .json::<Value>()
                .is_ok_and(|token| token["SecretID"] == "anonymous"),
            Err(ClientError::Refused { status, .. }) if status.is_client_error() => {
                status == StatusCode::FORBIDDEN
            }
            Err(error) => return Err(error.into()),
        };
        if has_none {
            return Err(Trouble::Stays(format!(
                "{} has ACLs enabled; use -from-token to provide a valid token that can read all keys",
                self.client.address()
            )));
        }
        Ok(())
    }

    fn sees_all(&self, is_filtered: bool) -> Result<(), Trouble> {
        if !is_filtered {
            return Ok(());
        }
        Err(Trouble::Stays(format!(
            "The token for {} cannot read all keys under {:?}; use a token that can, or narrow \
             -from-prefix",
            self.client.address(),
            self.prefix
        )))
    }

    /// Lists the direct children of `subtree`, where `""` is the whole mirrored range. If `blocking` has an
    /// index and a wait time, this is a blocking query.
    pub(super) async fn names(
        &mut self,
        folder: &str,
        beyond: Option<(u64, Duration)>,
    ) -> Result<Names, Trouble> {
        let path = format!("kv/{}", self.full(folder));
        let mut call = Call::get(&path).with("keys", "").with("separator", "/");
        let mut limit = STALL;
        if let Some((index, wait)) = beyond {
            call = call.with("index", index.to_string());
            call = call.with("wait", format!("{}ms", wait.as_millis()));
            // The server adds up to `wait / 16` of jitter.
            limit = wait + wait / 16 + Duration::from_secs(15);
        }
        let (answer, index) = self.ask(call, limit).await?;
        let mut names: Vec<String> = match answer.status {
            StatusCode::NOT_FOUND => Vec::new(),
            _ => answer.json()?,
        };
        names.retain_mut(|name| {
            let is_asked_for = name.starts_with(&self.prefix);
            if is_asked_for {
                name.drain(..self.prefix.len());
            }
            is_asked_for && !self.leaves_out(name)
        });
        Ok(Names { names, index })
    }

    /// Reads one key by its relative name.
    pub(super) async fn entry(&mut self, name: &str) -> Result<Option<Entry>, Trouble> {
        let key = self.full(name);
        let found = if is_plain(&key) {
            let (answer, _) = self.ask(Call::get(&format!("kv/{key}")), STALL).await?;
            if answer.status == StatusCode::NOT_FOUND {
                return Ok(None);
            }
            answer.json::<Vec<Entry>>()?.pop()
        } else {
            self.entry_by_txn(&key).await?
        };
        Ok(found.map(|entry| Entry {
            key: name.to_owned(),
            ..entry
        }))
    }

    /// Reads a key through the transaction endpoint, for keys that a URL path cannot address.
    async fn entry_by_txn(&mut self, key: &str) -> Result<Option<Entry>, Trouble> {
        let get = json!([{"KV": {"Verb": "get", "Key": key}}]);
        let done: Value = match self.send(Call::put("txn", get.to_string()), STALL).await? {
            Err(ClientError::Refused { body, .. }) if body.contains("doesn't exist") => return Ok(None),
            answer => answer?.json()?,
        };
        let entry = serde_json::from_value(done["Results"][0]["KV"].clone());
        entry.map(Some).map_err(|_| {
            Trouble::Passes(format!(
                "{} returned no valid entry for key {key:?}",
                self.client.address()
            ))
        })
    }

    /// Returns the index of the whole KV store. This index decreases only if the cluster is restored or
    /// replaced, whereas the index of a prefix can also decrease when its tombstones are garbage-collected.
    pub(super) async fn index(&mut self) -> Result<u64, Trouble> {
        // A read of a nonexistent key returns the index of the whole KV store.
        let path = format!("kv/{}{OWN}none", self.prefix);
        Ok(self.ask(Call::get(&path), STALL).await?.1)
    }

    /// Streams all entries under `subtree` in key order.
    pub(super) async fn rows(&mut self, folder: &str) -> Result<Rows, Trouble> {
        let path = format!("kv/{}", self.full(folder));
        let call = Call::get(&path).with("recurse", "").with("consistent", "");
        let mut client = self.client.another();
        let stream = match timeout(STALL, client.stream(call)).await {
            Ok(Ok(stream)) => Some(stream),
            Ok(Err(ClientError::Refused {
                status: StatusCode::NOT_FOUND,
                ..
            })) => None,
            Ok(Err(error)) => return Err(error.into()),
            Err(_) => {
                return Err(Trouble::Passes(format!(
                    "Request to {} timed out",
                    client.address()
                )));
            }
        };
        self.sees_all(stream.as_ref().is_some_and(|stream| stream.is_filtered))?;
        Ok(Rows {
            side: Self::new(client, &self.prefix, &self.excluded),
            stream,
            objects: Objects::new(ROW_BYTES_MAX),
            piece: Bytes::new(),
        })
    }
}

/// A streamed recursive KV listing.
#[derive(Debug)]
pub(super) struct Rows {
    side: Side,
    /// The response body, or `None` once it is exhausted.
    stream: Option<Stream>,
    objects: Objects,
    piece: Bytes,
}

impl Rows {
    /// Returns the next mirrored entry, or `None` at the end of the listing.
    pub(super) async fn next(&mut self) -> Result<Option<Entry>, Trouble> {
        let broken = |side: &Side, why: &dyn std::fmt::Display| {
            Trouble::Passes(format!(
                "Failed to read the key listing from {}: {why}",
                side.client.address()
            ))
        };
        while let Some(stream) = &mut self.stream {
            let mut rest = &self.piece[..];
            let object = self.objects.next(&mut rest);
            let read = self.piece.len() - rest.len();
            self.piece.advance(read);
            if let Some(object) = object.map_err(|why| broken(&self.side, &why.trim_end()))? {
                let mut entry: Entry =
                    serde_json::from_slice(&object).map_err(|error| broken(&self.side, &error))?;
                if !entry.key.starts_with(&self.side.prefix) {
                    return Err(broken(
                        &self.side,
                        &"the response has keys outside the requested prefix",
                    ));
                }
                entry.key.drain(..self.side.prefix.len());
                // Skip keys that are not valid UTF-8, because their real bytes are lost. The server writes
                // invalid bytes as the escape `\ufffd`, but writes a real U+FFFD unescaped.
                let is_no_text = entry.key.contains(char::REPLACEMENT_CHARACTER)
                    && String::from_utf8_lossy(&object).contains("\\ufffd");
                if !is_no_text && !self.side.leaves_out(&entry.key) {
                    return Ok(Some(entry));
                }
                continue;
            }
            match timeout(STALL, stream.next()).await {
                Ok(Ok(Some(piece))) => self.piece = piece,
                Ok(Ok(None)) => {
                    self.objects
                        .end()
                        .map_err(|why| broken(&self.side, &why.trim_end()))?;
                    self.stream = None;
                }
                Ok(Err(error)) => return Err(broken(&self.side, &error)),
                Err(_) => return Err(broken(&self.side, &"timed out waiting for more data")),
            }
        }
        Ok(None)
    }
}

/// Returns `true` if a URL path can address `key`. Servers normalize paths such as `a//b`, `a/./b` and
/// `a/../b`, and reject non-printable characters.
pub(super) fn is_plain(key: &str) -> bool {
    let mut parts = key.split('/').rev();
    let last = parts.next().unwrap_or_default();
    // Quoting expands non-printable characters, which the length reveals. A replacement character may stand
    // for invalid UTF-8 in the real key.
    let is_printed = go::quote(key.as_bytes()).len() == key.len() + 2 + key.matches(['"', '\\']).count();
    is_printed
        && !key.contains(char::REPLACEMENT_CHARACTER)
        && ![".", ".."].contains(&last)
        && parts.all(|part| !["", ".", ".."].contains(&part))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_that_a_server_would_change_name_no_key() {
        for key in ["a", "a/", "a/b", "a/.b", "a/b..", "", "\u{fc} \"\\"] {
            assert!(is_plain(key), "{key:?}");
        }
        for key in [
            "/", "/a", "a//b", "a//", "./a", "a/./b", "a/../b", "a/..", ".", "a\tb",
        ] {
            assert!(!is_plain(key), "{key:?}");
        }
    }
}
