//! The variables and files in which a cloud platform passes credentials.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::error::{Context as _, LookupError};

/// The sources of credentials that the platform gives to the process. The type has no `Debug`, because they are secret.
pub struct Environment {
    /// The environment variables.
    pub variables: BTreeMap<String, String>,
    /// The directory in which Kubernetes mounts a pod's token and CA certificate.
    pub service_account_dir: PathBuf,
}

impl Environment {
    /// Returns the environment of this process.
    pub fn of_process() -> Self {
        let variables = std::env::vars_os();
        let variables =
            variables.filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        let mut variables: BTreeMap<_, _> = variables.collect();
        // A service manager may not set `HOME`, in which case the user database has the directory.
        if let Some(home) = std::env::home_dir() {
            variables.insert("HOME".to_owned(), home.to_string_lossy().into_owned());
        }
        Self {
            variables,
            service_account_dir: "/var/run/secrets/kubernetes.io/serviceaccount".into(),
        }
    }

    /// Returns a variable, unless it is empty.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.variables
            .get(name)
            .map(String::as_str)
            .filter(|value| !value.is_empty())
    }

    /// Returns `configured`, or else the path `default` in the home directory.
    pub fn path_or_in_home(&self, configured: Option<&str>, default: &str) -> PathBuf {
        let in_home = || Path::new(self.get("HOME").unwrap_or("/")).join(default);
        configured.map_or_else(in_home, PathBuf::from)
    }
}

/// Reads a file with credentials or settings.
pub async fn read_file(path: &Path) -> Result<String, LookupError> {
    let text = tokio::fs::read_to_string(path).await;
    text.failed_to(format!("read {}", path.display()))
}
