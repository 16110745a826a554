//! A server whose time of day is minutes off.

use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::client_agent_acl::{MANAGEMENT_TOKEN, request_with_token};
use crate::fault_injection_shim::with_shim;
use crate::thread_and_clock_stalls::voter_and_learner;

/// C source of an `LD_PRELOAD` library that sets the time of day ten minutes back.
const SLOW_CLOCK_SHIM: &str = r"
#include <sys/syscall.h>
#include <time.h>

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, clock, time);
    if (clock == CLOCK_REALTIME) time->tv_sec -= 600;
    return result;
}
";

#[test]
fn token_ttl_counts_from_the_leaders_clock() -> Result<()> {
    let hcl = format!(
        r#"autopilot {{ server_stabilization_time = "1h" }}
        acl {{ enabled = true tokens {{ initial_management = "{MANAGEMENT_TOKEN}" }} }}"#
    );
    let planned = voter_and_learner()?.with_token(MANAGEMENT_TOKEN).with_hcl(&hcl);
    with_shim(SLOW_CLOCK_SHIM, planned, |shim, cluster| {
        cluster.launch_with(1, |options| options.env = shim.env())?;
        cluster.start()?;
        let (before, body) = (SystemTime::now(), json!({"ExpirationTTL": "5m"}));

        let token =
            request_with_token(cluster.server(1), MANAGEMENT_TOKEN, "PUT", "/v1/acl/token", &body)?.json()?;

        let expires = token["ExpirationTime"]
            .as_str()
            .context("the token has no expiration time")?;
        let started = OffsetDateTime::parse(expires, &Rfc3339)? - Duration::from_secs(300);
        ensure!(before <= started && started <= SystemTime::now(), "{token}");
        Ok(())
    })
}
