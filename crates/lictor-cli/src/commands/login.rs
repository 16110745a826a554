//! Implements `login`, which exchanges an external credential for an ACL token through an auth method, and
//! `logout`, which destroys that token.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use http::Uri;
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use super::{Failure, Outcome, Ui};
use crate::args::login::{LoginArgs, LogoutArgs};
use crate::client::{Call, Client, os_error};

/// Maximum size of the request line and headers of an OIDC callback, in bytes.
const HEAD_MAX_BYTES: u64 = 64 * 1024;
/// Timeout for reading a callback request. Browsers open speculative connections that never send a request.
const BROWSER_PATIENCE: Duration = Duration::from_secs(2);

pub(crate) async fn login(args: &LoginArgs, ui: &mut Ui<'_>) -> Outcome {
    let missing = |flag: &str| Failure(format!("Missing required '{flag}' flag"));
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
            Failure(format!(
                "invalid value {pair:?} for flag -meta: Missing \"=\" value in argument: {pair}"
            ))
        })?;
        meta.insert(key, value);
    }
    let mut client = ui.client(&args.client)?;
    let token = match &args.bearer_token_file {
        None if args.kind == "oidc" => by_browser(args, &meta, &mut client, ui).await?,
        None => return Err(missing("-bearer-token-file")),
        Some(file) => {
            let shown = file.display();
            let bearer = std::fs::read_to_string(file)
                .map_err(|error| Failure(format!("open {shown}: {}", os_error(&error))))?;
            if bearer.trim().is_empty() {
                return Err(Failure(format!("No bearer token found in {shown}")));
            }
            let body = json!({ "AuthMethod": args.method, "BearerToken": bearer.trim(), "Meta": meta });
            ask("acl/login", &body, &mut client).await?
        }
    };
    let secret = token["SecretID"].as_str().unwrap_or_default();
    save(sink, secret).map_err(|error| {
        Failure(format!(
            "Error writing token to file sink {}: {}",
            sink.display(),
            os_error(&error)
        ))
    })
}

pub(crate) async fn logout(args: &LogoutArgs, ui: &mut Ui<'_>) -> Outcome {
    let answer = ui.client(&args.client)?.send(Call::post("acl/logout")).await;
    answer.map_err(|error| Failure(format!("Error destroying token: {error}")))?;
    Ok(())
}

async fn ask(path: &str, body: &Value, client: &mut Client) -> Result<Value, Failure> {
    let answer = client.send(Call::post(path).with_body(body.to_string())).await;
    let answer = answer.and_then(|answer| answer.json());
    answer.map_err(|error| Failure(format!("Error logging in: {error}")))
}

/// Writes the token to `file` atomically, readable only by the owner.
fn save(file: &Path, secret: &str) -> std::io::Result<()> {
    let folder = file.parent().filter(|folder| !folder.as_os_str().is_empty());
    let mut new = tempfile::NamedTempFile::new_in(folder.unwrap_or(Path::new(".")))?;
    new.write_all(secret.as_bytes())?;
    new.persist(file)?;
    Ok(())
}

/// Runs the OIDC authorization code flow: prints the provider's login URL and waits for the browser's
/// redirect to a local listener.
async fn by_browser(
    args: &LoginArgs,
    meta: &BTreeMap<&str, &str>,
    client: &mut Client,
    ui: &mut Ui<'_>,
) -> Result<Value, Failure> {
    let address = &args.oidc_callback_listen_addr;
    let failed = |error: std::io::Error| {
        Failure(format!(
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
    let begin = json!({
        "AuthMethod": args.method,
        "RedirectURI": format!("http://{host}:{port}/oidc/callback"),
        "ClientNonce": nonce,
        "Meta": meta,
    });
    let page = ask("acl/oidc/auth-url", &begin, client).await?;
    let page = page["AuthURL"].as_str().unwrap_or_default();
    ui.tell(format_args!(
        "Open this URL in your browser to log in:\n\n    {page}\n"
    ))?;

    let (mut browser, back) = loop {
        let (mut browser, _) = listener.accept().await.map_err(failed)?;
        let read = timeout(BROWSER_PATIENCE, read(&mut browser)).await;
        match read.ok().flatten() {
            Some(back) => break (browser, back),
            // Browsers also request favicons and open speculative connections.
            None => answer(&mut browser, "404 Not Found", "Not found.").await,
        }
    };
    let field = |name: &str| back.get(name).map_or("", String::as_str);
    let token = if field("error").is_empty() {
        let end = json!({
            "AuthMethod": args.method, "State": field("state"), "Code": field("code"), "ClientNonce": nonce,
        });
        ask("acl/oidc/callback", &end, client).await
    } else {
        let (error, more) = (field("error"), field("error_description"));
        Err(Failure(
            format!("Error logging in: {error} {more}").trim_end().to_owned(),
        ))
    };
    let said = match &token {
        Ok(_) => "Login successful. You can close this page.",
        Err(_) => "Login failed. See the terminal for details.",
    };
    answer(&mut browser, "200 OK", said).await;
    token
}

/// Reads one HTTP request and returns its query parameters. Returns `None` unless it is a request for the
/// OIDC callback.
async fn read(browser: &mut TcpStream) -> Option<BTreeMap<String, String>> {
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

async fn answer(browser: &mut TcpStream, status: &str, text: &str) {
    let length = text.len();
    let head = format!(
        "HTTP/1.1 {status}\r\nContent-Type: text/plain\r\nContent-Length: {length}\r\nConnection: close"
    );
    // Ignore write errors: the browser may have closed the connection.
    let _ = browser
        .write_all(format!("{head}\r\n\r\n{text}").as_bytes())
        .await;
}
