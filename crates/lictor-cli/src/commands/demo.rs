//! Implements `demo`, which fills an empty server with changing sample data and removes the data on exit.
//!
//! ```text
//! check that the server is unused ─> set up ─> one step per second, until a signal or the deadline ─> clean up
//! ```

mod shop_scenario;

use std::time::Duration;

use lictor_client::Address;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use super::signals::ShutdownSignals;
use super::{CommandError, CommandResult, Ui, query_failed};
use crate::args::demo::DemoArgs;
use shop_scenario::Shop;

/// Interval between updates of the demo's sample data.
const STEP_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for one update of the sample data. Shutdown signals are handled only between updates, so that no
/// write can arrive after the demo has removed its data.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) async fn run(args: &DemoArgs, ui: &mut Ui<'_>) -> CommandResult {
    let duration = args.duration.filter(|duration| !duration.is_zero());
    let client = ui.single_client(&args.client).await?;
    let mut signals = ShutdownSignals::new()?;
    let address = client.address().clone();
    let mut shop = Shop::new(client);
    with_timeout(shop.check_server_unused(args.force == Some(true))).await??;

    let mut result = with_timeout(shop.set_up())
        .await
        .and_then(|opened| opened.map_err(query_failed));
    if result.is_ok() {
        print_introduction(&address, args.client.http_addr.as_deref(), ui)?;
        result = run_steps(&mut shop, duration, &mut signals).await;
    }
    let closed = with_timeout(shop.clean_up())
        .await
        .and_then(|closed| closed.map_err(query_failed));
    result.and(closed)?;
    ui.line("Demo finished. Its keys, sessions and services have been removed.")?;
    Ok(())
}

/// Updates the sample data once per second until `duration` elapses or a shutdown signal arrives.
async fn run_steps(
    shop: &mut Shop,
    duration: Option<Duration>,
    signals: &mut ShutdownSignals,
) -> CommandResult {
    let mut steps = interval(STEP_INTERVAL);
    steps.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let deadline = async {
        match duration {
            Some(duration) => sleep(duration).await,
            None => std::future::pending().await,
        }
    };
    tokio::pin!(deadline);
    for number in 0_u64.. {
        tokio::select! {
            _ = steps.tick() => {}
            () = signals.next() => break,
            () = &mut deadline => break,
        }
        with_timeout(shop.step(number)).await?.map_err(query_failed)?;
    }
    Ok(())
}

async fn with_timeout<T>(step: impl Future<Output = T>) -> Result<T, CommandError> {
    let timed_out =
        |_| CommandError::error("Timed out waiting for the server to respond to a request from the demo");
    timeout(STEP_TIMEOUT, step).await.map_err(timed_out)
}

/// Prints a description of the demo and example commands that can be run as printed.
fn print_introduction(address: &Address, flag: Option<&str>, ui: &mut Ui<'_>) -> CommandResult {
    let program = crate::stdout::program_name();
    // Add `-http-addr` to the example commands only if it was passed as a flag. An address set in the
    // environment already applies to them.
    let address_flag = flag.map(|flag| format!(" -http-addr={flag}")).unwrap_or_default();
    ui.line(
        "Simulating a small shop until you press Ctrl-C: configuration keys, an order counter, a \
         lock shared by two workers, and three service instances, one of which fails periodically.",
    )?;
    ui.line("To explore the demo's data while it runs:")?;
    if let Address::Tcp { .. } = address {
        ui.line(format_args!("    {address}/ui/"))?;
    }
    ui.line(format_args!(
        "    {program} watch{address_flag} -type=key -key={} cat",
        shop_scenario::ORDERS
    ))?;
    ui.line(format_args!(
        "    {program} kv get{address_flag} -detailed {}",
        shop_scenario::LOCK
    ))?;
    ui.flush_line(format_args!(
        "    {program} watch{address_flag} -type=checks -state=critical cat"
    ))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::run;

    #[test]
    fn refuses_a_server_that_has_other_keys() {
        let result = run("lictor demo", "", &[(200, r#"["app/","demo/"]"#)]);

        assert_eq!(result.requests, ["GET /v1/kv/?keys&separator=%2F&limit=2"]);
        let error = result.failure.expect("the command should fail");
        assert!(error.contains("\"app/\"") && error.contains("-force"), "{error}");
    }

    #[test]
    fn force_does_not_overwrite_existing_keys() {
        let key = r#"[{"Key": "demo/shop/orders", "Flags": 0, "LockIndex": 0, "CreateIndex": 1, "ModifyIndex": 1}]"#;
        let result = run("lictor demo -force", "", &[(200, key)]);

        assert_eq!(result.requests, ["GET /v1/kv/demo/?recurse"]);
        let error = result.failure.expect("the command should fail");
        assert!(error.contains("\"demo/shop/orders\""), "{error}");
    }
}
