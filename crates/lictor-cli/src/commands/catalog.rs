//! Implements the `catalog` subcommands, which list datacenters, nodes and services.

use std::collections::BTreeMap;

use lictor_client::ApiRequest;
use serde::{Deserialize, Serialize};

use super::table_output::{WIDE_GAP, align_columns, print_table};
use super::{CommandError, CommandResult, Ui, print_json, reject_arguments};
use crate::args::OutputFormat;
use crate::args::catalog::{CatalogCommand, DatacentersArgs, NodesArgs, ServicesArgs};

/// Number of characters of a node ID that are printed without `-detailed`.
const SHORT_ID_CHARS: usize = 8;

#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "PascalCase")]
struct CatalogNode {
    #[serde(rename = "ID", default)]
    id: String,
    #[serde(rename = "Node")]
    name: String,
    address: String,
    #[serde(default)]
    datacenter: String,
    #[serde(default)]
    tagged_addresses: Option<BTreeMap<String, String>>,
    // The service endpoint returns the node's metadata as `NodeMeta`.
    #[serde(default, alias = "NodeMeta")]
    meta: Option<BTreeMap<String, String>>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct NodeServices {
    #[serde(default)]
    services: BTreeMap<String, ServiceInstance>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ServiceInstance {
    service: String,
    #[serde(default)]
    tags: Option<Vec<String>>,
}

pub(crate) async fn run(command: CatalogCommand, ui: &mut Ui<'_>) -> CommandResult {
    match command {
        CatalogCommand::Datacenters(args) => datacenters(&args, ui).await,
        CatalogCommand::Nodes(args) => nodes(&args, ui).await,
        CatalogCommand::Services(args) => services(&args, ui).await,
    }
}

async fn datacenters(args: &DatacentersArgs, ui: &mut Ui<'_>) -> CommandResult {
    reject_arguments(&args.rest)?;
    let client = ui.client(&args.client)?;
    let found: Result<Vec<String>, _> = client.fetch(ApiRequest::get("catalog/datacenters")).await;
    let names = found.map_err(|error| CommandError(format!("Error listing datacenters: {error}")))?;
    let named = args.client.datacenter.as_ref().filter(|name| !name.is_empty());
    if named.is_some_and(|name| names.first() != Some(name)) {
        ui.warn("Warning: -datacenter has no effect. These are the datacenters that the agent's own datacenter knows.")?;
    }
    if args.format == OutputFormat::Json {
        return print_json(ui, &names);
    }
    Ok(names.iter().try_for_each(|name| ui.line(name))?)
}

async fn nodes(args: &NodesArgs, ui: &mut Ui<'_>) -> CommandResult {
    reject_arguments(&args.rest)?;
    let (path, operation) = match args.service.as_ref().filter(|name| !name.is_empty()) {
        Some(name) => (format!("catalog/service/{name}"), "listing nodes for service"),
        None => ("catalog/nodes".to_owned(), "listing nodes"),
    };
    let request = with_meta(ApiRequest::get(&path), &args.node_meta)
        .with_optional("near", args.near.as_deref())
        .with_optional("filter", args.filter.as_deref());
    let found: Result<Vec<CatalogNode>, _> = ui.client(&args.client)?.fetch(request).await;
    let mut found = found.map_err(|error| CommandError(format!("Error {operation}: {error}")))?;
    // List a node only once, even if it runs several instances of the service.
    let mut seen = std::collections::BTreeSet::new();
    found.retain(|node| seen.insert(node.name.clone()));
    if args.near.is_none() {
        found.sort_by(|a, b| a.name.cmp(&b.name));
    }
    if args.format == OutputFormat::Json {
        return print_json(ui, &found);
    }
    if found.is_empty() {
        ui.warn("No nodes match the given query - try expanding your search.")?;
        return Ok(());
    }
    if args.detailed == Some(true) {
        let header = ["Node", "ID", "Address", "DC", "TaggedAddresses", "Meta"].map(str::to_owned);
        let row = |node: CatalogNode| {
            let (addresses, meta) = (format_pairs(node.tagged_addresses), format_pairs(node.meta));
            [node.name, node.id, node.address, node.datacenter, addresses, meta]
        };
        let rows: Vec<_> = std::iter::once(header)
            .chain(found.into_iter().map(row))
            .collect();
        print_table(ui, &rows)?;
    } else {
        let header = ["Node", "ID", "Address", "DC"].map(str::to_owned);
        let row = |node: CatalogNode| {
            let id = node.id.chars().take(SHORT_ID_CHARS).collect();
            [node.name, id, node.address, node.datacenter]
        };
        let rows: Vec<_> = std::iter::once(header)
            .chain(found.into_iter().map(row))
            .collect();
        print_table(ui, &rows)?;
    }
    Ok(())
}

async fn services(args: &ServicesArgs, ui: &mut Ui<'_>) -> CommandResult {
    reject_arguments(&args.rest)?;
    let client = ui.client(&args.client)?;
    let mut found: BTreeMap<String, Vec<String>> = if let Some(node) = &args.node {
        let path = format!("catalog/node/{node}");
        let request = with_meta(ApiRequest::get(&path), &args.node_meta);
        let found: Result<Option<NodeServices>, _> = client.fetch(request).await;
        let found = found
            .map_err(|error| CommandError(format!("Error listing services for node: {error}")))?
            .map_or_else(BTreeMap::new, |node| node.services);
        let mut tags_by_service: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for instance in found.into_values() {
            let tags = instance.tags.unwrap_or_default();
            tags_by_service.entry(instance.service).or_default().extend(tags);
        }
        tags_by_service
    } else {
        let request = with_meta(ApiRequest::get("catalog/services"), &args.node_meta);
        let found = client.fetch(request).await;
        found.map_err(|error| CommandError(format!("Error listing services: {error}")))?
    };
    for tags in found.values_mut() {
        tags.sort();
        tags.dedup();
    }
    if args.format == OutputFormat::Json {
        return print_json(ui, &found);
    }
    if found.is_empty() {
        ui.warn("No services match the given query - try expanding your search.")?;
        return Ok(());
    }
    let mut rows = Vec::new();
    for (name, tags) in found {
        let mut row = vec![name];
        if args.tags == Some(true) {
            row.push(tags.join(","));
        }
        rows.push(row);
    }
    // Print the lines untrimmed, so that a service without tags keeps the trailing padding after its name.
    for line in align_columns(&rows, WIDE_GAP) {
        ui.line(line)?;
    }
    Ok(())
}

fn with_meta(mut request: ApiRequest, meta: &[(String, String)]) -> ApiRequest {
    for (name, value) in meta {
        request = request.with("node-meta", format!("{name}:{value}"));
    }
    request
}

fn format_pairs(map: Option<BTreeMap<String, String>>) -> String {
    let all: Vec<_> = map
        .unwrap_or_default()
        .into_iter()
        .map(|(name, value)| format!("{name}={value}"))
        .collect();
    all.join(", ")
}

#[cfg(test)]
mod tests {
    use crate::testing::run;

    const NODES: &str = r#"[{"ID":"bd2f4435-6ec4","Node":"vm","Address":"127.0.0.1","Datacenter":"dc1",
        "TaggedAddresses":{"lan":"127.0.0.1"},"Meta":{"k":"v","a":"b"},"CreateIndex":1,"ModifyIndex":1},
        {"ID":"","Node":"ext","Address":"10.0.0.1","Datacenter":"dc1","TaggedAddresses":null,"Meta":null}]"#;

    #[test]
    fn datacenters_are_listed() {
        let result = run("lictor catalog datacenters", "", &[(200, r#"["dc1","dc2"]"#)]);

        assert_eq!(result.requests, ["GET /v1/catalog/datacenters"]);
        assert_eq!(result.out, "dc1\ndc2\n");
    }

    #[test]
    fn nodes_are_printed_as_a_table_sorted_by_name() {
        let result = run("lictor catalog nodes", "", &[(200, NODES)]);
        assert_eq!(result.requests, ["GET /v1/catalog/nodes"]);
        let table = "Node  ID        Address    DC\n\
                     ext             10.0.0.1   dc1\n\
                     vm    bd2f4435  127.0.0.1  dc1\n";
        assert_eq!(result.out, table);

        let result = run("lictor catalog nodes -detailed", "", &[(200, NODES)]);
        assert!(
            result
                .out
                .ends_with("bd2f4435-6ec4  127.0.0.1  dc1  lan=127.0.0.1    a=b, k=v\n"),
            "{}",
            result.out
        );
    }

    #[test]
    fn filters_are_sent_as_query_parameters() {
        let line =
            "lictor catalog nodes -service=web -near=_agent -node-meta=a=b -node-meta c=d -filter=x==y";
        let result = run(line, "", &[(200, "[]")]);

        let expected_request =
            "GET /v1/catalog/service/web?node-meta=a%3Ab&node-meta=c%3Ad&near=_agent&filter=x%3D%3Dy";
        assert_eq!(result.requests, [expected_request]);
        let no_match = "No nodes match the given query - try expanding your search.\n";
        assert_eq!((result.err.as_str(), result.code), (no_match, 0));
    }

    #[test]
    fn services_are_listed_with_their_tags() {
        let all = r#"{"web":["b","a"],"consul":[]}"#;
        let result = run("lictor catalog services", "", &[(200, all)]);
        assert_eq!(result.out, "consul\nweb\n");

        let result = run("lictor catalog services -tags", "", &[(200, all)]);
        assert_eq!(result.out, "consul      \nweb         a,b\n");
    }

    #[test]
    fn service_instances_on_a_node_are_deduplicated() {
        let node = r#"{"Node":{},"Services":{"web1":{"Service":"web","Tags":["a"]},"web2":{"Service":"web","Tags":["a","b"]}}}"#;
        let result = run("lictor catalog services -node=vm -tags", "", &[(200, node)]);
        assert_eq!(result.requests, ["GET /v1/catalog/node/vm"]);
        assert_eq!(result.out, "web      a,b\n");

        let result = run("lictor catalog services -node=no", "", &[(200, "null")]);
        let no_match = "No services match the given query - try expanding your search.\n";
        assert_eq!((result.err.as_str(), result.code), (no_match, 0));
    }

    #[test]
    fn positional_arguments_are_rejected() {
        for subcommand in ["datacenters", "nodes", "services"] {
            let result = run(&format!("lictor catalog {subcommand} x"), "", &[]);
            assert_eq!(
                result.failure.as_deref(),
                Some("Too many arguments (expected 0, got 1)")
            );
        }
    }
}
