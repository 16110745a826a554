//! Implements `validate`, which checks agent configuration files without starting an agent.

use lictor_config::ConfigSources;
use serde_json::json;

use super::{CommandError, CommandResult, Ui, print_json, unusable_certificates};
use crate::args::OutputFormat;
use crate::args::agent_admin::ValidateArgs;

pub(crate) fn run(args: ValidateArgs, ui: &mut Ui<'_>) -> CommandResult {
    if args.paths.is_empty() {
        return Err(CommandError(
            "Must specify at least one config file or directory".to_owned(),
        ));
    }
    let sources = ConfigSources {
        paths: args.paths,
        format: args.config_format,
        validators: ui.definitions,
        ..ConfigSources::default()
    };
    let config = sources
        .load()
        .map_err(|error| CommandError(format!("Config validation failed: {error}")))?;
    // A server that bootstraps alone starts and reloads without the servers' name in its certificate.
    if args.certificates == Some(true)
        && let Some(unusable) = unusable_certificates::find(&config, !config.bootstrap).first()
    {
        return Err(CommandError(format!(
            "Config validation failed: {}",
            unusable.text
        )));
    }
    if args.quiet == Some(true) {
        return Ok(());
    }
    if args.format == OutputFormat::Json {
        return print_json(
            ui,
            &json!({"IgnoredKeys": config.unsupported_keys, "Warnings": config.warnings}),
        );
    }
    if !config.unsupported_keys.is_empty() {
        let keys = config.unsupported_keys.join(", ");
        ui.warn(format_args!("These configuration keys have no effect: {keys}"))?;
    }
    for warning in &config.warnings {
        ui.warn(warning)?;
    }
    ui.line("Configuration is valid!")?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::run;

    fn write_config(name: &str, text: &str) -> (tempfile::TempDir, String) {
        let dir = tempfile::tempdir().expect("failed to create temporary directory");
        let path = dir.path().join(name);
        std::fs::write(&path, text).expect("failed to write configuration file");
        let path = path.display().to_string();
        (dir, path)
    }

    #[test]
    fn valid_configuration_is_confirmed_unless_quiet() {
        let (dir, path) = write_config(
            "a.hcl",
            "server = true\nbootstrap = true\ndata_dir = \"d\"\nbind_addr = \"127.0.0.1\"\n",
        );

        assert_eq!(
            run(&format!("lictor validate {path}"), "", &[]).out,
            "Configuration is valid!\n"
        );
        let dir_path = dir.path().display();
        let result = run(&format!("lictor validate -quiet {dir_path}"), "", &[]);
        assert_eq!((result.out.as_str(), result.failure), ("", None));
    }

    #[test]
    fn invalid_configuration_is_reported() {
        let (_dir, path) = write_config("a.json", r#"{"nope": 1}"#);

        let failed = run(&format!("lictor validate {path}"), "", &[])
            .failure
            .expect("validation should fail");
        assert!(failed.starts_with("Config validation failed: "), "{failed}");
        assert!(failed.contains("nope"), "{failed}");
        let result = run("lictor validate", "", &[]);
        assert_eq!(
            result.failure.as_deref(),
            Some("Must specify at least one config file or directory")
        );
    }
}
