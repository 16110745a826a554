//! Implements `login`, which exchanges an external credential for an ACL token through an auth method, and
//! `logout`, which destroys that token.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use http::Uri;
use lictor_client::{ApiRequest, Client, os_error};
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use super::{CommandError, CommandResult, Ui};
use crate::args::login::{LoginArgs, LogoutArgs};

/// Maximum size of the request line and headers of an OIDC callback, in bytes.
const HEAD_MAX_BYTES: u64 = 64 * 1024;
/// Timeout for reading a callback request. Browsers open speculative connections that never send a request.
const CALLBACK_READ_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) async fn login(args: &LoginArgs, ui: &mut Ui<'_>) -> CommandResult {
    let missing = |flag: &str| CommandError(format!("Missing required '{flag}' flag"));
    if args.method.is_empty() {
        return Err(missing("-method"));
    }
    let sink = args
        .token_sink_file
        .as_deref()
        .ok_or_else(|| missing("-token-sink-file"))?;
    let mut meta = BTreeMap::new();
    for pair in &args.meta {
        let (key, value) = pair.split_once('=').ok_or_else(|| {
            CommandError(format!(
                "invalid value {pair:?} for flag -meta: Missing \"=\" value in argument: {pair}"
            ))
        })?;
        meta.insert(key, value);
    }
    let client = ui.client(&args.client)?;
    let token = match &args.bearer_token_file {
        None if args.kind == "oidc" => login_with_oidc(args, &meta, &client, ui).await?,
        None => return Err(missing("-bearer-token-file")),
        Some(file) => {
            let path = file.display();
            let bearer = std::fs::read_to_string(file)
                .map_err(|error| CommandError(format!("open {path}: {}", os_error(&error))))?;
            if bearer.trim().is_empty() {
                return Err(CommandError(format!("No bearer token found in {path}")));
            }
            let body = json!({ "AuthMethod": args.method, "BearerToken": bearer.trim(), "Meta": meta });
            post_login("acl/login", &body, &client).await?
        }
    };
    let secret = token["SecretID"].as_str().unwrap_or_default();
    write_token_file(sink, secret).map_err(|error| {
        CommandError(format!(
            "Error writing token to file sink {}: {}",
            sink.display(),
            os_error(&error)
        ))
    })
}

pub(crate) async fn logout(args: &LogoutArgs, ui: &mut Ui<'_>) -> CommandResult {
    let response = ui
        .client(&args.client)?
        .send(ApiRequest::post("acl/logout"))
        .await;
    response.map_err(|error| CommandError(format!("Error destroying token: {error}")))?;
    Ok(())
}

async fn post_login(path: &str, body: &Value, client: &Client) -> Result<Value, CommandError> {
    let response = client
        .send(ApiRequest::post(path).with_body(body.to_string()))
        .await;
    let response = response.and_then(|response| response.json());
    response.map_err(|error| CommandError(format!("Error logging in: {error}")))
}

/// Writes the token to `file` atomically, readable only by the owner. The temporary file has a random name,
/// because other users may be able to write to the directory.
fn write_token_file(file: &Path, secret: &str) -> std::io::Result<()> {
    let dir = file.parent().filter(|dir| !dir.as_os_str().is_empty());
    let mut temp_file = tempfile::NamedTempFile::new_in(dir.unwrap_or(Path::new(".")))?;
    temp_file.write_all(secret.as_bytes())?;
    lictor_fs::persist_user_file(temp_file.as_file(), temp_file.path(), file)?;
    temp_file.disable_cleanup(true);
    Ok(())
}

/// Runs the OIDC authorization code flow: prints the provider's login URL and waits for the browser's
/// redirect to a local listener.
async fn login_with_oidc(
    args: &LoginArgs,
    meta: &BTreeMap<&str, &str>,
    client: &Client,
    ui: &mut Ui<'_>,
) -> Result<Value, CommandError> {
    let address = &args.oidc_callback_listen_addr;
    let failed = |error: std::io::Error| {
        CommandError(format!(
            "Failed to listen on {address} for the OIDC callback: {}",
            os_error(&error)
        ))
    };
    let listener = TcpListener::bind(address).await.map_err(failed)?;
    let port = listener.local_addr().map_err(failed)?.port();
    let host = address
        .rsplit_once(':')
        .map_or(address.as_str(), |(host, _)| host);
    let nonce = uuid::Uuid::new_v4().to_string();
    let auth_url_request = json!({
        "AuthMethod": args.method,
        "RedirectURI": format!("http://{host}:{port}/oidc/callback"),
        "ClientNonce": nonce,
        "Meta": meta,
    });
    let auth_url = post_login("acl/oidc/auth-url", &auth_url_request, client).await?;
    let auth_url = auth_url["AuthURL"].as_str().unwrap_or_default();
    ui.flush_line(format_args!(
        "Open this URL in your browser to log in:\n\n    {auth_url}\n"
    ))?;

    let (mut browser, params) = loop {
        let (mut browser, _) = listener.accept().await.map_err(failed)?;
        // Ignore the error: it occurs if the browser has already reset the connection, and the read below then fails too.
        let _ = lictor_net::configure(&browser, lictor_net::Keepalive::ACCEPTED);
        let callback = timeout(CALLBACK_READ_TIMEOUT, read_callback(&mut browser)).await;
        match callback.ok().flatten() {
            Some(params) => break (browser, params),
            // Reject any other request and keep waiting for the OIDC callback: browsers also request favicons
            // and open speculative connections.
            None => send_response(&mut browser, "404 Not Found", "Not found.").await,
        }
    };
    let field = |name: &str| params.get(name).map_or("", String::as_str);
    let token = if field("error").is_empty() {
        let callback_request = json!({
            "AuthMethod": args.method, "State": field("state"), "Code": field("code"), "ClientNonce": nonce,
        });
        post_login("acl/oidc/callback", &callback_request, client).await
    } else {
        let (error, description) = (field("error"), field("error_description"));
        Err(CommandError(
            format!("Error logging in: {error} {description}")
                .trim_end()
                .to_owned(),
        ))
    };
    let message = match &token {
        Ok(_) => "Login successful. You can close this page.",
        Err(_) => "Login failed. See the terminal for details.",
    };
    send_response(&mut browser, "200 OK", message).await;
    token
}

/// Reads one HTTP request and returns its query parameters. Returns `None` unless it is a request for the
/// OIDC callback.
async fn read_callback(browser: &mut TcpStream) -> Option<BTreeMap<String, String>> {
    let mut lines = BufReader::new(browser.take(HEAD_MAX_BYTES)).lines();
    let first = lines.next_line().await.ok()??;
    while lines.next_line().await.ok()?.is_some_and(|line| !line.is_empty()) {}
    let target: Uri = first.strip_prefix("GET ")?.split(' ').next()?.parse().ok()?;
    if target.path() != "/oidc/callback" {
        return None;
    }
    let decoded = |text: &str| {
        percent_decode_str(&text.replace('+', " "))
            .decode_utf8_lossy()
            .into_owned()
    };
    let fields = target
        .query()?
        .split('&')
        .filter_map(|field| field.split_once('='));
    Some(
        fields
            .map(|(name, value)| (decoded(name), decoded(value)))
            .collect(),
    )
}

async fn send_response(browser: &mut TcpStream, status: &str, text: &str) {
    let length = text.len();
    let head = format!(
        "HTTP/1.1 {status}\r\nContent-Type: text/plain\r\nContent-Length: {length}\r\nConnection: close"
    );
    // Ignore write errors: the browser may have closed the connection.
    let _ = browser
        .write_all(format!("{head}\r\n\r\n{text}").as_bytes())
        .await;
}
