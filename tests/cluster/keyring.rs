//! Rotation of the cluster encryption key without downtime.

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use lictor_tests::{Cluster, Load, Response, Server, join_address, skip, wait_until};
use serde_json::{Value, json};

use crate::bootstrap::{await_log_line, await_peers};
use crate::{FAST_PROMOTION_HCL, TIMEOUT, ensure_no_failed_writes, verify_histories};

const KEYRING_PATH: &str = "/v1/operator/keyring";

fn key(byte: u8) -> String {
    STANDARD.encode([byte; 32])
}

fn hcl(byte: u8) -> String {
    format!("encrypt = \"{}\"\n{FAST_PROMOTION_HCL}", key(byte))
}

fn keyring_request(server: &Server, method: &str, byte: u8) -> Result<Response> {
    let body = json!({ "Key": key(byte) }).to_string();
    server
        .client()
        .request(method, KEYRING_PATH, &[], body.as_bytes())
}

fn ensure_ok(response: &Response) -> Result<()> {
    ensure!(response.status == 200, "{} {}", response.status, response.text());
    Ok(())
}

/// Returns the LAN keyring as reported by `server`.
fn lan_keyring(server: &Server) -> Result<Value> {
    let response = server.get(KEYRING_PATH)?;
    ensure_ok(&response)?;
    let keyrings = response.json()?;
    ensure!(
        keyrings[0]["WAN"] == true && keyrings[1]["WAN"] == false,
        "expected the WAN keyring followed by the LAN keyring: {keyrings}"
    );
    Ok(keyrings[1].clone())
}

/// Waits until all nodes, including client agents, have exactly `keys`, with the first as their primary key.
fn await_keyring(server: &Server, nodes: u64, keys: &[u8]) -> Result<()> {
    let installed: Value = keys.iter().map(|byte| (key(*byte), json!(nodes))).collect();
    let primary = json!({ key(keys[0]): nodes });
    wait_until("all nodes to have the expected keyring", TIMEOUT, || {
        let keyring = lan_keyring(server)?;
        ensure!(
            keyring["NumNodes"] == nodes && keyring["Keys"] == installed && keyring["PrimaryKeys"] == primary,
            "{keyring}"
        );
        Ok(Some(()))
    })
}

/// Writes go through the servers and a client agent during the rotation. Afterwards restarted agents keep the
/// new key, and a server that has only the old key is rejected.
#[test]
fn key_rotation_fails_no_writes() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    Cluster::new(5, 3)?.with_hcl(&hcl(1)).run_test(|cluster| {
        for number in 0..3 {
            cluster.launch(number)?;
        }
        cluster.await_ready()?;
        let mut agent = cluster.start_client_agent("web-1")?;
        let mut addrs = cluster.http_addrs(&[0, 1, 2]);
        addrs.push(agent.http_addr());
        let load = Load::start("load", &addrs);
        load.await_more(50)?;
        await_keyring(cluster.server(0), 4, &[1])?;

        ensure_ok(&keyring_request(cluster.server(1), "POST", 2)?)?;
        await_keyring(cluster.server(0), 4, &[1, 2])?;
        load.await_more(50)?;
        ensure_ok(&keyring_request(&agent, "PUT", 2)?)?;
        await_keyring(cluster.server(2), 4, &[2, 1])?;
        load.await_more(50)?;
        let rejected = keyring_request(cluster.server(0), "DELETE", 2)?;
        ensure!(
            rejected.status == 500
                && rejected
                    .text()
                    .contains("Removing the primary key is not allowed"),
            "{} {}",
            rejected.status,
            rejected.text()
        );
        ensure_ok(&keyring_request(cluster.server(2), "DELETE", 1)?)?;
        await_keyring(cluster.server(1), 4, &[2])?;
        load.await_more(50)?;
        let histories = load.stop(cluster)?;
        ensure_no_failed_writes(&histories, "during key rotation")?;
        verify_histories(cluster, &[0, 1, 2], &histories)?;

        // The keyring in the data directory takes precedence over the old key in the configuration.
        cluster.server_mut(0).kill()?;
        cluster.server_mut(0).relaunch()?;
        cluster.await_ready()?;
        agent.kill()?;
        agent.relaunch()?;
        agent.await_ready()?;
        await_keyring(cluster.server(0), 4, &[2])?;

        let join_addr = join_address(cluster.server(0).node_config());
        let outsider = Cluster::from_configs(vec![cluster.node_config_mut(3).clone()]).with_hcl(&hcl(1));
        outsider.run_test(|outsider| {
            outsider.node_config_mut(0).retry_join = vec![join_addr];
            outsider.launch(0)?;
            await_log_line(outsider.server(0), &["WARN", "no cluster yet", "key"]).map(|_| ())
        })?;
        await_peers(cluster.server(0), 3)?;
        cluster.set_hcl(&hcl(2));
        cluster.launch(4)?;
        cluster.await_ready()?;
        await_peers(cluster.server(0), 4)?;
        await_keyring(cluster.server(4), 5, &[2])
    })
}

#[test]
fn keyring_operation_reports_unresponsive_server() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("this test is specific to Lictor servers");
    }
    Cluster::new(2, 2)?.with_hcl(&hcl(1)).run_test(|cluster| {
        cluster.start()?;
        let leader = cluster.await_leader(&[0, 1])?;
        let other = cluster.others(leader)[0];
        cluster.server(other).pause()?;

        let response = keyring_request(cluster.server(leader), "POST", 2)?;

        ensure!(
            response.status == 500 && response.text().contains("1/2 nodes reported success"),
            "{} {}",
            response.status,
            response.text()
        );
        cluster.server(other).signal(rustix::process::Signal::CONT)?;
        wait_until("the key installation to succeed on both servers", TIMEOUT, || {
            ensure_ok(&keyring_request(cluster.server(leader), "POST", 2)?).map(Some)
        })?;
        let file = cluster.server(other).data_dir().join("KEYRING");
        let persisted =
            std::fs::read_to_string(file).context("failed to read the other server's keyring file")?;
        ensure!(
            persisted == format!("{}\n{}\n", "01".repeat(32), "02".repeat(32)),
            "{persisted}"
        );
        Ok(())
    })
}
