//! Implements `demo`, which fills an empty server with changing sample data and removes the data on exit.
//!
//! ```text
//! check that the server is unused ─> set up ─> one step per second, until a signal or the deadline ─> clean up
//! ```

mod shop;

use std::time::Duration;

use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use super::process::Stops;
use super::{Failure, Outcome, Ui, query_failed};
use crate::args::demo::DemoArgs;
use crate::client::endpoint::Address;
use shop::Shop;

/// Interval between demo steps.
const STEP: Duration = Duration::from_secs(1);
/// Timeout for one step. Signals are handled only between steps, so that no write can follow the cleanup.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) async fn run(args: &DemoArgs, ui: &mut Ui<'_>) -> Outcome {
    let length = args.duration.map(|given| {
        let refused = || Failure("Duration must be positive".to_owned());
        given.positive().ok_or_else(refused)
    });
    let length = length.transpose()?.filter(|length| !length.is_zero());
    let client = ui.client(&args.client)?;
    let mut stops = Stops::new()?;
    let address = client.address().clone();
    let mut shop = Shop::new(client);
    in_time(shop.refuse_others(args.force == Some(true))).await??;

    let mut played = in_time(shop.open())
        .await
        .and_then(|opened| opened.map_err(query_failed));
    if played.is_ok() {
        introduce(&address, args.client.http_addr.as_deref(), ui)?;
        played = play(&mut shop, length, &mut stops).await;
    }
    let closed = in_time(shop.close())
        .await
        .and_then(|closed| closed.map_err(query_failed));
    played.and(closed)?;
    ui.line("Demo finished. Its keys, sessions and services have been removed.")?;
    Ok(())
}

/// Runs one step per second until `duration` elapses or a shutdown signal arrives.
async fn play(shop: &mut Shop, length: Option<Duration>, stops: &mut Stops) -> Outcome {
    let mut steps = interval(STEP);
    steps.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let over = async {
        match length {
            Some(length) => sleep(length).await,
            None => std::future::pending().await,
        }
    };
    tokio::pin!(over);
    for number in 0_u64.. {
        tokio::select! {
            _ = steps.tick() => {}
            _ = stops.next() => break,
            () = &mut over => break,
        }
        in_time(shop.step(number)).await?.map_err(query_failed)?;
    }
    Ok(())
}

async fn in_time<T>(step: impl Future<Output = T>) -> Result<T, Failure> {
    let late = |_| Failure::error("Timed out waiting for the server to respond");
    timeout(STEP_TIMEOUT, step).await.map_err(late)
}

/// Prints a description of the demo and example commands that can be run as printed.
fn introduce(address: &Address, flag: Option<&str>, ui: &mut Ui<'_>) -> Outcome {
    let program = crate::out::started_as();
    // Repeat only an explicit flag. An address set in the environment applies to the example commands too.
    let at = flag.map(|flag| format!(" -http-addr={flag}")).unwrap_or_default();
    ui.line(
        "Simulating a small shop until you press Ctrl-C: configuration keys, an order counter, a lock \
     shared by two workers,",
    )?;
    ui.line("and three service instances, one of which fails periodically. To explore it:")?;
    if let Address::Tcp { .. } = address {
        ui.line(format_args!("    {address}/ui/"))?;
    }
    ui.line(format_args!(
        "    {program} watch{at} -type=key -key={} cat",
        shop::ORDERS
    ))?;
    ui.line(format_args!("    {program} kv get{at} -detailed {}", shop::LOCK))?;
    ui.tell(format_args!(
        "    {program} watch{at} -type=checks -state=critical cat"
    ))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::run;

    #[test]
    fn a_server_with_keys_of_others_is_left_alone() {
        let ran = run("lictor demo", "", &[(200, r#"["app/","demo/"]"#)]);

        assert_eq!(ran.asked, ["GET /v1/kv/?keys&separator=%2F&limit=2"]);
        let said = ran.failed.expect("the command should fail");
        assert!(said.contains("\"app/\"") && said.contains("-force"), "{said}");
    }

    #[test]
    fn even_with_force_nothing_of_others_is_written_over() {
        let key = r#"[{"Key": "demo/shop/orders", "Flags": 0, "LockIndex": 0, "CreateIndex": 1, "ModifyIndex": 1}]"#;
        let ran = run("lictor demo -force", "", &[(200, key)]);

        assert_eq!(ran.asked, ["GET /v1/kv/demo/?recurse"]);
        let said = ran.failed.expect("the command should fail");
        assert!(said.contains("\"demo/shop/orders\""), "{said}");
    }

    #[test]
    fn a_time_below_zero_is_refused_before_anything_is_asked() {
        let ran = run("lictor demo -duration=-1s", "", &[]);

        assert_eq!(ran.failed.as_deref(), Some("Duration must be positive"));
    }
}
