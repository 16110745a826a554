//! Flags for a bucket of an S3-compatible store. They and their names in a file are those of Consul's `snapshot agent`.

use serde::Deserialize;

use crate::client::s3::Secret;

/// How to reach a store. What is not given comes from the environment.
#[derive(Debug, Clone, Default, clap::Args, Deserialize)]
#[command(next_help_heading = "S3-compatible storage")]
#[serde(default)]
pub(crate) struct StoreArgs {
    /// Region of the bucket; `AWS_REGION` if not given.
    #[arg(long = "aws-s3-region", value_name = "REGION")]
    #[serde(rename = "s3_region")]
    pub(crate) region: Option<String>,
    /// Address of the store, as in `https://minio.example:9000`; `AWS_S3_ENDPOINT` if not given, and Amazon's without that.
    #[arg(long = "aws-s3-endpoint", value_name = "ADDRESS")]
    #[serde(rename = "s3_endpoint")]
    pub(crate) endpoint: Option<String>,
    /// Name the bucket in the path and not in the host's name. Done by itself where the address is a number.
    #[arg(long = "aws-s3-force-path-style")]
    #[serde(rename = "s3_force_path_style")]
    pub(crate) path_style: Option<bool>,
    /// `AWS_ACCESS_KEY_ID` if not given.
    #[arg(long = "aws-access-key-id", value_name = "ID")]
    pub(crate) access_key_id: Option<String>,
    /// `AWS_SECRET_ACCESS_KEY` if not given, which other users of this machine cannot see.
    #[arg(long = "aws-secret-access-key", value_name = "KEY")]
    pub(crate) secret_access_key: Option<Secret>,
    /// Of temporary credentials; `AWS_SESSION_TOKEN` if not given.
    #[arg(long = "aws-session-token", value_name = "TOKEN")]
    pub(crate) session_token: Option<Secret>,
}

/// What is put into a store, and under what names.
#[derive(Debug, Clone, Default, clap::Args, Deserialize)]
#[command(next_help_heading = "S3-compatible storage")]
#[serde(default)]
pub(crate) struct BucketArgs {
    /// The bucket that archives go to, in the place of a folder.
    #[arg(long = "aws-s3-bucket", value_name = "NAME")]
    #[serde(rename = "s3_bucket")]
    pub(crate) bucket: Option<String>,
    /// What their keys begin with, before a slash; `lictor-snapshot` if not given.
    #[arg(long = "aws-s3-key-prefix", value_name = "PREFIX")]
    #[serde(rename = "s3_key_prefix")]
    pub(crate) key_prefix: Option<String>,
    /// Save under this key each time, and leave older versions to the store.
    #[arg(long = "aws-s3-static-snapshot-name", value_name = "KEY")]
    #[serde(rename = "s3_static_snapshot_name")]
    pub(crate) static_name: Option<String>,
    /// Have the store encrypt with keys of its own.
    #[arg(long = "aws-s3-server-side-encryption")]
    #[serde(rename = "s3_server_side_encryption")]
    pub(crate) encryption: Option<bool>,
    /// Have the store encrypt with a key of Amazon's KMS.
    #[arg(long = "aws-s3-enable-kms")]
    #[serde(rename = "s3_enable_kms")]
    pub(crate) enable_kms: Option<bool>,
    /// That key; the account's own if not given.
    #[arg(long = "aws-s3-kms-key", value_name = "ID")]
    #[serde(rename = "s3_kms_key")]
    pub(crate) kms_key: Option<String>,
}

impl StoreArgs {
    /// What is not given is taken from `other`.
    pub(crate) fn or(self, other: Self) -> Self {
        Self {
            region: self.region.or(other.region),
            endpoint: self.endpoint.or(other.endpoint),
            path_style: self.path_style.or(other.path_style),
            access_key_id: self.access_key_id.or(other.access_key_id),
            secret_access_key: self.secret_access_key.or(other.secret_access_key),
            session_token: self.session_token.or(other.session_token),
        }
    }
}

impl BucketArgs {
    /// What is not given is taken from `other`.
    pub(crate) fn or(self, other: Self) -> Self {
        Self {
            bucket: self.bucket.or(other.bucket),
            key_prefix: self.key_prefix.or(other.key_prefix),
            static_name: self.static_name.or(other.static_name),
            encryption: self.encryption.or(other.encryption),
            enable_kms: self.enable_kms.or(other.enable_kms),
            kms_key: self.kms_key.or(other.kms_key),
        }
    }
}
