//! Flags of the `raft-kv-demo` command, and their translation into an agent configuration. The command
//! emulates Raft-KV-Demo, a separate Raft key-value server with its own flags and HTTP API.

use std::fmt::Write as _;
use std::path::PathBuf;

use lictor_config::{ConfigError, ConfigSources, RaftKvDemoConfig, parse_host_port, resolve_host_port};
use lictor_proto::HostPort;
use serde_json::{Map, json};

use super::units::parse_duration;

/// Maximum length of a node name in bytes: the first value applies without `-data-dir`, the second with it.
const NAME_MAX_BYTES: (usize, usize) = (60, 512);

/// Arguments of `lictor raft-kv-demo`.
#[derive(Debug, Clone, clap::Args)]
pub struct RaftKvDemoArgs {
    /// Name of this node.
    #[arg(long, value_name = "NAME", default_value = "node1")]
    id: String,
    /// Raft address on which this node accepts connections from other nodes.
    #[arg(long, value_name = "HOST:PORT", default_value = "localhost:8080")]
    raddr: String,
    /// HTTP address on which this node serves clients.
    #[arg(long, value_name = "HOST:PORT", default_value = "localhost:8079")]
    haddr: String,
    /// Bootstrap a single-node cluster, unless the node already has data.
    #[arg(long)]
    bootstrap: Option<bool>,
    /// HTTP address of a member of the cluster to join.
    #[arg(long, value_name = "HOST:PORT")]
    join: Option<String>,
    /// Maximum time to keep retrying -join.
    #[arg(long, value_name = "DURATION", default_value = "60s")]
    join_timeout: String,
    /// Data directory. Default: raft-kv-demo-NAME in the current directory.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Comma-separated origins that may make cross-origin (CORS) requests, or * for all.
    #[arg(long, value_name = "ORIGINS")]
    cors: Vec<String>,
    /// Log level: trace, debug, info, warn, err or off.
    #[arg(long, value_name = "LEVEL", default_value = "info")]
    log_level: String,
}

impl RaftKvDemoArgs {
    /// Converts the flags into agent configuration sources, plus the settings of the Raft-KV-Demo
    /// compatibility API.
    pub fn into_sources(self) -> Result<(ConfigSources, RaftKvDemoConfig), ConfigError> {
        let raddr = parse_host_port("-raddr", &self.raddr)?;
        if raddr.is_wildcard() {
            return Err(ConfigError::Invalid(format!(
                "-raddr: {raddr} is a wildcard address; specify a host that other nodes can reach"
            )));
        }
        let haddr = parse_host_port("-haddr", &self.haddr)?;
        let (bind, serve) = (
            resolve_host_port("-raddr", &raddr)?,
            resolve_host_port("-haddr", &haddr)?,
        );
        let join = self.join.filter(|join| !join.is_empty());
        let join = join.map(|join| match parse_host_port("-join", &join) {
            Ok(member) if member.is_wildcard() => Err(ConfigError::Invalid(format!(
                "-join: {member} is a wildcard address; specify the host of a cluster member"
            ))),
            parsed => parsed,
        });
        let join_timeout = parse_duration(&self.join_timeout)
            .map_err(|error| ConfigError::Invalid(format!("-join-timeout: {error}")))?;
        if self.id.is_empty() || self.id.len() > NAME_MAX_BYTES.1 {
            return Err(ConfigError::Invalid(format!(
                "-id: node name must be 1 to {} bytes long",
                NAME_MAX_BYTES.1
            )));
        }
        let data_dir = match self.data_dir {
            Some(dir) => dir,
            None => default_data_dir(&self.id)?,
        };
        let flags = json!({
            "server": true,
            "bootstrap": self.bootstrap.unwrap_or(false),
            "node_name": self.id,
            "data_dir": data_dir,
            "bind_addr": bind.ip().to_string(),
            "client_addr": serve.ip().to_string(),
            "ports": {"server": raddr.port, "http": haddr.port, "serf_lan": -1, "dns": -1},
            // Membership changes only through `/join` and `/remove`, and a joining node becomes a voter as
            // soon as it has caught up.
            "autopilot": {"cleanup_dead_servers": false, "server_stabilization_time": "0s"},
            "cors": self.cors,
            "log_level": self.log_level,
        });
        let sources = ConfigSources {
            flags: flags.as_object().cloned().unwrap_or_else(Map::new),
            ..ConfigSources::default()
        };
        let haddr = HostPort {
            host: if haddr.is_wildcard() {
                raddr.host.clone()
            } else {
                haddr.host
            },
            port: haddr.port,
        };
        let demo = RaftKvDemoConfig {
            raddr,
            haddr,
            join: join.transpose()?,
            join_timeout,
        };
        Ok((sources, demo))
    }
}

/// Returns the default data directory. Its name contains the escaped node name, so that nodes started in the
/// same directory do not share data.
fn default_data_dir(name: &str) -> Result<PathBuf, ConfigError> {
    if name.len() > NAME_MAX_BYTES.0 {
        let max = NAME_MAX_BYTES.0;
        return Err(ConfigError::Invalid(format!(
            "-id: node name is longer than {max} bytes, so -data-dir must be specified"
        )));
    }
    let mut dir = "raft-kv-demo-".to_owned();
    for byte in name.bytes() {
        if byte.is_ascii_alphanumeric() || b"-_.".contains(&byte) {
            dir.push(byte.into());
        } else {
            // Writing to a String cannot fail.
            let _ = write!(dir, "%{byte:02X}");
        }
    }
    Ok(dir.into())
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::time::Duration;

    use clap::Parser;
    use lictor_config::{DataDir, RuntimeConfig};

    use super::*;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        args: RaftKvDemoArgs,
    }

    fn read(args: &[&str]) -> Result<(RuntimeConfig, RaftKvDemoConfig), String> {
        let cli = TestCli::parse_from([&["raft-kv-demo"], args].concat());
        let (sources, demo) = cli.args.into_sources().map_err(|error| error.to_string())?;
        let config = sources.load().map_err(|error| error.to_string())?;
        Ok((config, demo))
    }

    #[test]
    fn defaults_configure_node1_on_localhost() {
        let (config, demo) = read(&[]).expect("default flags should be valid");

        assert_eq!((config.node_name.as_str(), config.bootstrap), ("node1", false));
        assert_eq!(
            (demo.raddr.to_string(), demo.haddr.to_string()),
            ("localhost:8080".to_owned(), "localhost:8079".to_owned())
        );
        assert_eq!(config.http[0].to_string(), "127.0.0.1:8079");
        assert_eq!(
            (config.bind_addr.to_string(), config.ports.server),
            ("127.0.0.1".to_owned(), 8080)
        );
        assert_eq!(config.ports.serf_lan, None);
        assert_eq!(config.data_dir, DataDir::Persistent("raft-kv-demo-node1".into()));
        assert_eq!((demo.join, demo.join_timeout), (None, Duration::from_secs(60)));
    }

    #[test]
    fn default_data_dir_is_unique_per_node_name() {
        let dir = |name: &str| default_data_dir(name).expect(name);

        assert_eq!(dir("node-2.a_b"), Path::new("raft-kv-demo-node-2.a_b"));
        assert_eq!(dir("../x"), Path::new("raft-kv-demo-..%2Fx"));
        assert_eq!(dir("%2F"), Path::new("raft-kv-demo-%252F"));
        assert!(default_data_dir(&"n".repeat(61)).is_err());
    }

    #[test]
    fn wildcard_http_address_is_not_advertised() {
        for haddr in ["0.0.0.0:80", ":80", "[::]:80"] {
            let (_, demo) = read(&["--raddr=localhost:1", "--haddr", haddr]).expect(haddr);
            assert_eq!(demo.haddr.to_string(), "localhost:80", "{haddr}");
        }
    }

    #[test]
    fn errors_are_one_line_and_name_the_flag() {
        for (args, expected) in [
            (["--raddr", "8080"], "-raddr: \"8080\" is not"),
            (
                ["--raddr", "0.0.0.0:8080"],
                "-raddr: 0.0.0.0:8080 is a wildcard address",
            ),
            (["--haddr", "x y:1"], "-haddr: \"x y:1\" is not"),
            (["--join", "http://a:1"], "-join: \"http://a:1\" is not"),
            (["--join", ":1"], "-join: :1 is a wildcard address"),
            (["--join-timeout", "60"], "-join-timeout: "),
            (["--id", ""], "-id: node name must be"),
            (["--cors", "x"], "cors: \"x\" is not an origin"),
            (["--log-level", "loud"], "log_level: \"loud\""),
        ] {
            let error = read(&args).expect_err(expected);
            assert!(error.starts_with(expected) && !error.contains('\n'), "{error}");
        }
    }
}
