//! Implements `members`, which lists the members of the cluster.

use std::collections::BTreeMap;

use lictor_client::{ApiRequest, ApiResponse};
use lictor_filter::compile_regex;
use serde::Deserialize;
use serde_json::Value;

use super::incomplete_results::warn_about_acls;
use super::table_output::print_table;
use super::{CommandError, ExitCodeResult, Ui, decode, print_json};
use crate::args::OutputFormat;
use crate::args::cluster::MembersArgs;

/// Exit code when no member matches the filters.
const EXIT_NO_MEMBERS: u8 = 2;

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Member {
    name: String,
    addr: String,
    port: u16,
    #[serde(default)]
    tags: BTreeMap<String, String>,
    status: u8,
}

impl Member {
    fn tag(&self, name: &str) -> Option<&str> {
        self.tags
            .get(name)
            .map(String::as_str)
            .filter(|text| !text.is_empty())
    }

    fn address(&self) -> String {
        if self.addr.contains(':') {
            format!("[{}]:{}", self.addr, self.port)
        } else {
            format!("{}:{}", self.addr, self.port)
        }
    }

    /// Returns the name of the member's numeric Serf status.
    fn status(&self) -> &'static str {
        match self.status {
            1 => "alive",
            2 => "leaving",
            3 => "left",
            4 => "failed",
            _ => "none",
        }
    }

    /// Fills in the default `segment` and `ap` (admin partition) tags for display.
    fn with_default_tags(mut self) -> Self {
        let segment = match self.tag("role") {
            Some("consul") => Some("<all>"),
            Some("node") if self.tag("segment").is_none() => Some("<default>"),
            _ => None,
        };
        if let Some(segment) = segment {
            self.tags.insert("segment".to_owned(), segment.to_owned());
        }
        self.tags
            .entry("ap".to_owned())
            .or_insert_with(|| "default".to_owned());
        self
    }

    fn summary_row(&self, build_tag: &str) -> [String; 9] {
        let kind = match self.tag("role") {
            Some("node") => "client",
            Some("consul") => "server",
            _ => "unknown",
        };
        // The `build` tag can have the form `VERSION:REVISION`.
        let build = self.tag(build_tag).unwrap_or("unknown");
        let build = build.split(':').next().unwrap_or_default();
        let or_unknown = |name| self.tag(name).unwrap_or("unknown");
        [
            &self.name,
            &self.address(),
            self.status(),
            kind,
            build,
            or_unknown("vsn"),
            or_unknown("dc"),
            or_unknown("ap"),
            or_unknown("segment"),
        ]
        .map(str::to_owned)
    }

    fn detailed_row(&self) -> [String; 4] {
        let tags: Vec<_> = self
            .tags
            .iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect();
        [
            self.name.clone(),
            self.address(),
            self.status().to_owned(),
            tags.join(","),
        ]
    }
}

pub(crate) async fn run(args: &MembersArgs, ui: &mut Ui<'_>) -> ExitCodeResult {
    let status_filter = compile_regex(&args.status)
        .map_err(|error| CommandError(format!("Failed to compile status regexp: {error}")))?;
    let (is_json, shows_own_version) = (
        args.format == OutputFormat::Json,
        args.lictor_version == Some(true),
    );
    let request = ApiRequest::get("agent/members")
        .with("segment", args.segment.as_deref().unwrap_or("_all"))
        .with_flag("wan", args.wan)
        .with_optional("filter", args.filter.as_deref())
        .with_optional("explain", (is_json || shows_own_version).then_some(""));
    let failed = |error| CommandError(format!("Error retrieving members: {error}"));
    let client = ui.local_client(&args.client).await?;
    let response = client.send(request).await;
    let response = response.and_then(ApiResponse::require_found).map_err(failed)?;
    let mut found = Vec::new();
    // A client agent responds to `?wan` with `null`.
    let objects = response.json::<Option<Vec<Value>>>().map_err(failed)?;
    let needs_server =
        || CommandError("Only servers know the WAN members; set -http-addr to a server".to_owned());
    for object in objects.ok_or_else(needs_server)? {
        found.push((decode::<Member>(&object)?.with_default_tags(), object));
    }
    if let Some(advice) = response.header(super::NO_LEADER_HEADER) {
        ui.warn(format_args!("Warning: {advice}"))?;
    }
    warn_about_acls(&client, (&response).into(), ui).await?;
    found.retain(|(member, _)| status_filter.is_match(member.status()));
    found.sort_by(|(a, _), (b, _)| a.name.cmp(&b.name));
    let (members, objects): (Vec<_>, Vec<_>) = found.into_iter().unzip();
    if is_json {
        print_json(ui, &objects)?;
    }
    if is_json || members.is_empty() {
        return Ok(if members.is_empty() { EXIT_NO_MEMBERS } else { 0 });
    }
    if args.detailed == Some(true) {
        let header = ["Node", "Address", "Status", "Tags"].map(str::to_owned);
        let rows: Vec<_> = std::iter::once(header)
            .chain(members.iter().map(Member::detailed_row))
            .collect();
        print_table(ui, &rows)?;
    } else {
        let header = [
            "Node",
            "Address",
            "Status",
            "Type",
            "Build",
            "Protocol",
            "DC",
            "Partition",
            "Segment",
        ]
        .map(str::to_owned);
        let build_tag = if shows_own_version {
            "lictor_version"
        } else {
            "build"
        };
        let rows: Vec<_> = std::iter::once(header)
            .chain(members.iter().map(|member| member.summary_row(build_tag)))
            .collect();
        print_table(ui, &rows)?;
    }
    Ok(0)
}

#[cfg(test)]
mod tests {
    use crate::testing::run;

    const TWO_MEMBERS: &str = r#"[{"Name":"b","Addr":"127.0.0.2","Port":8301,"Status":4,"Tags":{"role":"node","build":"1.20.6:","vsn":"2","dc":"dc1"}},
        {"Name":"a","Addr":"127.0.0.1","Port":8301,"Status":1,"Tags":{"role":"consul","build":"1.20.6:","vsn":"2","dc":"dc1","ap":"default"}}]"#;

    #[test]
    fn members_are_printed_as_a_table_sorted_by_name() {
        let result = run("lictor members", "", &[(200, TWO_MEMBERS)]);

        assert_eq!(result.requests, ["GET /v1/agent/members?segment=_all"]);
        let table = "Node  Address         Status  Type    Build   Protocol  DC   Partition  Segment\n\
                     a     127.0.0.1:8301  alive   server  1.20.6  2         dc1  default    <all>\n\
                     b     127.0.0.2:8301  failed  client  1.20.6  2         dc1  default    <default>\n";
        assert_eq!(result.out, table);
    }

    #[test]
    fn detailed_output_shows_all_tags() {
        let result = run(
            "lictor members -detailed -status=failed -wan",
            "",
            &[(200, TWO_MEMBERS)],
        );

        assert_eq!(result.requests, ["GET /v1/agent/members?segment=_all&wan=1"]);
        let table = "Node  Address         Status  Tags\n\
                     b     127.0.0.2:8301  failed  ap=default,build=1.20.6:,dc=dc1,role=node,segment=<default>,vsn=2\n";
        assert_eq!(result.out, table);
    }

    #[test]
    fn no_matching_member_exits_with_code_2() {
        let result = run("lictor members -status=left", "", &[(200, TWO_MEMBERS)]);

        assert_eq!((result.code, result.out.as_str(), result.failure), (2, "", None));
    }

    #[test]
    fn invalid_status_regex_is_rejected_before_any_request() {
        let result = run("lictor members -status=(", "", &[]);

        assert!(
            result
                .failure
                .expect("the command should fail")
                .starts_with("Failed to compile status regexp: ")
        );
    }
}
