//! Implements `operator usage`, which reports service and node counts.

use std::collections::BTreeMap;

use lictor_client::ApiRequest;
use serde::Deserialize;
use serde_json::Value;

use super::{CommandError, CommandResult, Ui};
use crate::args::OutputFormat;
use crate::args::operator::{InstancesArgs, UsageCommand};
use crate::commands::table_output::{WIDE_GAP, print_table_with_gap};
use crate::commands::{decode, print_json};

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Usage {
    usage: BTreeMap<String, DatacenterUsage>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DatacenterUsage {
    services: u64,
    billable_service_instances: u64,
    nodes: u64,
    #[serde(default)]
    connect_service_instances: BTreeMap<String, u64>,
}

pub(super) async fn run(command: UsageCommand, ui: &mut Ui<'_>) -> CommandResult {
    let UsageCommand::Instances(args) = command;
    instances(&args, ui).await
}

async fn instances(args: &InstancesArgs, ui: &mut Ui<'_>) -> CommandResult {
    let (billable, connect) = (args.billable == Some(true), args.connect == Some(true));
    if billable && connect {
        return Err(CommandError(
            "Cannot specify both -billable and -connect flags".to_owned(),
        ));
    }
    let request = ApiRequest::get("operator/usage").with_flag("global", args.all_datacenters);
    let client = ui.client(&args.client)?;
    let failed = |error| CommandError(format!("Error fetching usage information: {error}"));
    let mut usage: Value = client.fetch(request).await.map_err(failed)?;
    let all_datacenters = args.all_datacenters == Some(true);
    if all_datacenters && let Some(found) = usage.get_mut("Usage").and_then(Value::as_object_mut) {
        // A Lictor server reports only its own datacenter, even with `?global`.
        let names: Vec<String> = client
            .fetch(ApiRequest::get("catalog/datacenters"))
            .await
            .map_err(failed)?;
        for name in names {
            if !found.contains_key(&name) {
                let other: Result<Value, _> = client
                    .fetch(ApiRequest::get("operator/usage").with("dc", &name))
                    .await;
                let other = other.map_err(|error| {
                    CommandError(format!("Error fetching usage information of {name}: {error}"))
                })?;
                found.insert(name.clone(), other["Usage"][&name].clone());
            }
        }
    }
    if args.format == OutputFormat::Json {
        return print_json(ui, &usage["Usage"]);
    }
    let usage: Usage = decode(&usage)?;
    if !connect {
        show_billable(&usage.usage, all_datacenters, ui)?;
    }
    if !connect && !billable {
        ui.line("")?;
    }
    if !billable {
        show_connect(&usage.usage, all_datacenters, ui)?;
    }
    Ok(())
}

fn show_billable(
    usage: &BTreeMap<String, DatacenterUsage>,
    all_datacenters: bool,
    ui: &mut Ui<'_>,
) -> CommandResult {
    let sum = |count: fn(&DatacenterUsage) -> u64| usage.values().map(count).sum::<u64>();
    let billable = sum(|datacenter| datacenter.billable_service_instances);
    ui.line(format_args!("Billable Service Instances Total: {billable}"))?;
    for (name, datacenter) in usage {
        let count = datacenter.billable_service_instances;
        ui.line(format_args!("{name} Billable Service Instances: {count}"))?;
    }
    ui.line("\nBillable Services")?;
    let mut rows = vec![cells(["Datacenter", "Services", "Service instances"])];
    for (name, datacenter) in usage {
        rows.push(cells([
            name,
            &datacenter.services.to_string(),
            &datacenter.billable_service_instances.to_string(),
        ]));
    }
    if all_datacenters {
        rows.push(Vec::new());
        let services = sum(|datacenter| datacenter.services).to_string();
        rows.push(cells(["Total", &services, &billable.to_string()]));
    } else {
        for row in &mut rows {
            row.drain(..1.min(row.len()));
        }
    }
    print_table_with_gap(ui, &rows, WIDE_GAP)?;
    ui.line("\n\nNodes")?;
    let mut rows = vec![cells(["Datacenter", "Count"])];
    for (name, datacenter) in usage {
        rows.push(cells([name, &datacenter.nodes.to_string()]));
    }
    rows.push(Vec::new());
    rows.push(cells(["Total", &sum(|datacenter| datacenter.nodes).to_string()]));
    print_table_with_gap(ui, &rows, WIDE_GAP)?;
    ui.line("")?;
    Ok(())
}

fn show_connect(
    usage: &BTreeMap<String, DatacenterUsage>,
    all_datacenters: bool,
    ui: &mut Ui<'_>,
) -> CommandResult {
    ui.line("Connect Services")?;
    let mut rows = vec![cells(["Datacenter", "Type", "Service instances"])];
    for (name, datacenter) in usage {
        for (kind, count) in &datacenter.connect_service_instances {
            rows.push(cells([name, kind, &count.to_string()]));
        }
    }
    if all_datacenters {
        let counts = usage
            .values()
            .flat_map(|datacenter| datacenter.connect_service_instances.values());
        rows.push(Vec::new());
        rows.push(cells(["Total", "", &counts.sum::<u64>().to_string()]));
    } else {
        for row in &mut rows {
            row.drain(..1.min(row.len()));
        }
    }
    Ok(print_table_with_gap(ui, &rows, WIDE_GAP)?)
}

fn cells<const N: usize>(cells: [&str; N]) -> Vec<String> {
    cells.map(str::to_owned).to_vec()
}

#[cfg(test)]
mod tests {
    use crate::testing::run;

    const USAGE: &str = r#"{"Usage":{"dc1":{"Services":2,"ServiceInstances":3,"BillableServiceInstances":2,"Nodes":1,
        "ConnectServiceInstances":{"connect-proxy":0,"mesh-gateway":0}}},"Index":35}"#;

    #[test]
    fn default_output_has_billable_and_connect_reports() {
        let result = run("lictor operator usage instances", "", &[(200, USAGE)]);

        assert_eq!(result.requests, ["GET /v1/operator/usage"]);
        let expected_output = "Billable Service Instances Total: 2\ndc1 Billable Service Instances: 2\n\nBillable Services\n\
                     Services      Service instances\n2             2\n\n\nNodes\nDatacenter      Count\ndc1             1\n\n\
                     Total           1\n\n\nConnect Services\nType               Service instances\n\
                     connect-proxy      0\nmesh-gateway       0\n";
        assert_eq!(result.out, expected_output);
    }

    #[test]
    fn billable_and_connect_flags_are_mutually_exclusive() {
        let result = run("lictor operator usage instances -connect", "", &[(200, USAGE)]);
        assert!(result.out.starts_with("Connect Services\n"), "{}", result.out);
        let line = "lictor operator usage instances -connect -all-datacenters";
        let result = run(line, "", &[(200, USAGE), (200, r#"["dc1"]"#)]);
        assert!(result.out.contains("\n\nTotal "), "{}", result.out);
        let result = run("lictor operator usage instances -billable", "", &[(200, USAGE)]);
        assert!(!result.out.contains("Connect Services"), "{}", result.out);
        let result = run("lictor operator usage instances -billable -connect", "", &[]);
        assert_eq!(
            result.failure.as_deref(),
            Some("Cannot specify both -billable and -connect flags")
        );
    }
}
