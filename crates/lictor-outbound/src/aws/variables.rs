//! The environment variables that configure every client of an AWS service.

/// The credentials and the region in the environment. The type has no `Debug`, because it holds secrets.
pub struct AwsVariables {
    /// The ID of the access key.
    pub access_key_id: Option<String>,
    /// The secret of the access key.
    pub secret_access_key: Option<String>,
    /// The session token of temporary credentials.
    pub session_token: Option<String>,
    /// The region, such as `eu-west-1`.
    pub region: Option<String>,
}

impl AwsVariables {
    /// Reads the variables through `env`, under the names that the AWS SDKs accept. A blank value counts as unset.
    pub fn read(env: impl Fn(&str) -> Option<String>) -> Self {
        let first = |names: &[&str]| {
            let mut values = names.iter().filter_map(|name| env(name));
            values.find(|value| !value.trim().is_empty())
        };
        Self {
            access_key_id: first(&["AWS_ACCESS_KEY_ID", "AWS_ACCESS_KEY"]),
            secret_access_key: first(&["AWS_SECRET_ACCESS_KEY", "AWS_SECRET_KEY"]),
            session_token: first(&["AWS_SESSION_TOKEN"]),
            region: first(&["AWS_REGION", "AWS_DEFAULT_REGION"]),
        }
    }
}
