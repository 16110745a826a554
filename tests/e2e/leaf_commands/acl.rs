//! The `acl` commands, `login` and `logout`.

use std::fs;

use anyhow::{Result, ensure};
use lictor_tests::{Server, ServerOptions, wait_until, wan_address};
use serde_json::json;

use super::user::{User, word_after};
use crate::acl::TIMEOUT;
use crate::auth_methods::stub_identity_provider::{JwtSigner, now};

const SECRET: &str = "c0ffee00-1111-4222-8333-555555555555";

pub(super) fn scenario(user: &mut User) -> Result<()> {
    // With `allow`, the harness can see that the server is ready before a token exists.
    let server = Server::start_with(ServerOptions {
        hcl: r#"acl { enabled = true default_policy = "allow" }"#.to_owned(),
        ..ServerOptions::default()
    })?;
    user.connect_to(&server);
    let bootstrap = user.start("acl bootstrap -")?.enter(&format!("{SECRET}\n"))?;
    bootstrap.finish(0, "global-management")?;
    user.export("CONSUL_HTTP_TOKEN", SECRET);
    policies_roles_and_tokens(user)?;
    templated_policies(user)?;
    logins(user)?;
    replication(user, &server)
}

/// Makes a datacenter with a token of its own a secondary of `primary`.
fn replication(user: &mut User, primary: &Server) -> Result<()> {
    const OWN: &str = "c0ffee00-1111-4222-8333-666666666666";
    user.run("acl replication status", "is not a secondary")?;
    let mut secondary = Server::start_with(ServerOptions {
        hcl: format!(
            r#"datacenter = "dc2" acl {{ enabled = true tokens {{ initial_management = "{OWN}" }} }}"#
        ),
        token: OWN.to_owned(),
        ..ServerOptions::default()
    })?;
    secondary.kill()?;
    secondary.relaunch_with_hcl(&format!(
        r#"primary_datacenter = "dc1" retry_join_wan = ["{}"]
           acl {{ enable_token_replication = true tokens {{ replication = "{SECRET}" }} }}"#,
        wan_address(primary.node_config())
    ))?;
    let cluster = wait_until("replication to ask for a confirmation", TIMEOUT, || {
        let status = secondary.get("/v1/acl/replication?explain")?.json()?;
        Ok(status["UnconfirmedCluster"]
            .as_str()
            .filter(|id| !id.is_empty())
            .map(str::to_owned))
    })?;
    user.connect_to(&secondary);
    let confirm = format!("acl replication confirm {cluster}");
    user.fail("acl replication status", &confirm)?;
    user.fail(&confirm, "ACL not found")?;
    user.run(
        &format!("acl replication confirm -token={OWN} {cluster}"),
        "Confirmed",
    )?;
    user.run("acl replication status", "Primary:       dc1").map(drop)
}

fn policies_roles_and_tokens(user: &mut User) -> Result<()> {
    let create = user.start("acl policy create -name=app -rules=-")?;
    create
        .enter("key_prefix \"app/\" { policy = \"write\" }\n")?
        .finish(0, "Rules:\nkey_prefix")?;
    user.run(
        "acl policy update -name=app -description=shop",
        "Description:  shop",
    )?;
    user.run("acl policy read -name=app", "key_prefix \"app/\"")?;
    user.run("acl policy list", "app:")?;
    user.run("acl role create -name=ops -policy-name=app", " - app")?;
    user.run(
        "acl role update -name=ops -service-identity=web",
        "web (Datacenters: all)",
    )?;
    user.run("acl role read -name=ops", " - app")?;
    user.run("acl role list", "ops:")?;
    let id = word_after(
        &user.run("acl token create -role-name=ops", " - ops")?,
        "AccessorID:",
    )?;
    user.run(
        &format!("acl token update -id={id} -description=worker"),
        "worker",
    )?;
    user.run(&format!("acl token read -id={id}"), "worker")?;
    user.run(&format!("acl token clone -id={id} -description=copy"), " - ops")?;
    user.run("acl token list", "copy")?;
    user.run(
        &format!("acl explain -accessor-id={id} -key=app/x -access=write"),
        "key_prefix",
    )?;
    user.run(&format!("acl token delete -id={id}"), "deleted successfully")?;
    user.run("acl role delete -name=ops", "deleted successfully")?;
    user.run("acl policy delete -name=app", "deleted successfully")?;
    Ok(())
}

fn templated_policies(user: &mut User) -> Result<()> {
    const DNS: &str = "   builtin/dns (Datacenters: all)\n";
    const WEB: &str = "   builtin/service (Name: web, Datacenters: all)\n";
    const NODE: &str = "   builtin/node (Name: n1, Datacenters: all)\n";
    let exactly = |lines: &[&str]| format!("Templated Policies:\n{}\n", lines.concat());

    user.run("acl templated-policy list", "builtin/dns")?;
    user.run("acl templated-policy read -name=builtin/dns", "node_prefix")?;
    user.run(
        "acl templated-policy preview -name=builtin/service -var=name:web",
        "service \"web\"",
    )?;
    let token = user.run(
        "acl token create -description=DNS -templated-policy=builtin/dns",
        &exactly(&[DNS]),
    )?;
    let (id, secret) = (
        word_after(&token, "AccessorID:")?,
        word_after(&token, "SecretID:")?,
    );
    user.run(&format!("acl set-agent-token dns {secret}"), "set successfully")?;
    user.run(
        &format!("acl explain -accessor-id={id} -service=web"),
        "builtin/dns",
    )?;

    fs::write(
        user.path("node.hcl"),
        r#"TemplatedPolicy "builtin/node" { Name = "n1" }"#,
    )?;
    let create = "acl role create -name=dns -templated-policy=builtin/service -var=Name:web";
    user.run(
        &format!("{create} -templated-policy-file=node.hcl"),
        &exactly(&[NODE, WEB]),
    )?;
    for update in [
        format!("acl token update -id={id}"),
        "acl role update -name=dns".to_owned(),
    ] {
        for (flags, expected) in [
            ("-replace-templated-policy-file=node.hcl", &[NODE][..]),
            (
                "-append-templated-policy=builtin/service -var name:web",
                &[NODE, WEB],
            ),
            ("-append-templated-policy-file=node.hcl", &[NODE, WEB]),
            ("-replace-templated-policy=builtin/dns", &[DNS]),
            ("-description=other", &[DNS]),
        ] {
            user.run(&format!("{update} {flags}"), &exactly(expected))?;
        }
    }
    user.fail(
        "acl token create -policy-name=global-management -var=name:web",
        "-var requires",
    )
}

fn logins(user: &mut User) -> Result<()> {
    let signer = JwtSigner::new("k1")?;
    let config = json!({ "JWTValidationPubKeys": [signer.pem] });
    fs::write(user.path("method.json"), config.to_string())?;
    fs::write(
        user.path("jwt"),
        signer.sign(&json!({ "sub": "bob", "iat": now()? - 5, "exp": now()? + 600 }))?,
    )?;

    user.run(
        "acl auth-method create -name=sso -type=jwt -config=@method.json",
        "sso",
    )?;
    user.run("acl auth-method update -name=sso -description=staff", "staff")?;
    user.run("acl auth-method read -name=sso", "JWTValidationPubKeys")?;
    user.run("acl auth-method list", "sso:")?;
    let rule = user.run(
        "acl binding-rule create -method=sso -bind-type=service -bind-name=web",
        "web",
    )?;
    let id = word_after(&rule, "ID:")?;
    user.run(&format!("acl binding-rule update -id={id} -bind-name=api"), "api")?;
    user.run(&format!("acl binding-rule read -id={id}"), "api")?;
    user.run("acl binding-rule list", &id)?;

    user.run(
        "login -method=sso -bearer-token-file=jwt -token-sink-file=token",
        "",
    )?;
    let token = fs::read_to_string(user.path("token"))?;
    ensure!(!token.is_empty());
    user.run(
        &format!("acl token read -self -token={token}"),
        "api (Datacenters: all)",
    )?;
    user.run(&format!("logout -token={token}"), "")?;
    user.fail(&format!("acl token read -self -token={token}"), "ACL not found")?;

    user.run(
        &format!("acl binding-rule delete -id={id}"),
        "deleted successfully",
    )?;
    user.run("acl auth-method delete -name=sso", "deleted successfully")?;
    Ok(())
}
