//! The migration of two federated Consul datacenters, in the order that the manual gives.

use anyhow::{Result, ensure};
use lictor_tests::{Server, ServerOptions, consul_binary, skip, wait_until, wan_address};
use serde_json::Value;

use super::{
    MANAGEMENT, admin, await_cause, await_replication, await_write, create_token, grant, primary_hcl,
    restore, save, secondary_hcl, write_key,
};
use crate::TIMEOUT;
use crate::datacenters::{expect, on_loopback};

#[test]
#[ignore = "needs Consul"]
fn all_tokens_of_two_consul_datacenters_work_after_their_snapshots_are_restored() -> Result<()> {
    let Some(consul) = consul_binary()? else {
        return skip("needs a Consul binary");
    };
    let start = |program, hcl| {
        Server::start_with(ServerOptions {
            program,
            hcl,
            token: MANAGEMENT.to_owned(),
            ..ServerOptions::default()
        })
    };
    let secondary_of = |primary: &Server, replication: &str| {
        let address = wan_address(primary.node_config());
        format!(
            "datacenter = \"dc2\" retry_join_wan = [\"{address}\"]\n{}",
            secondary_hcl(replication)
        )
    };
    on_loopback(&[], |_| {
        let old_primary = start(Some(consul.clone()), primary_hcl(MANAGEMENT))?;
        let replication = create_token(&old_primary, "global-management", false)?.secret;
        let (global, of_primary) = (
            grant(&old_primary, "app")?,
            create_token(&old_primary, "app", true)?,
        );
        let old_secondary = start(Some(consul.clone()), secondary_of(&old_primary, &replication))?;
        let of_secondary = wait_until("Consul to replicate the policy", TIMEOUT, || {
            create_token(&old_secondary, "app", true).map(Some)
        })?;
        await_write(&old_secondary, &global.secret, "app", 200, "true")?;
        let snapshots = [save(&old_primary)?, save(&old_secondary)?];
        drop((old_primary, old_secondary));

        let primary = start(None, primary_hcl(MANAGEMENT))?;
        restore(&primary, &snapshots[0])?;
        let secondary = start(None, secondary_of(&primary, &replication))?;
        restore(&secondary, &snapshots[1])?;

        ensure!(admin(&secondary, "GET /v1/kv/app?raw", &Value::Null)? == 1);
        await_replication(&primary, &secondary)?;
        for (token, statuses) in [
            (global, [200, 200]),
            (of_primary, [200, 403]),
            (of_secondary, [403, 200]),
        ] {
            for (server, status) in [&primary, &secondary].into_iter().zip(statuses) {
                expect(&write_key(server, &token.secret, "app")?, status, "")?;
            }
        }
        await_cause(&secondary, "", "").map(drop)
    })
}
