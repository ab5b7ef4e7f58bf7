//! The commands around the HTTP gateway: `nomad console`, contexts for SDKs, rate limits of roles, and `nomad up`.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nodenomad_cmd::cluster::node_file::NodeFile;
use serde_json::json;

use crate::support::commands::{eventually, fails, succeeds, wait_for_http_addresses};
use crate::support::terminal::Terminal;
use crate::support::{Cluster, NOMAD, UP_LOCK};

const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// A running `nomad console`.
struct Console {
    child: Child,
    address: String,
    /// The path and query of the printed link.
    link: String,
}

impl Console {
    fn start(mut command: Command) -> Console {
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap();
        let url =
            BufReader::new(child.stdout.take().unwrap()).lines().next().expect("it prints a link").unwrap();
        let url = url.strip_prefix("http://").unwrap();
        let (address, link) = url.split_at(url.find('/').unwrap());
        Console { child, address: address.to_owned(), link: link.to_owned() }
    }

    /// Opens the link, and returns the `Cookie` header for further requests.
    fn sign_in(&self) -> String {
        let (status, response) = http(&self.address, &format!("GET {}", self.link), &[], "");
        assert_eq!(status, 303, "{response}");
        let cookie = response.lines().find_map(|line| line.strip_prefix("set-cookie: ")).unwrap();
        assert!(cookie.ends_with("; HttpOnly; SameSite=Strict"), "{cookie}");
        format!("Cookie: {}", cookie.split(';').next().unwrap())
    }
}

impl Drop for Console {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Sends a request such as `GET /path`.
fn send(address: &str, request: &str, headers: &[&str], body: &str) -> TcpStream {
    let mut text = format!("{request} HTTP/1.1\r\nConnection: close\r\nContent-Length: {}\r\n", body.len());
    if !headers.iter().any(|header| header.starts_with("Host:")) {
        text += &format!("Host: {address}\r\n");
    }
    text.extend(headers.iter().flat_map(|header| [*header, "\r\n"]));
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(READ_TIMEOUT)).unwrap();
    stream.write_all(format!("{text}\r\n{body}").as_bytes()).unwrap();
    stream
}

/// Returns the status and the whole text of the response.
fn http(address: &str, request: &str, headers: &[&str], body: &str) -> (u16, String) {
    let mut response = String::new();
    send(address, request, headers, body).read_to_string(&mut response).unwrap();
    (response.split(' ').nth(1).unwrap().parse().unwrap(), response)
}

fn http_address(cluster: &Cluster, n: usize) -> String {
    NodeFile::read(&cluster.nodes[n].dir).unwrap().http
}

fn insecure_cluster() -> Cluster {
    let mut cluster = Cluster::new(1);
    cluster.restart_all_with(&["--bootstrap", "--insecure"]);
    wait_for_http_addresses(&cluster);
    cluster
}

#[test]
fn console_admits_one_browser_and_streams_responses() {
    let c = &Cluster::single();
    wait_for_http_addresses(c);
    let mut console = Console::start(c.command(&["console", "--no-open"]));
    let address = &console.address.clone();
    assert_eq!(http(address, "GET /v1/whoami", &[], "").0, 403);
    assert_eq!(http(address, "GET /?token=wrong", &[], "").0, 403);
    let cookie = &console.sign_in();
    assert_eq!(http(address, &format!("GET {}", console.link), &[], "").0, 403, "the link works once");
    assert!(http(address, "GET /v1/whoami", &[cookie], "").1.contains(r#""user":"admin""#));

    for foreign in ["Host: example.test", "Origin: http://127.0.0.1:1", "Sec-Fetch-Site: same-site"] {
        let (status, response) = http(address, "PUT /v1/kv?key=k", &[cookie, foreign], "foreign");
        assert!(status == 403 && response.contains("nothing_changed"), "{foreign}: {response}");
    }
    assert_eq!(c.nomad_with(&["kv", "get", "k"], b"").0, Some(1));

    let mut events = BufReader::new(send(address, "GET /v1/changes?prefix=k", &[cookie], "")).lines();
    assert!(events.next().unwrap().unwrap().contains("200"));
    let origin = format!("Origin: http://{address}");
    assert_eq!(http(address, "PUT /v1/kv?key=k", &[cookie, &origin], "streamed").0, 200);
    assert!(events.any(|line| line.unwrap().contains("streamed")));

    let pid = rustix::process::Pid::from_child(&console.child);
    rustix::process::kill_process(pid, rustix::process::Signal::INT).unwrap();
    assert_eq!(console.child.wait().unwrap().code(), Some(0), "an open stream does not delay Ctrl-C");
}

#[tokio::test]
async fn console_fails_over_and_needs_no_quorum() {
    let (mut cluster, _) = Cluster::start_replicated(3, "m").await;
    // The shard map gets a node's HTTP address only a moment after the node has joined.
    eventually(|| {
        let exported = cluster.command(&["context", "export", "--sdk"]).output().unwrap().stdout;
        (0..3)
            .all(|n| String::from_utf8_lossy(&exported).contains(&format!("{:?}", http_address(&cluster, n))))
    });
    let console = Console::start(cluster.command(&["console", "--no-open"]));
    let cookie = &console.sign_in();
    let whoami = || http(&console.address, "GET /v1/whoami", &[cookie], "");
    assert_eq!(whoami().0, 200);

    cluster.nodes[0].pause(true);
    assert_eq!(whoami().0, 200, "a node that hangs is skipped");
    cluster.nodes[0].kill();
    eventually(|| http(&console.address, "PUT /v1/kv?key=k", &[cookie], "v").0 == 200);

    cluster.nodes[1].kill();
    assert_eq!(whoami().0, 200);
    // The context may not list the last node yet.
    let late = Console::start(cluster.command(&["console", "--no-open", "-e", &cluster.quic(2)]));
    assert_eq!(http(&late.address, "GET /v1/whoami", &[&late.sign_in()], "").0, 200);

    cluster.nodes[2].kill();
    let (status, response) = whoami();
    assert!(status == 503 && response.contains(&http_address(&cluster, 2)), "{response}");
}

#[test]
fn console_opens_the_browser_for_an_insecure_cluster() {
    let c = &insecure_cluster();
    let (browser, opened) = (c.dir().join("browser"), c.dir().join("opened"));
    std::fs::write(&browser, format!("#!/bin/sh\necho \"$1\" > '{}'\n", opened.display())).unwrap();
    std::fs::set_permissions(&browser, PermissionsExt::from_mode(0o700)).unwrap();
    let mut command = c.command(&["console"]);
    command.env("BROWSER", &browser).env("TMPDIR", c.dir());
    let console = Console::start(command);
    eventually(|| std::fs::read_to_string(&opened).is_ok_and(|text| text.ends_with('\n')));
    let argument = std::fs::read_to_string(&opened).unwrap();
    assert!(!argument.contains("token"), "{argument}");
    let page = std::path::Path::new(argument.trim_end());
    assert_eq!(page.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    let redirect = format!("url=http://{}{}\"", console.address, console.link);
    assert!(std::fs::read_to_string(page).unwrap().contains(&redirect));
    assert_eq!(http(&console.address, "PUT /v1/kv?key=k", &[&console.sign_in()], "v").0, 200);
    assert_eq!(succeeds(c, "kv get k").text().trim_end(), "v");
    assert!(Command::new("kill").arg(console.child.id().to_string()).status().unwrap().success());
    eventually(|| !page.exists());

    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let line = format!("console --no-open --port {}", taken.local_addr().unwrap().port());
    assert!(fails(c, &line, 2).err.contains("another --port"));
}

#[test]
fn sdk_context_has_a_token_and_no_private_key() {
    let c = &Cluster::single();
    wait_for_http_addresses(c);
    succeeds(c, "user add ann --role reader");
    let exported = succeeds(c, "context export --sdk --user ann --ttl 1h");
    let context: toml::Table = exported.text().parse().unwrap();
    let names: Vec<&str> = context.keys().map(String::as_str).collect();
    assert_eq!(names.len(), 6, "{names:?}");
    assert!(!exported.text().contains("PRIVATE KEY"));
    assert_eq!(context["gateways"], toml::Value::from(vec![http_address(c, 0)]));
    let authorities = succeeds(c, "cert ca -o json").json();
    assert_eq!(context["gateway-ca"].as_str(), authorities["gateway_certificate"].as_str());

    let bearer = format!("Authorization: Bearer {}", context["token"].as_str().unwrap());
    let whoami = || http(&http_address(c, 0), "GET /v1/whoami", &[&bearer], "");
    assert!(whoami().1.contains(r#""user":"ann""#));
    succeeds(c, &format!("cert revoke {} --yes", exported.err.split_whitespace().last().unwrap()));
    eventually(|| whoami().0 == 401);

    let file = c.dir().join("sdk.toml");
    let line = format!("context export --sdk --file {}", file.display());
    assert!(fails(c, &format!("{line} --user nobody"), 1).err.contains("does not exist"));
    assert_eq!(succeeds(c, &format!("{line} -o json")).json()["user"], "admin");
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    assert!(fails(c, &line, 2).err.contains("already exists"));
    let refused = fails(c, &format!("context add sdk --from {}", file.display()), 2);
    assert!(refused.err.contains("exported for the Go, Python and TypeScript SDKs"), "{refused:?}");

    let public: toml::Table = succeeds(c, "context export --sdk --system-roots").text().parse().unwrap();
    assert_eq!((public["tls"].as_bool(), public.get("gateway-ca")), (Some(true), None));
}

#[test]
fn sdk_context_of_an_insecure_cluster_has_no_token() {
    let c = &insecure_cluster();
    let context: toml::Table = succeeds(c, "context export --sdk").text().parse().unwrap();
    assert_eq!(context["insecure"].as_bool(), Some(true));
    assert!(context.contains_key("gateways") && !context.contains_key("token"));
    assert!(fails(c, "context export --sdk --user ann", 2).err.contains("--insecure"));
}

#[test]
fn role_without_rules_limits_the_rate_of_a_user() {
    let c = &Cluster::single();
    fails(c, "role add slow", 2);
    fails(c, "role add slow --rate-limit 0", 2);
    succeeds(c, "role add slow --rate-limit 1");
    let roles = succeeds(c, "role ls -o json").json();
    let slow = roles.as_array().unwrap().last().unwrap();
    assert_eq!(*slow, json!({"name": "slow", "rules": [], "requests_per_s": 1, "built_in": false}));
    assert!(succeeds(c, "role ls").text().contains("1/s"));

    succeeds(c, "user add ann --role reader --role slow");
    let bearer = format!("Authorization: Bearer {}", succeeds(c, "user token ann -o raw").text().trim());
    let burst_is_limited =
        || (0..20).any(|_| http(&http_address(c, 0), "GET /v1/kv?key=k", &[&bearer], "").0 == 429);
    eventually(burst_is_limited);
    succeeds(c, "role add slow read --replace");
    eventually(|| !burst_is_limited());
}

#[test]
fn up_serves_http_without_a_password_on_every_node() {
    let _ports = UP_LOCK.lock();
    let home = tempfile::tempdir().unwrap();
    let mut command = Command::new(NOMAD);
    command.args(["up", "-n", "2", "--no-context", "--dir"]).arg(home.path());
    let mut up = Terminal::start(command, 120, 60);
    up.wait_for(&["Ctrl-C stops the nodes"]);
    let second = Command::new(NOMAD).args(["up", "--no-context", "--dir"]).arg(home.path()).output().unwrap();
    let refusal = String::from_utf8_lossy(&second.stderr);
    assert!(refusal.starts_with("error: this cluster is already running"), "{refusal}");
    assert_eq!(second.status.code(), Some(3), "{refusal}");
    up.press("+");
    up.wait_for(&["n3 is ready"]);
    let address = |node: &str| NodeFile::read(&home.path().join(node)).unwrap().http;
    let first = address("n1");
    up.wait_for(&[
        &format!("curl 'http://{first}/v1/kv?key=hello'"),
        &format!("console is at http://{first}/"),
    ]);
    for node in ["n1", "n2", "n3"] {
        assert!(http(&address(node), "GET /v1/whoami", &[], "").1.contains(r#""user":"admin""#), "{node}");
    }
    up.press("\x03");
    assert_eq!(up.wait(), Some(0));
}
