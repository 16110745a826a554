//! Authentication to AWS, for cloud auto-join and S3: one chain of credentials, and one signer.

mod credentials;
mod signature;
mod variables;

pub use credentials::{Credentials, find_credentials, find_region, service_url};
pub use signature::{PAYLOAD_HASH_HEADER, sign};
pub use variables::AwsVariables;
