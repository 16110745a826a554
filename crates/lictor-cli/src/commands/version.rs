//! Implements `version`, which prints Lictor's version and the Consul version that it is compatible with.

use serde_json::json;

use super::{CommandResult, Ui};
use crate::args::{OutputFormat, VersionArgs};

/// Version of this Lictor build.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The Consul release whose HTTP API Lictor implements.
///
/// `version -format=json` reports it in the `Version` field, because tools that launch a Consul binary read
/// that field to decide which features they can use.
pub const CONSUL_VERSION: &str = "1.20.6";

pub(crate) fn run(args: &VersionArgs, ui: &mut Ui<'_>) -> CommandResult {
    match args.format {
        // Configuration management tools read the version from the first line.
        OutputFormat::Pretty if args.as_consul => {
            ui.line(format_args!("Consul v{CONSUL_VERSION}"))?;
            ui.line(format_args!(
                "This is Lictor v{VERSION}, a server that is compatible with Consul"
            ))?;
        }
        OutputFormat::Pretty => {
            ui.line(format_args!("Lictor v{VERSION}"))?;
            ui.line(format_args!("Compatible with Consul v{CONSUL_VERSION}"))?;
        }
        OutputFormat::Json => {
            let version = json!({
                "Version": CONSUL_VERSION,
                "Revision": "",
                "Prerelease": "",
                "BuildDate": "1970-01-01T00:00:01Z",
                "RPC": { "Default": 2, "Min": 2, "Max": 3 },
                "Lictor": VERSION,
            });
            ui.line(format_args!("{version:#}"))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::run;

    #[test]
    fn json_reports_consul_version_and_text_reports_lictor_version() {
        let json: serde_json::Value = serde_json::from_str(&run("consul version -format=json", "", &[]).out)
            .expect("the output should be valid JSON");
        assert_eq!(json["Version"], super::CONSUL_VERSION);
        assert_eq!(json["Lictor"], super::VERSION);

        let plain = run("lictor version", "", &[]).out;
        assert!(
            plain.starts_with(&format!("Lictor v{}\n", super::VERSION)),
            "{plain}"
        );
    }
}
