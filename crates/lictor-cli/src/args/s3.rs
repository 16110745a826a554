//! Flags for S3-compatible object storage. The flags and their configuration file keys match those of
//! Consul's `snapshot agent`.

use crate::commands::snapshot::s3::Secret;
use serde::Deserialize;

/// Connection settings for an S3-compatible service. Unset flags fall back to environment variables.
#[derive(Debug, Clone, Default, clap::Args, Deserialize)]
#[command(next_help_heading = "S3-compatible storage")]
#[serde(default)]
pub(crate) struct StoreArgs {
    /// AWS region of the bucket. Default: `AWS_REGION`.
    #[arg(long = "aws-s3-region", value_name = "REGION")]
    #[serde(rename = "s3_region")]
    pub(crate) region: Option<String>,
    /// URL of the S3-compatible service, such as `https://minio.example:9000`. Default: `AWS_S3_ENDPOINT`, or
    /// Amazon S3 if that is unset.
    #[arg(long = "aws-s3-endpoint", value_name = "ADDRESS")]
    #[serde(rename = "s3_endpoint")]
    pub(crate) endpoint: Option<String>,
    /// Use path-style bucket URLs instead of virtual-hosted ones. Always enabled if the endpoint is an IP
    /// address.
    #[arg(long = "aws-s3-force-path-style")]
    #[serde(rename = "s3_force_path_style")]
    pub(crate) path_style: Option<bool>,
    /// AWS access key ID. Default: `AWS_ACCESS_KEY_ID`, the shared credentials file, or the role of the container or
    /// instance.
    #[arg(long = "aws-access-key-id", value_name = "ID")]
    pub(crate) access_key_id: Option<String>,
    /// AWS secret access key. Default: `AWS_SECRET_ACCESS_KEY`, which is safer because other users can see
    /// command-line flags.
    #[arg(long = "aws-secret-access-key", value_name = "KEY")]
    pub(crate) secret_access_key: Option<Secret>,
    /// AWS session token for temporary credentials. Default: `AWS_SESSION_TOKEN`.
    #[arg(long = "aws-session-token", value_name = "TOKEN")]
    pub(crate) session_token: Option<Secret>,
}

/// The bucket, object names and encryption settings for uploaded snapshots.
#[derive(Debug, Clone, Default, clap::Args, Deserialize)]
#[command(next_help_heading = "S3-compatible storage")]
#[serde(default)]
pub(crate) struct BucketArgs {
    /// S3 bucket to store snapshots in, instead of a local directory.
    #[arg(long = "aws-s3-bucket", value_name = "NAME")]
    #[serde(rename = "s3_bucket")]
    pub(crate) bucket: Option<String>,
    /// Key prefix of the snapshot objects, without the trailing slash. Default: `lictor-snapshot`.
    #[arg(long = "aws-s3-key-prefix", value_name = "PREFIX")]
    #[serde(rename = "s3_key_prefix")]
    pub(crate) key_prefix: Option<String>,
    /// Save every snapshot under this object key, and rely on bucket versioning to keep older ones.
    #[arg(long = "aws-s3-static-snapshot-name", value_name = "KEY")]
    #[serde(rename = "s3_static_snapshot_name")]
    pub(crate) static_name: Option<String>,
    /// Enable server-side encryption with keys managed by the storage service.
    #[arg(long = "aws-s3-server-side-encryption")]
    #[serde(rename = "s3_server_side_encryption")]
    pub(crate) encryption: Option<bool>,
    /// Enable server-side encryption with an AWS KMS key.
    #[arg(long = "aws-s3-enable-kms")]
    #[serde(rename = "s3_enable_kms")]
    pub(crate) enable_kms: Option<bool>,
    /// ID of the AWS KMS key for -aws-s3-enable-kms. Default: the account's default key.
    #[arg(long = "aws-s3-kms-key", value_name = "ID")]
    #[serde(rename = "s3_kms_key")]
    pub(crate) kms_key: Option<String>,
}

impl StoreArgs {
    /// Fills unset fields from `other`.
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
    /// Fills unset fields from `other`.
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
