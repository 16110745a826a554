//! Runs the providers against a fake API that responds by a substring of the request.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::json;
use tempfile::TempDir;

use super::*;

/// A fake API, and a home directory for the files with credentials.
struct Fixture {
    url: String,
    requests: Arc<Mutex<Vec<String>>>,
    home: TempDir,
}

impl Fixture {
    /// Responds with the body of the first route whose pattern occurs in the request. A body that contains `Denied`
    /// has status 403.
    fn start(routes: &[(&'static str, String)]) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let (routes, requests) = (routes.to_vec(), Arc::<Mutex<Vec<String>>>::default());
        let seen = Arc::clone(&requests);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let (mut reader, mut request) = (BufReader::new(&stream), String::new());
                while reader.read_line(&mut request).unwrap() > 2 {}
                let length = request
                    .lines()
                    .find_map(|line| line.strip_prefix("content-length: "));
                let length = length.map_or(0, |length| length.parse().unwrap());
                reader.take(length).read_to_string(&mut request).unwrap();
                let (status, body) = match routes.iter().find(|(pattern, _)| request.contains(pattern)) {
                    Some((_, body)) => (if body.contains("Denied") { 403 } else { 200 }, body.as_str()),
                    None => (404, ""),
                };
                seen.lock().push(request);
                write!(
                    &stream,
                    "HTTP/1.1 {status} X\r\ncontent-length: {}\r\n\r\n{body}",
                    body.len()
                )
                .unwrap();
            }
        });
        let home = TempDir::new().unwrap();
        Self { url, requests, home }
    }

    fn fill_in(&self, text: &str) -> String {
        text.replace("$URL", &self.url)
            .replace("$HOME", self.home.path().to_str().unwrap())
    }

    fn write(&self, name: &str, content: &str) {
        let path = self.home.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, self.fill_in(content)).unwrap();
    }

    /// Returns the addresses, or the error. `variables` has space-separated `NAME=VALUE` pairs.
    async fn look_up(&self, entry: &str, variables: &str) -> String {
        let variables = self.fill_in(&format!(
            "HOME=$HOME AWS_EC2_METADATA_SERVICE_ENDPOINT=$URL {variables}"
        ));
        let pairs = variables.split(' ').filter_map(|pair| pair.split_once('='));
        let environment = Environment {
            variables: pairs
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .collect(),
            service_account_dir: self.home.path().to_owned(),
        };
        let provider = Provider::parse(&self.fill_in(entry)).unwrap();
        match provider.addresses(&environment, 8301).await {
            Ok(found) => found
                .iter()
                .map(ToString::to_string)
                .collect::<Vec<_>>()
                .join(" "),
            Err(error) => error.to_string(),
        }
    }

    #[track_caller]
    fn assert_last_request_has(&self, parts: &[&str]) {
        let request = self.requests.lock().last().cloned().unwrap();
        for part in parts {
            assert!(request.contains(part), "{part:?} is not in {request}");
        }
    }
}

#[test]
fn settings_may_be_quoted_and_errors_do_not_repeat_them() {
    let provider = Provider::parse(r#"  provider = k8s  "a key"="x=\"y\" \\" b=c"d e="" "#).unwrap();
    assert_eq!(
        json!(provider.0),
        json!({"a key": "x=\"y\" \\", "b": "c\"d", "e": "", "provider": "k8s"})
    );

    for (entry, expected) in [
        ("provider=aws key=s3cret=s3cret", "setting 2 is not KEY=VALUE"),
        ("provider=aws key=s3cret s3cret", "setting 3 is not KEY=VALUE"),
        ("provider=aws key=\"s3cret", "setting 2 is not KEY=VALUE"),
        ("provider=aws key=", "setting 2 is not KEY=VALUE"),
        ("provider=aws s3cret=a s3cret=b", "setting 3 repeats"),
        ("provider=azure key=s3cret", "unknown provider \"azure\""),
        ("key=s3cret", "unknown provider \"\""),
    ] {
        let error = Provider::parse(entry).err().unwrap().to_string();
        assert!(
            error.starts_with(expected) && !error.contains("s3cret"),
            "{error}"
        );
    }
}

#[test]
fn kubeconfig_may_use_anchors_and_numbers_and_errors_do_not_repeat_it() {
    let text = "\u{feff}---\nbase: &base\n  token: 123\nusers:\n- <<: *base\n  args: [--port, 8080]\n  skip: true\n---\nnext: 1\n";
    let expected = json!({
        "base": {"token": "123"},
        "users": [{"token": "123", "args": ["--port", "8080"], "skip": true}],
    });
    assert_eq!(kubeconfig::parse_yaml(text).unwrap(), expected);
    assert_eq!(kubeconfig::parse_yaml(&expected.to_string()).unwrap(), expected);

    let too_deep = "[".repeat(100_000);
    for invalid in [
        "a: *s3cret",
        "a: [s3cret",
        "a: 's3cret",
        "s3cret: 1\ns3cret: 2",
        &too_deep,
    ] {
        let error = kubeconfig::parse_yaml(invalid).unwrap_err().to_string();

        assert!(
            error.starts_with("invalid YAML near line ") && !error.contains("s3cret"),
            "{error}"
        );
    }
}

fn kubeconfig(user: &str) -> String {
    format!(
        "current-context: b\ncontexts:\n- {{name: a, context: {{cluster: x}}}}\n- {{name: b, context: {{cluster: c, user: u}}}}\n\
         clusters:\n- {{name: c, cluster: {{server: $URL}}}}\nusers:\n- {{name: u, user: {user}}}\n"
    )
}

#[tokio::test]
async fn ready_pods_are_listed_with_their_annotated_ports() {
    let pod = |ip: &str, phase: &str, ready: &str, port: &str| {
        json!({
            "metadata": {"annotations": {"consul.hashicorp.com/auto-join-port": port}},
            "spec": {"containers": [{"ports": [
                {"name": "serf", "containerPort": 1, "hostPort": 2}, {"name": "inner", "containerPort": 3},
            ]}]},
            "status": {"phase": phase, "podIP": ip, "hostIP": "10.9.9.9", "conditions": [{"type": "Ready", "status": ready}]},
        })
    };
    let first = json!({"metadata": {"continue": "next/page"}, "items": [
        pod("10.0.0.1", "Running", "True", ""),
        pod("10.0.0.2", "Running", "False", ""),
        pod("10.0.0.3", "Pending", "True", ""),
        {"status": {"phase": "Running", "podIP": "10.0.0.4"}},
    ]});
    let annotated = ["serf", "inner", "4", "unknown"].map(|port| pod("fd00::1", "Running", "True", port));
    let second = json!({"items": annotated});
    let api = Fixture::start(&[
        ("continue=next%2Fpage", second.to_string()),
        ("/pods?", first.to_string()),
    ]);
    api.write(".kube/config", &kubeconfig("{token: t0ken}"));

    let found = api
        .look_up(r#"provider=k8s label_selector="app=consul,x in (y)""#, "")
        .await;
    assert_eq!(
        found,
        "10.0.0.1:8301 10.0.0.4:8301 [fd00::1]:1 [fd00::1]:3 [fd00::1]:4"
    );
    api.assert_last_request_has(&[
        "/namespaces/default/",
        "labelSelector=app%3Dconsul%2Cx%20in%20%28y%29&",
        "Bearer t0ken",
    ]);

    let found = api
        .look_up(
            r#"provider=k8s host_network=true namespace=n field_selector="a=b""#,
            "",
        )
        .await;
    assert_eq!(found, "10.9.9.9:8301 10.9.9.9:2 10.9.9.9:4");
    api.assert_last_request_has(&["/namespaces/n/", "fieldSelector=a%3Db&"]);
}

#[tokio::test]
async fn kubeconfig_tokens_come_from_files_and_plugins_and_stay_out_of_errors() {
    let api = Fixture::start(&[("Bearer t0ken", json!({"message": "Denied: t0ken"}).to_string())]);
    api.write("dir/token", "t0ken\n");
    api.write("credential", &json!({"status": {"token": "t0ken"}}).to_string());
    let plugin = "{exec: {command: sh, args: [-c, cat $FILE], env: [{name: FILE, value: $HOME/credential}]}}";
    for user in ["{tokenFile: token}", plugin] {
        api.write("dir/config", &kubeconfig(user));
        let error = api.look_up("provider=k8s kubeconfig=$HOME/dir/config", "").await;
        assert_eq!(
            error,
            "failed to list Kubernetes pods: 403 Forbidden: Denied: (hidden)"
        );
    }

    let error = api.look_up("provider=k8s", "").await;
    assert!(
        error.contains(".kube/config") && error.contains("KUBERNETES_SERVICE_HOST"),
        "{error}"
    );
}

const STATIC_AWS: &str =
    "provider=aws endpoint=$URL region=r access_key_id=id secret_access_key=s tag_key=k tag_value=v";

#[tokio::test]
async fn instances_are_listed_across_pages_by_address_type() {
    let page = |number: u8, rest: &str| {
        format!(
            "<R xmlns='http://ec2.amazonaws.com/doc/2016-11-15/'><reservationSet><item><instancesSet><item>\
             <privateIpAddress>10.0.0.{number}</privateIpAddress><ipAddress>192.0.2.{number}</ipAddress>\
             <networkInterfaceSet><item><privateIpAddress>10.9.9.9</privateIpAddress><ipv6AddressesSet><item>\
             <ipv6Address>2001:db8::{number}</ipv6Address></item></ipv6AddressesSet></item></networkInterfaceSet>\
             </item><item><ipAddress/></item></instancesSet></item></reservationSet>{rest}</R>"
        )
    };
    let api = Fixture::start(&[
        ("NextToken=a%2B", page(2, "")),
        ("POST", page(1, "<nextToken>a+</nextToken>")),
    ]);

    for (setting, expected) in [
        ("", "10.0.0.1:8301 10.0.0.2:8301"),
        ("addr_type=public_v4", "192.0.2.1:8301 192.0.2.2:8301"),
        ("addr_type=public_v6", "[2001:db8::1]:8301 [2001:db8::2]:8301"),
    ] {
        assert_eq!(
            api.look_up(&format!("{STATIC_AWS} {setting}"), "").await,
            expected
        );
    }
    api.assert_last_request_has(&[
        "Name=tag%3Ak&Filter.1.Value.1=v&",
        "=running",
        "Credential=id/",
        "/r/ec2/",
    ]);
}

#[tokio::test]
async fn running_tasks_with_the_tag_are_listed() {
    let task = |ip: &str, tag: &str, status: &str| {
        let details =
            json!([{"name": "subnetId", "value": "x"}, {"name": "privateIPv4Address", "value": ip}]);
        json!({"desiredStatus": status, "tags": [{"key": "k", "value": tag}], "attachments": [{"details": details}]})
    };
    let tasks = [
        task("10.0.0.1", "v", "RUNNING"),
        task("10.0.0.2", "w", "RUNNING"),
        task("10.0.0.3", "v", "STOPPED"),
    ];
    let api = Fixture::start(&[
        ("ListClusters", json!({"clusterArns": ["c"]}).to_string()),
        ("nextToken", json!({"taskArns": ["b"]}).to_string()),
        (
            r#""family":"f""#,
            json!({"taskArns": ["a"], "nextToken": "n"}).to_string(),
        ),
        ("DescribeTasks", json!({"tasks": tasks}).to_string()),
    ]);

    assert_eq!(
        api.look_up(&format!("{STATIC_AWS} service=ecs ecs_family=f"), "")
            .await,
        "10.0.0.1:8301"
    );
    api.assert_last_request_has(&[r#""cluster":"c""#, r#""tasks":["a","b"]"#, "/r/ecs/"]);
}

#[tokio::test]
async fn credentials_and_region_come_from_each_source() {
    let keys = |id: &str| json!({"AccessKeyId": id, "SecretAccessKey": "s", "Token": "t0ken"}).to_string();
    let assumed = "<R><AccessKeyId>web</AccessKeyId><SecretAccessKey>s</SecretAccessKey><SessionToken>t0ken</SessionToken></R>";
    let api = Fixture::start(&[
        ("PUT /latest/api/token", "session".to_owned()),
        ("security-credentials/role ", keys("instance")),
        ("security-credentials/ ", "role".to_owned()),
        (
            "x-aws-ec2-metadata-token: session",
            json!({"region": "of-instance"}).to_string(),
        ),
        (
            "GET /ecs/task",
            json!({"TaskARN": "arn:aws:ecs:of-task:0:task/x"}).to_string(),
        ),
        ("authorization: container-token", keys("container")),
        ("WebIdentityToken=jwt", assumed.to_owned()),
        (
            "DescribeInstances",
            "<R><Code>Denied</Code><Message>t0ken\nmore</Message></R>".to_owned(),
        ),
    ]);
    api.write("jwt", "jwt\n");
    let profiles = "[default]\naws_access_key_id=wrong\n[p]\naws_access_key_id = file # comment\naws_secret_access_key=s\n\
        aws_session_token=t0ken\n[other]\naws_access_key_id=wrong\n";
    api.write(".aws/credentials", profiles);

    for (variables, id, region) in [
        ("AWS_REGION=unused", "instance", "of-instance"),
        (
            "AWS_ACCESS_KEY_ID=env AWS_SECRET_ACCESS_KEY=s AWS_SESSION_TOKEN=t0ken AWS_PROFILE=p",
            "env",
            "of-instance",
        ),
        ("AWS_PROFILE=p", "file", "of-instance"),
        (
            "ECS_CONTAINER_METADATA_URI_V4=$URL/ecs AWS_CONTAINER_CREDENTIALS_FULL_URI=$URL/c \
             AWS_CONTAINER_AUTHORIZATION_TOKEN=container-token",
            "container",
            "of-task",
        ),
        (
            "AWS_EC2_METADATA_DISABLED=true AWS_REGION=of-env AWS_WEB_IDENTITY_TOKEN_FILE=$HOME/jwt AWS_ENDPOINT_URL_STS=$URL",
            "web",
            "of-env",
        ),
    ] {
        let error = api
            .look_up("provider=aws endpoint=$URL tag_key=k tag_value=v", variables)
            .await;
        assert_eq!(
            error, "failed to list EC2 instances: 403 Forbidden: Denied: (hidden)",
            "{variables}"
        );
        api.assert_last_request_has(&[
            &format!("Credential={id}/"),
            &format!("/{region}/ec2/"),
            "x-amz-security-token: t0ken",
        ]);
    }
}
