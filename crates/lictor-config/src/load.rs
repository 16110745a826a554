//! Loads and merges the configuration sources in order: files and directories, flags, then `-hcl` fragments.

use std::path::{Path, PathBuf};

use serde_json::{Map, Value};

use crate::error::{ConfigError, SourceLocation};
use crate::runtime_config::RuntimeConfig;
use crate::schema_validation::{self, Diagnostics};
use crate::{auto_reload, clamped_limits, hcl, resolve_settings};

/// Maximum size of a configuration file. A larger file is almost certainly the wrong file.
const FILE_MAX_BYTES: u64 = 32 * 1024 * 1024;

/// The syntax of a configuration file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
pub enum ConfigFormat {
    /// JSON syntax.
    Json,
    /// HCL version 1 syntax, as used by Consul.
    Hcl,
}

/// Functions that validate service and check definitions. The `lictor` binary supplies them, because this
/// crate treats definitions as opaque JSON.
#[derive(Debug, Clone, Copy)]
pub struct DefinitionValidators {
    /// Validates a service definition.
    pub service: fn(&Value) -> Result<(), InvalidDefinition>,
    /// Validates a check definition.
    pub check: fn(&Value) -> Result<(), InvalidDefinition>,
}

/// The reason a validator rejected a definition, as one line for the operator.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct InvalidDefinition(pub String);

/// All sources of a configuration. They are kept for the life of the process so that a reload can read them
/// again.
#[derive(Debug, Clone, Default)]
pub struct ConfigSources {
    /// Configuration files and directories in command-line order. The `.json` and `.hcl` files of a directory
    /// are read in alphabetical order; subdirectories are ignored.
    pub paths: Vec<PathBuf>,
    /// The path and text of a file that exists only in memory. It hides a real file with that path. The container
    /// image supplies `CONSUL_LOCAL_CONFIG` in this way, so that its configuration directory can be read-only.
    pub virtual_file: Option<(PathBuf, String)>,
    /// The format of all files, overriding their extensions.
    pub format: Option<ConfigFormat>,
    /// Values of command-line flags, keyed by configuration key.
    pub flags: Map<String, Value>,
    /// Values of environment variables and automatically chosen ports, keyed by configuration key. All other sources
    /// override them.
    pub environment: Map<String, Value>,
    /// Fragments from `-hcl`, which override flags and files.
    pub fragments: Vec<String>,
    /// Whether the agent runs in development mode (`-dev`), which changes some defaults and uses a temporary
    /// data directory.
    pub dev: bool,
    /// Validators for service and check definitions. If `None`, definitions are only checked against the
    /// schema.
    pub validators: Option<DefinitionValidators>,
}

impl ConfigSources {
    /// Reads and merges all sources, applies defaults and validates the result.
    pub fn load(&self) -> Result<RuntimeConfig, ConfigError> {
        self.load_with(|_| {})
    }

    /// Like [`Self::load`], for a reload that no operator requested. The CA paths and the `verify_*` keys keep their
    /// values in `running`. Also returns the names of the keys whose change was withheld.
    pub fn load_keeping_trust(
        &self,
        running: &RuntimeConfig,
    ) -> Result<(RuntimeConfig, Vec<String>), ConfigError> {
        let mut withheld = Vec::new();
        let config = self.load_with(|merged| withheld = auto_reload::keep_trust_settings(merged, running))?;
        Ok((config, withheld))
    }

    fn load_with(&self, adjust: impl FnOnce(&mut Map<String, Value>)) -> Result<RuntimeConfig, ConfigError> {
        let mut diagnostics = Diagnostics::default();
        let mut merged = self.merge_files(&mut diagnostics)?;
        let flags = hcl::from_json(Value::Object(self.flags.clone()));
        schema_validation::merge(
            &mut merged,
            schema_validation::check("command line", flags, None, &mut diagnostics)?,
        );
        for fragment in &self.fragments {
            self.add(&mut merged, "-hcl", fragment, ConfigFormat::Hcl, &mut diagnostics)?;
        }
        let environment = hcl::from_json(Value::Object(self.environment.clone()));
        for (name, value) in
            schema_validation::check("environment", environment, None, &mut Diagnostics::default())?
        {
            insert_default(&mut merged, name, value);
        }
        adjust(&mut merged);
        clamped_limits::clamp(&mut merged, &mut diagnostics.warnings);
        let (unsupported, mut warnings) = (diagnostics.unsupported.clone(), diagnostics.warnings.clone());
        let config = crate::address_templates::expand_all(&mut merged, &mut warnings)
            .and_then(|()| resolve_settings::resolve(merged, unsupported, warnings, self.dev))
            .map_err(|error| diagnostics.with_location(error))?;
        let is_on_ipv6 = config.bind_addr.is_ipv6() || config.join_bind_addr.is_ipv6();
        match diagnostics.ipv4_only.filter(|_| is_on_ipv6) {
            Some(key) => Err(ConfigError::Invalid(format!(
                "{key}: {}",
                crate::schema::ALLOWED_CIDRS_UNSUPPORTED
            ))),
            None => Ok(config),
        }
    }

    /// Returns the service definitions in the configuration files, in the JSON format of the HTTP API. The
    /// files do not have to form a complete agent configuration.
    pub fn services(&self) -> Result<Vec<Value>, ConfigError> {
        let mut merged = self.merge_files(&mut Diagnostics::default())?;
        match merged.remove("services") {
            Some(Value::Array(services)) => Ok(services),
            _ => Ok(Vec::new()),
        }
    }

    /// Reads and merges the configuration files.
    fn merge_files(&self, diagnostics: &mut Diagnostics) -> Result<Map<String, Value>, ConfigError> {
        let mut merged = Map::new();
        for path in self.files()? {
            let text = match &self.virtual_file {
                Some((virtual_path, text)) if *virtual_path == path => text.clone(),
                _ => read(&path)?,
            };
            let name = path.display().to_string();
            let Some(format) = self.format.or_else(|| format_of(&path)) else {
                diagnostics.warnings.push(format!(
                    "skipping configuration file {name}: the extension must be .json or .hcl, or \
                     -config-format must be set"
                ));
                continue;
            };
            self.add(&mut merged, &name, &text, format, diagnostics)?;
        }
        Ok(merged)
    }

    fn add(
        &self,
        merged: &mut Map<String, Value>,
        origin: &str,
        text: &str,
        format: ConfigFormat,
        diagnostics: &mut Diagnostics,
    ) -> Result<(), ConfigError> {
        // Accept empty files: a file may be created empty and filled in before a reload.
        if text.trim().is_empty() {
            return Ok(());
        }
        let value = hcl::parse(text, format).map_err(|(at, message)| ConfigError::InvalidAt {
            location: SourceLocation {
                origin: origin.into(),
                position: Some(at),
            },
            message,
        })?;
        schema_validation::merge(
            merged,
            schema_validation::check(origin, value, self.validators, diagnostics)?,
        );
        Ok(())
    }

    /// Returns all configuration files in load order, with directories expanded.
    pub fn files(&self) -> Result<Vec<PathBuf>, ConfigError> {
        let mut files = Vec::new();
        for path in &self.paths {
            if path.is_dir() {
                files.extend(self.files_in_dir(path)?);
            } else {
                files.push(path.clone());
            }
        }
        Ok(files)
    }

    fn files_in_dir(&self, dir: &Path) -> Result<Vec<PathBuf>, ConfigError> {
        let unreadable = |cause| ConfigError::Read {
            path: dir.to_owned(),
            cause,
        };
        let mut files = Vec::new();
        for entry in std::fs::read_dir(dir).map_err(unreadable)? {
            let path = entry.map_err(unreadable)?.path();
            let is_config_file = self.format.is_some() || format_of(&path).is_some();
            if is_config_file && path.is_file() {
                files.push(path);
            }
        }
        let virtual_path = self.virtual_file.iter().map(|(path, _)| path);
        files.extend(virtual_path.filter(|path| path.parent() == Some(dir)).cloned());
        files.sort();
        files.dedup();
        Ok(files)
    }
}

fn read(path: &Path) -> Result<String, ConfigError> {
    let unreadable = |cause| ConfigError::Read {
        path: path.to_owned(),
        cause,
    };
    let bytes = std::fs::metadata(path).map_err(unreadable)?.len();
    if bytes > FILE_MAX_BYTES {
        return Err(ConfigError::TooLarge {
            path: path.to_owned(),
            bytes,
            limit: FILE_MAX_BYTES,
        });
    }
    std::fs::read_to_string(path).map_err(unreadable)
}

/// Sets a key unless it is set already. The keys within an object are treated one by one.
fn insert_default(merged: &mut Map<String, Value>, name: String, default: Value) {
    match (merged.get_mut(&name), default) {
        (None, default) => drop(merged.insert(name, default)),
        (Some(Value::Object(object)), Value::Object(defaults)) => {
            for (name, default) in defaults {
                insert_default(object, name, default);
            }
        }
        (Some(_), _) => {}
    }
}

fn format_of(path: &Path) -> Option<ConfigFormat> {
    match path.extension()?.to_str()? {
        "json" => Some(ConfigFormat::Json),
        "hcl" => Some(ConfigFormat::Hcl),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(dir: &tempfile::TempDir, name: &str, text: &str) -> PathBuf {
        let path = dir.path().join(name);
        std::fs::write(&path, text).expect("failed to write a test file");
        path
    }

    fn base() -> ConfigSources {
        let flags =
            serde_json::json!({"server": true, "bootstrap": true, "data_dir": "d", "bind_addr": "127.0.0.1"});
        ConfigSources {
            flags: flags.as_object().expect("value should be a JSON object").clone(),
            ..ConfigSources::default()
        }
    }

    fn load(sources: &ConfigSources) -> Result<RuntimeConfig, String> {
        sources.load().map_err(|error| error.to_string())
    }

    #[test]
    fn later_files_override_and_empty_files_are_ignored() {
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let paths = vec![
            write(&dir, "a.json", r#"{"node_name": "a", "datacenter": "east"}"#),
            write(&dir, "b.hcl", "node_name = \"b\"\n"),
            write(&dir, "c.json", ""),
        ];

        let config = load(&ConfigSources { paths, ..base() }).expect("configuration should be valid");

        assert_eq!(
            (config.node_name.as_str(), config.datacenter.as_str()),
            ("b", "east")
        );
    }

    #[test]
    fn directory_is_read_alphabetically_and_other_files_are_skipped() {
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        write(&dir, "20.json", r#"{"node_name": "second"}"#);
        write(&dir, "10.hcl", "node_name = \"first\"\n");
        write(&dir, "notes.txt", "not a configuration");

        let config = load(&ConfigSources {
            paths: vec![dir.path().to_owned()],
            ..base()
        });

        assert_eq!(config.expect("configuration should be valid").node_name, "second");
    }

    #[test]
    fn flags_override_files_and_fragments_override_flags() {
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let mut sources = base();
        sources.paths = vec![write(&dir, "a.hcl", "ports {\n http = 1000\n https = 1001\n}\n")];
        sources.flags.insert(
            "ports".to_owned(),
            serde_json::json!({"http": 2000, "https": 2001}),
        );
        sources.fragments = vec!["ports { http = 3000 }".to_owned()];

        let config = load(&sources).expect("configuration should be valid");

        assert_eq!((config.ports.http, config.ports.https), (Some(3000), Some(2001)));
    }

    #[test]
    fn environment_applies_only_to_unset_keys() {
        let mut sources = base();
        let environment = serde_json::json!({"cors": "http://from.environment"});
        sources.environment = environment
            .as_object()
            .expect("value should be a JSON object")
            .clone();
        assert_eq!(
            load(&sources).expect("configuration should be valid").cors,
            ["http://from.environment"]
        );

        sources.flags.insert("cors".to_owned(), serde_json::json!(["*"]));
        assert_eq!(load(&sources).expect("configuration should be valid").cors, ["*"]);
    }

    #[test]
    fn errors_include_file_and_position() {
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        for (name, text, expected) in [
            ("a.json", "{", "a.json: line 1, column 2: expected"),
            ("b.hcl", "x = ", "b.hcl: line 1, column 5: expected a value"),
            (
                "c.json",
                r#"{"nope": 1}"#,
                "c.json: line 1, column 2: unknown configuration key \"nope\"",
            ),
            // The following errors are detected only after all files and flags are merged, but must still
            // name the file and position.
            (
                "d.hcl",
                "\nlog_level = \"loud\"",
                "d.hcl: line 2, column 13: log_level: \"loud\" is not",
            ),
            (
                "e.hcl",
                "ports { http = 70000 }",
                "e.hcl: line 1, column 16: ports.http: 70000 is not a valid port",
            ),
            (
                "f.hcl",
                "tls { defaults { tls_min_version = \"x\" } }",
                "f.hcl: line 1, column 36: tls_min_version: invalid value \"x\"",
            ),
        ] {
            let path = write(&dir, name, text);
            let error = load(&ConfigSources {
                paths: vec![path],
                ..base()
            })
            .expect_err(name);
            assert!(error.contains(expected), "{error}");
            assert!(!error.contains('\n'), "{error}");
        }
    }

    #[test]
    fn file_with_unknown_extension_is_skipped_with_warning() {
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let paths = vec![write(&dir, "d.conf", "x = 1")];

        let config = load(&ConfigSources { paths, ..base() }).expect("configuration should be valid");

        assert!(
            config.warnings[0].contains("d.conf: the extension must be"),
            "{:?}",
            config.warnings
        );
    }

    #[test]
    fn invalid_definition_error_includes_name_and_position() {
        fn reject(_: &Value) -> Result<(), InvalidDefinition> {
            Err(InvalidDefinition("invalid definition".to_owned()))
        }
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let validators = Some(DefinitionValidators {
            service: |_| Ok(()),
            check: reject,
        });
        for (text, expected) in [
            ("service { name = \"a\" }", None),
            (
                "check { Name = \"c\" }",
                Some("a.hcl: line 1, column 7: check \"c\": invalid definition"),
            ),
            (
                "checks = [{ notes = \"x\" }]",
                Some("a.hcl: line 1, column 11: check: invalid definition"),
            ),
        ] {
            let paths = vec![write(&dir, "a.hcl", text)];

            let loaded = load(&ConfigSources {
                paths,
                validators,
                ..base()
            });

            match (loaded, expected) {
                (Ok(_), None) => {}
                (Err(error), Some(expected)) => assert!(error.ends_with(expected), "{error}"),
                (loaded, _) => panic!("{text}: {loaded:?}"),
            }
        }
    }

    #[test]
    fn missing_file_error_names_the_path() {
        let error = load(&ConfigSources {
            paths: vec!["/nowhere/a.json".into()],
            ..base()
        });

        assert!(
            error
                .expect_err("a missing file should be an error")
                .starts_with("failed to read /nowhere/a.json: ")
        );
    }

    /// The agent prints an error followed by its chain of causes. The I/O error is already part of the
    /// message, so it must not be in that chain too.
    #[test]
    fn io_error_cause_is_printed_once() {
        let error = anyhow::Error::from(
            read(Path::new("/nowhere/a.json")).expect_err("a missing file should be an error"),
        );

        assert_eq!(format!("{error:#}"), format!("{error}"));
    }

    #[test]
    fn explicit_format_overrides_file_extension() {
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let path = write(&dir, "agent.conf", "node_name = \"n\"\n");

        let config = load(&ConfigSources {
            paths: vec![path],
            format: Some(ConfigFormat::Hcl),
            ..base()
        });

        assert_eq!(config.expect("configuration should be valid").node_name, "n");
    }

    #[test]
    fn consul_test_server_config_is_accepted() {
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let text = r#"{"node_name":"node-f0625afb","node_id":"f0625afb-c093-b779-c649-0fb617e77180",
            "performance":{"raft_multiplier":1},"bootstrap":true,"server":true,"data_dir":"/tmp/x/data",
            "segments":null,"disable_update_check":true,"log_level":"debug","bind_addr":"127.0.0.1","addresses":{},
            "ports":{"dns":11501,"http":11502,"https":11503,"serf_lan":11504,"serf_wan":11505,"server":11506,
            "grpc":11507,"grpc_tls":11508},"acl":{"tokens":{}},
            "connect":{"ca_config":{"cluster_id":"11111111-2222-3333-4444-555555555555"},"enabled":true},
            "skip_leave_on_interrupt":true,"peering":{"enabled":true},"version":"1.22.0"}"#;
        let paths = vec![write(&dir, "config.json", text)];

        let config = load(&ConfigSources {
            paths,
            ..ConfigSources::default()
        })
        .expect("configuration should be valid");

        assert_eq!(
            config.node_id.as_deref(),
            Some("f0625afb-c093-b779-c649-0fb617e77180")
        );
        assert_eq!((config.ports.http, config.ports.server), (Some(11502), 11506));
        assert_eq!(
            config.unsupported_keys,
            ["ports.grpc", "ports.grpc_tls", "connect", "peering"]
        );
    }
}
