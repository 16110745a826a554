//! Implements `operator version`, which shows the cluster version and the version of each server.

use serde::Deserialize;

use super::{Outcome, Ui};
use crate::args::node::PlainArgs;
use crate::client::Call;
use crate::commands::{query_failed, table};

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Releases {
    level: u32,
    servers: Vec<Server>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Server {
    node: String,
    version: String,
    level: u32,
}

pub(super) async fn run(args: &PlainArgs, ui: &mut Ui<'_>) -> Outcome {
    let mut client = ui.client(&args.client)?;
    let asked = client.fetch(Call::get("operator/version")).await;
    let Releases { level, servers } = asked.map_err(query_failed)?;
    let highest = servers.iter().map(|server| server.level).max().unwrap_or(level);
    let behind = servers.iter().filter(|server| server.level < highest);
    let behind: Vec<_> = behind.map(|server| server.node.as_str()).collect();
    let why = if behind.is_empty() {
        "supported by all servers".to_owned()
    } else {
        format!("upgrade these servers to raise it: {}", behind.join(", "))
    };
    ui.line(format_args!("Cluster version {level}: {why}\n"))?;
    let head = ["Node", "Build", "Max Cluster Version"].map(str::to_owned);
    let row = |server: Server| [server.node, server.version, server.level.to_string()];
    let rows: Vec<_> = std::iter::once(head)
        .chain(servers.into_iter().map(row))
        .collect();
    table(ui, &rows)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::run;

    #[test]
    fn who_holds_the_level_back_is_named() {
        let answer = r#"{"Level":0,"Servers":[
            {"ID":"i-1","Node":"n1","Version":"0.2.0","Level":1},
            {"ID":"i-2","Node":"n2","Version":"0.1.0","Level":0}]}"#;
        let ran = run("lictor operator version", "", &[(200, answer)]);

        assert_eq!(ran.asked, ["GET /v1/operator/version"]);
        let expected = "Cluster version 0: upgrade these servers to raise it: n2\n\nNode  Build  Max Cluster \
         Version\nn1    0.2.0  1\nn2    0.1.0  0\n";
        assert_eq!(ran.out, expected);

        let one = r#"{"Level":1,"Servers":[{"ID":"i-1","Node":"n1","Version":"0.2.0","Level":1}]}"#;
        let ran = run("lictor operator version", "", &[(200, one)]);
        assert!(
            ran.out
                .starts_with("Cluster version 1: supported by all servers\n"),
            "{}",
            ran.out
        );
    }
}
