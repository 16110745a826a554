//! The probes of Lictor's Helm chart, the container image and Consul's Helm chart, under default deny.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use lictor_tests::{Cluster, Server, wait_until};

const TIMEOUT: Duration = Duration::from_secs(60);
const MANIFEST: &str = include_str!("../../packaging/helm/lictor/templates/statefulset.yaml");
const IMAGE_BUILDER: &str = include_str!("../../packaging/oci_image.py");
const TOKEN: &str = "5f0c2f5e-6a51-4c53-9a0c-3f1d6f0b7e11";

/// Returns whether the manifest's HTTP probe of this kind succeeds.
fn passes(server: &Server, probe: &str) -> Result<bool> {
    let (_, rest) = MANIFEST
        .split_once(probe)
        .context("the manifest lacks the probe")?;
    let path = rest
        .split_once("path: ")
        .and_then(|(_, rest)| rest.trim_start_matches('"').split(['"', ',']).next());
    let response =
        lictor_tests::Client::new(server.http_addr()).get(path.context("the probe has no path")?)?;
    Ok((200..400).contains(&response.status))
}

/// Returns whether the readiness probe of Consul's chart, which is the same for servers and client agents, succeeds.
fn passes_helm_probe(server: &Server) -> Result<bool> {
    let script = format!(
        "curl -s --noproxy '*' http://{}/v1/status/leader | grep -E '\".+\"'",
        server.http_addr()
    );
    Ok(Command::new("sh")
        .args(["-ec", &script])
        .output()?
        .status
        .success())
}

/// Returns whether the health check of the container image succeeds.
fn passes_image_check(server: &Server) -> Result<bool> {
    let (_, rest) = IMAGE_BUILDER
        .split_once("\"Test\": ")
        .context("the image has no health check")?;
    let command: Vec<String> =
        serde_json::from_str(rest.lines().next().unwrap_or_default().trim_end_matches(','))?;
    let mut check = Command::new(lictor_tests::binary()?);
    check
        .args(&command[2..])
        .env_clear()
        // Without this variable, `make coverage` leaves a profile in the source tree.
        .envs(std::env::vars_os().filter(|(name, _)| name == "LLVM_PROFILE_FILE"))
        .env("CONSUL_HTTP_ADDR", server.http_addr().to_string());
    Ok(check.output()?.status.success())
}

#[test]
fn probes_need_no_token_and_only_readiness_needs_a_leader() -> Result<()> {
    let hcl = format!(
        "acl {{ enabled = true default_policy = \"deny\" tokens {{ initial_management = \"{TOKEN}\" }} }}"
    );
    Cluster::new(2, 2)?
        .with_hcl(&hcl)
        .with_token(TOKEN)
        .run_test(|cluster| {
            cluster.launch(0)?;
            wait_until("the liveness probe to pass without a leader", TIMEOUT, || {
                Ok(passes(cluster.server(0), "livenessProbe:")
                    .unwrap_or(false)
                    .then_some(()))
            })?;
            assert!(passes_image_check(cluster.server(0))?);
            assert!(!passes_helm_probe(cluster.server(0))?);
            assert!(!passes(cluster.server(0), "readinessProbe:")?);

            cluster.launch(1)?;
            let agent = cluster.launch_client_agent("agent", "")?;

            for server in [cluster.server(0), cluster.server(1), &agent] {
                wait_until("all probes to pass", TIMEOUT, || {
                    let probes = [
                        passes(server, "livenessProbe:"),
                        passes(server, "readinessProbe:"),
                        passes_helm_probe(server),
                        passes_image_check(server),
                    ];
                    Ok(probes
                        .into_iter()
                        .all(|passed| passed.unwrap_or(false))
                        .then_some(()))
                })?;
            }
            let without_token =
                lictor_tests::Client::new(cluster.server(0).http_addr()).get("/v1/agent/self")?;
            assert_eq!(without_token.status, 403);
            Ok(())
        })
}
