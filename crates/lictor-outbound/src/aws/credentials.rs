//! Finds the credentials and the region for AWS requests.
//!
//! Consul's sources come first, in Consul's order, so that an existing deployment keeps its identity and region. The
//! sources that only Lictor has come last: a web identity token, and the region in the environment.

use std::fmt;
use std::path::Path;

use reqwest::Method;
use serde_json::Value;

use super::AwsVariables;
use crate::error::{Context as _, LookupError, fail};
use crate::{CloudRequest, Environment, read_file, xml_text};

type Result<T> = std::result::Result<T, LookupError>;

const INSTANCE_METADATA_URL: &str = "http://169.254.169.254";
const CONTAINER_CREDENTIALS_URL: &str = "http://169.254.170.2";

/// An access key. `Debug` shows only its ID.
#[derive(Clone)]
pub struct Credentials {
    /// The ID of the access key.
    pub access_key_id: String,
    /// The secret of the access key.
    pub secret_access_key: String,
    /// The session token of temporary credentials.
    pub session_token: Option<String>,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Credentials")
            .field(&self.access_key_id)
            .finish_non_exhaustive()
    }
}

impl Credentials {
    /// Reads the three values under `names`. Returns `None` unless the ID and the secret are present.
    pub fn read<'a>(names: [&str; 3], value: impl Fn(&str) -> Option<&'a str>) -> Option<Self> {
        let [id, secret, token] =
            names.map(|name| value(name).filter(|text| !text.is_empty()).map(str::to_owned));
        Some(Self {
            access_key_id: id?,
            secret_access_key: secret?,
            session_token: token,
        })
    }

    /// Reads the response of a metadata service.
    fn from_json(json: &Value) -> Result<Self> {
        let found = Self::read(["AccessKeyId", "SecretAccessKey", "Token"], |name| {
            json[name].as_str()
        });
        found.map_or_else(|| fail("the response has no access key"), Ok)
    }
}

/// Returns the URL of the public endpoint of a service.
pub fn service_url(service: &str, region: &str) -> String {
    let suffix = if region.starts_with("cn-") { ".cn" } else { "" };
    format!("https://{service}.{region}.amazonaws.com{suffix}")
}

fn variables(environment: &Environment) -> AwsVariables {
    AwsVariables::read(|name| environment.get(name).map(str::to_owned))
}

/// Returns the region in which this process runs, or else the one in the environment.
///
/// # Errors
///
/// Returns the error of the metadata service if neither is known.
pub async fn find_region(environment: &Environment) -> Result<String> {
    let found = region_from_metadata(environment).await;
    found.or_else(|error| variables(environment).region.ok_or(error))
}

async fn region_from_metadata(environment: &Environment) -> Result<String> {
    let region = if let Some(url) = environment.get("ECS_CONTAINER_METADATA_URI_V4") {
        let task = CloudRequest::metadata(Method::GET, &format!("{url}/task"))?
            .json()
            .await?;
        task["TaskARN"]
            .as_str()
            .unwrap_or_default()
            .split(':')
            .nth(3)
            .map(str::to_owned)
    } else {
        let metadata = InstanceMetadata::open(environment).await?;
        let identity = metadata.get("dynamic/instance-identity/document")?.json().await?;
        identity["region"].as_str().map(str::to_owned)
    };
    region.map_or_else(|| fail("the response has no region"), Ok)
}

/// Returns the credentials of the first source that has some: the environment variables, the shared file, the container,
/// the instance profile or a web identity token. The last three are temporary. They are valid for at least five minutes.
///
/// # Errors
///
/// Fails if no source has credentials, or if the configured one fails.
pub async fn find_credentials(environment: &Environment, region: &str) -> Result<Credentials> {
    let variables = variables(environment);
    if let (Some(access_key_id), Some(secret_access_key)) =
        (variables.access_key_id, variables.secret_access_key)
    {
        return Ok(Credentials {
            access_key_id,
            secret_access_key,
            session_token: variables.session_token,
        });
    }
    if let Some(shared) = from_shared_file(environment).await {
        return Ok(shared);
    }
    let relative = environment.get("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI");
    let full = environment
        .get("AWS_CONTAINER_CREDENTIALS_FULL_URI")
        .map(str::to_owned);
    if let Some(url) = full.or(relative.map(|path| format!("{CONTAINER_CREDENTIALS_URL}{path}"))) {
        let found = from_container(environment, &url).await;
        return found.failed_to("fetch the AWS credentials of this container");
    }
    let found = from_instance_profile(environment).await;
    match (found, environment.get("AWS_WEB_IDENTITY_TOKEN_FILE")) {
        (Err(_), Some(file)) => {
            let found = from_web_identity(environment, Path::new(file), region).await;
            found.failed_to("exchange the web identity token for AWS credentials")
        }
        (found, _) => found.failed_to(
            "find AWS credentials in the settings, the environment, the shared file or the instance profile",
        ),
    }
}

async fn from_shared_file(environment: &Environment) -> Option<Credentials> {
    let path =
        environment.path_or_in_home(environment.get("AWS_SHARED_CREDENTIALS_FILE"), ".aws/credentials");
    let (file, profile) = (
        read_file(&path).await.ok()?,
        environment.get("AWS_PROFILE").unwrap_or("default"),
    );
    let (mut is_in_profile, mut pairs) = (false, Vec::new());
    for line in file.lines().map(str::trim) {
        if let Some((section, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            is_in_profile = section.trim() == profile;
        } else if is_in_profile {
            pairs.extend(line.split_once('='));
        }
    }
    Credentials::read(
        ["aws_access_key_id", "aws_secret_access_key", "aws_session_token"],
        |name| {
            let (_, value) = pairs
                .iter()
                .rfind(|(key, _)| key.trim().eq_ignore_ascii_case(name))?;
            // A comment may follow the value.
            Some(value.split_whitespace().next()?.trim_matches('"'))
        },
    )
}

async fn from_container(environment: &Environment, url: &str) -> Result<Credentials> {
    let token = match environment.get("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE") {
        Some(file) => Some(read_file(Path::new(file)).await?.trim().to_owned()),
        None => environment
            .get("AWS_CONTAINER_AUTHORIZATION_TOKEN")
            .map(str::to_owned),
    };
    let mut request = CloudRequest::metadata(Method::GET, url)?;
    request.secrets.extend(token.clone());
    request
        .headers
        .extend(token.map(|token| ("authorization", token)));
    Credentials::from_json(&request.json().await?)
}

async fn from_instance_profile(environment: &Environment) -> Result<Credentials> {
    const ROLES: &str = "meta-data/iam/security-credentials/";
    let metadata = InstanceMetadata::open(environment).await?;
    let roles = metadata.get(ROLES)?.send().await?;
    let role = roles.lines().next().unwrap_or_default();
    Credentials::from_json(&metadata.get(&format!("{ROLES}{role}"))?.json().await?)
}

async fn from_web_identity(
    environment: &Environment,
    token_file: &Path,
    region: &str,
) -> Result<Credentials> {
    let token = read_file(token_file).await?.trim().to_owned();
    let url = environment.get("AWS_ENDPOINT_URL_STS");
    let mut request = CloudRequest::form(
        &url.map_or_else(|| service_url("sts", region), str::to_owned),
        &[
            ("Action", "AssumeRoleWithWebIdentity"),
            ("Version", "2011-06-15"),
            ("RoleArn", environment.get("AWS_ROLE_ARN").unwrap_or_default()),
            (
                "RoleSessionName",
                environment.get("AWS_ROLE_SESSION_NAME").unwrap_or("lictor"),
            ),
            ("WebIdentityToken", &token),
        ],
    )?;
    request.secrets.push(token);
    let response = request.send().await?;
    let document = roxmltree::Document::parse(&response).failed_to("parse the response")?;
    let found = Credentials::read(["AccessKeyId", "SecretAccessKey", "SessionToken"], |name| {
        xml_text(&document, name)
    });
    found.map_or_else(|| fail("the response has no access key"), Ok)
}

/// A session with the EC2 instance metadata service.
struct InstanceMetadata<'a> {
    url: &'a str,
    token: Option<String>,
}

impl<'a> InstanceMetadata<'a> {
    async fn open(environment: &'a Environment) -> Result<Self> {
        let is_disabled = environment.get("AWS_EC2_METADATA_DISABLED");
        if is_disabled.is_some_and(|value| value.eq_ignore_ascii_case("true")) {
            return fail("AWS_EC2_METADATA_DISABLED is set");
        }
        let url = environment.get("AWS_EC2_METADATA_SERVICE_ENDPOINT");
        let url = url.unwrap_or(INSTANCE_METADATA_URL).trim_end_matches('/');
        let mut request = CloudRequest::metadata(Method::PUT, &format!("{url}/latest/api/token"))?;
        request
            .headers
            .push(("x-aws-ec2-metadata-token-ttl-seconds", "60".to_owned()));
        // Without a token, try version 1. With the default hop limit, the token does not reach a container.
        let token = request.send().await.ok();
        Ok(Self { url, token })
    }

    fn get(&self, path: &str) -> Result<CloudRequest> {
        let mut request = CloudRequest::metadata(Method::GET, &format!("{}/latest/{path}", self.url))?;
        let token = self.token.clone();
        request
            .headers
            .extend(token.map(|token| ("x-aws-ec2-metadata-token", token)));
        Ok(request)
    }
}
