//! `provider=aws`: the running EC2 instances or ECS tasks that have a tag.

use std::net::IpAddr;

use lictor_outbound::aws::{Credentials, find_credentials, find_region, service_url, sign};
use lictor_outbound::{CloudRequest, Context as _};
use reqwest::Method;
use roxmltree::{Document, Node};
use serde_json::{Value, json};
use time::OffsetDateTime;

use super::{Environment, PAGES_MAX, Provider, Result, elements, fail, text};

/// The number of tasks that one `DescribeTasks` request may name.
const TASKS_PER_REQUEST: usize = 100;

pub(super) async fn addresses(provider: &Provider, environment: &Environment) -> Result<Vec<IpAddr>> {
    // As in Consul, an unknown `service` or `addr_type` selects the default.
    let is_ecs = provider.get("service") == Some("ecs");
    let service = if is_ecs { "ecs" } else { "ec2" };
    let region = match provider.get("region") {
        Some(region) => region.to_owned(),
        None => find_region(environment)
            .await
            .failed_to("read the AWS region from the metadata service (set region=)")?,
    };
    let names = ["access_key_id", "secret_access_key", "session_token"];
    let credentials = match Credentials::read(names, |name| provider.get(name)) {
        Some(configured) => configured,
        None => find_credentials(environment, &region).await?,
    };
    let endpoint = provider.get("endpoint").map(str::to_owned);
    let api = Api {
        url: endpoint.unwrap_or_else(|| service_url(service, &region)),
        credentials,
        scope: (&region, service),
        tag_key: provider.get("tag_key").unwrap_or_default(),
        tag_value: provider.get("tag_value").unwrap_or_default(),
    };
    if is_ecs {
        api.tasks(provider).await.failed_to("list ECS tasks")
    } else {
        api.instances(provider).await.failed_to("list EC2 instances")
    }
}

struct Api<'a> {
    url: String,
    credentials: Credentials,
    /// The region and the service.
    scope: (&'a str, &'a str),
    tag_key: &'a str,
    tag_value: &'a str,
}

impl Api<'_> {
    fn signed(&self, mut request: CloudRequest) -> CloudRequest {
        sign(
            &mut request,
            &self.credentials,
            self.scope,
            OffsetDateTime::now_utc(),
        );
        request
    }

    async fn instances(&self, provider: &Provider) -> Result<Vec<IpAddr>> {
        let address_path = match provider.get("addr_type") {
            Some("public_v4") => "ipAddress",
            Some("public_v6") => "networkInterfaceSet/item/ipv6AddressesSet/item/ipv6Address",
            _ => "privateIpAddress",
        };
        let path = format!("reservationSet/item/instancesSet/item/{address_path}");
        let (tag_filter, mut next_token, mut found) =
            (format!("tag:{}", self.tag_key), None::<String>, Vec::new());
        for _ in 0..PAGES_MAX {
            let mut parameters = vec![
                ("Action", "DescribeInstances"),
                ("Version", "2016-11-15"),
                ("Filter.1.Name", &tag_filter),
                ("Filter.1.Value.1", self.tag_value),
                ("Filter.2.Name", "instance-state-name"),
                ("Filter.2.Value.1", "running"),
            ];
            parameters.extend(next_token.as_deref().map(|token| ("NextToken", token)));
            let response = self
                .signed(CloudRequest::form(&self.url, &parameters)?)
                .send()
                .await?;
            let page = Document::parse(&response).failed_to("parse the response")?;
            found.extend(texts_at(&page, &path).filter_map(|ip| ip.parse::<IpAddr>().ok()));
            next_token = texts_at(&page, "nextToken").next().map(str::to_owned);
            if next_token.is_none() {
                return Ok(found);
            }
        }
        fail("the response has too many pages")
    }

    async fn tasks(&self, provider: &Provider) -> Result<Vec<IpAddr>> {
        let clusters = match provider.get("ecs_cluster") {
            Some(cluster) => vec![cluster.into()],
            None => self.list_ecs("ListClusters", json!({}), "clusterArns").await?,
        };
        let mut found = Vec::new();
        for cluster in clusters {
            let mut filter = json!({"cluster": cluster, "desiredStatus": "RUNNING"});
            if let Some(family) = provider.get("ecs_family") {
                filter["family"] = family.into();
            }
            let tasks = self.list_ecs("ListTasks", filter, "taskArns").await?;
            for tasks in tasks.chunks(TASKS_PER_REQUEST) {
                let input = json!({"cluster": cluster, "include": ["TAGS"], "tasks": tasks});
                let response = self.call_ecs("DescribeTasks", &input).await?;
                found.extend(elements(&response["tasks"]).filter_map(|task| self.task_address(task)));
            }
        }
        Ok(found)
    }

    fn task_address(&self, task: &Value) -> Option<IpAddr> {
        let has_tag =
            elements(&task["tags"]).any(|tag| tag["key"] == self.tag_key && tag["value"] == self.tag_value);
        if !has_tag || task["desiredStatus"] != "RUNNING" {
            return None;
        }
        let mut details =
            elements(&task["attachments"]).flat_map(|attachment| elements(&attachment["details"]));
        text(&details.find(|detail| detail["name"] == "privateIPv4Address")?["value"])
            .parse()
            .ok()
    }

    /// Returns the elements of `field` in all pages of a listing.
    async fn list_ecs(&self, action: &str, mut input: Value, field: &str) -> Result<Vec<Value>> {
        let mut all = Vec::new();
        for _ in 0..PAGES_MAX {
            let page = self.call_ecs(action, &input).await?;
            all.extend(elements(&page[field]).cloned());
            match text(&page["nextToken"]) {
                "" => return Ok(all),
                token => input["nextToken"] = token.into(),
            }
        }
        fail("the response has too many pages")
    }

    async fn call_ecs(&self, action: &str, input: &Value) -> Result<Value> {
        let request = CloudRequest {
            headers: vec![
                ("content-type", "application/x-amz-json-1.1".to_owned()),
                (
                    "x-amz-target",
                    format!("AmazonEC2ContainerServiceV20141113.{action}"),
                ),
            ],
            body: input.to_string(),
            ..CloudRequest::new(Method::POST, &self.url)?
        };
        self.signed(request).json().await
    }
}

/// Returns the texts of the elements at `path` below the root element.
fn texts_at<'a>(document: &'a Document<'_>, path: &str) -> std::vec::IntoIter<&'a str> {
    let mut nodes = vec![document.root_element()];
    for name in path.split('/') {
        let children = nodes.iter().flat_map(Node::children);
        nodes = children.filter(|child| child.has_tag_name(name)).collect();
    }
    nodes
        .iter()
        .filter_map(Node::text)
        .collect::<Vec<_>>()
        .into_iter()
}
