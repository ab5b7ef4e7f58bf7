//! The commands for users, roles and certificates, run against a real cluster.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use crate::support::commands::{CommandOutput, eventually, fails, succeeds};
use crate::support::stalls::StallMeter;
use crate::support::{Cluster, NOMAD};
use serde_json::json;

/// The time within which a permission change or revocation takes effect on all nodes.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(1);

/// Waits until a change has taken effect, and asserts that no attempt failed after `limit`, not counting stalls.
#[track_caller]
fn assert_takes_effect(limit: Duration, has_effect: impl Fn() -> bool) {
    let meter = StallMeter::start();
    let begin = Instant::now();
    let mut failed_after = Duration::ZERO;
    eventually(|| {
        let is_done = has_effect();
        if !is_done {
            failed_after = begin.elapsed();
        }
        is_done
    });
    assert!(failed_after < limit + meter.finish(), "the change had no effect after {failed_after:?}");
}

/// Runs `nomad` with this context file and these space-separated arguments.
pub fn run_as(context: &Path, line: &str) -> CommandOutput {
    let output = Command::new(NOMAD).arg("-c").arg(context).args(line.split(' ')).output().unwrap();
    let (code, err) = (
        output.status.code().expect("the command was not killed by a signal"),
        String::from_utf8(output.stderr).unwrap(),
    );
    CommandOutput { code, out: output.stdout, err }
}

/// Like `run_as`, and asserts the exit code.
fn expect_exit(context: &Path, line: &str, code: i32) -> CommandOutput {
    let output = run_as(context, line);
    assert_eq!(output.code, code, "{line}: {output:?}");
    output
}

/// Adds a user with this role, and returns the path of the user's context file.
fn add_user(c: &Cluster, name: &str, role: &str) -> PathBuf {
    succeeds(c, &format!("user add {name} --role {role}"));
    let file = c.dir().join(name).with_extension("toml");
    let issued = succeeds(c, &format!("user cert {name} --file {} -o json", file.display())).json();
    assert_eq!((&issued["user"], &issued["file"]), (&json!(name), &json!(file.to_str().unwrap())));
    file
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn roles_determine_what_users_can_do() {
    let (cluster, _client) = Cluster::start_replicated(3, "m").await;
    let ann = roles(&cluster);
    mistakes(&cluster);
    last_administrator_is_protected(&cluster);
    revoked_under_load(&cluster, &ann);
    revoked_node(&cluster);
}

fn roles(c: &Cluster) -> PathBuf {
    succeeds(c, "role add shop read:shop/ write:shop/orders/");
    let ann = add_user(c, "ann", "shop");
    expect_exit(&ann, "kv put shop/orders/1 x", 0);
    assert_eq!(expect_exit(&ann, "kv get shop/orders/1", 0).text(), "x");
    let rows = c.dir().join("rows.jsonl");
    std::fs::write(&rows, r#"{"key":"shop/orders/2","value":"y","expires_at_ms":4102444800000}"#).unwrap();
    expect_exit(&ann, &format!("kv batch {}", rows.display()), 0);
    let refused = expect_exit(&ann, "kv put shop/prices/1 x", 4);
    assert!(refused.err.contains("ann may not write shop/prices/1"), "{refused:?}");
    expect_exit(&ann, "range a z", 4);
    expect_exit(&ann, "status", 4);
    expect_exit(&ann, "user ls", 4);
    let doctor = expect_exit(&ann, "doctor", 1);
    let doctor = doctor.text();
    assert!(doctor.contains("permission denied") && !doctor.contains("cannot be reached"), "{doctor}");
    let why = run_as(&ann, "access why - write shop/prices/1");
    assert_eq!(
        (why.code, why.text()),
        (1, "ann may not write shop/prices/1: no rule in the roles shop allows it\n")
    );
    // A new permission takes effect promptly on all nodes.
    succeeds(c, "role add shop read:shop/ write:shop/ --replace");
    assert_takes_effect(PROPAGATION_TIMEOUT, || run_as(&ann, "kv put shop/prices/1 x").code == 0);
    assert!(
        succeeds(c, "access why ann write shop/prices/1").text().contains("the role shop has `write:shop/`")
    );
    succeeds(c, "user grant ann monitor");
    // `status` is unsuitable here, because it also fails while the new cluster is under-replicated.
    expect_exit(&ann, "shard ls", 0);
    let [denied, refused] = [expect_exit(&ann, "node drain n3", 4).err, fails(c, "node drain n3", 4).err];
    assert!(denied.contains("permission denied") && !denied.contains("--force"), "{denied}");
    assert!(!refused.contains("permission") && refused.contains("--force"), "{refused}");
    ann
}

fn mistakes(c: &Cluster) {
    fails(c, "role add x reed:a", 2);
    fails(c, "role add x operate:a", 2);
    fails(c, "role add reader write", 2);
    fails(c, "role add shop read", 5);
    fails(c, "role rm shop", 4);
    fails(c, "role rm nope", 1);
    fails(c, "user add ann", 5);
    fails(c, "user add Bob", 2);
    fails(c, "user add n4", 2);
    fails(c, "user add bob --role nope", 1);
    fails(c, "user revoke ann writer", 1);
    fails(c, "user cert nobody --file nobody.toml", 1);
    assert!(!std::path::Path::new("nobody.toml").exists(), "a failed command leaves no file");
    let taken = c.dir().join("ann.toml");
    fails(c, &format!("user cert ann --file {}", taken.display()), 2);
    fails(c, "cert revoke nobody -y", 1);
}

fn last_administrator_is_protected(c: &Cluster) {
    for command in ["user revoke admin admin", "user rm admin -y", "cert revoke admin -y"] {
        assert!(
            fails(c, command, 4).err.contains("would leave no user who can manage permissions"),
            "{command}"
        );
    }
}

/// Revoking a user's certificate ends the user's watches, and every node refuses new requests.
fn revoked_under_load(c: &Cluster, ann: &Path) {
    let watching: Vec<_> = (0..c.nodes.len())
        .map(|n| {
            let mut command = Command::new(NOMAD);
            command.arg("-c").arg(ann).args(["kv", "watch", "--prefix", "shop/", "--timeout", "1s", "-e"]);
            command.arg(c.quic(n)).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
            let mut child = command.spawn().unwrap();
            let lines = BufReader::new(child.stdout.take().unwrap()).lines();
            (child, lines)
        })
        .collect();
    succeeds(c, "cert revoke ann -y");
    let refuses =
        |n: usize| run_as(ann, &format!("kv get shop/orders/1 -e {} --timeout 1s", c.quic(n))).code == 4;
    assert_takes_effect(PROPAGATION_TIMEOUT * 3, || (0..c.nodes.len()).all(refuses));
    succeeds(c, "kv put shop/after 1");
    for (mut child, lines) in watching {
        let events: Vec<String> = lines.map_while(Result::ok).collect();
        assert!(events.iter().all(|line| !line.contains("shop/after")), "{events:?}");
        assert_ne!(child.wait().unwrap().code(), Some(0));
    }
}

fn revoked_node(c: &Cluster) {
    let credentials = succeeds(c, "cert ls -o json").json();
    let of = |owner: &str| {
        credentials.as_array().unwrap().iter().filter(|credential| credential["whose"] == owner).count()
    };
    assert_eq!((of("n1"), of("n2"), of("n3"), of("ann"), of("admin")), (1, 1, 1, 0, 1));
    succeeds(c, "cert revoke n3 -y");
    // The other nodes continue without the revoked node.
    succeeds(c, "kv put z 1");
    let refused = fails(c, "cert revoke n2 -y", 4);
    assert!(refused.err.contains("would lose its quorum"), "{refused:?}");
    // The revoked node's own reports must not register its certificate again.
    let credentials = succeeds(c, "cert ls -o json").json();
    assert!(
        credentials.as_array().unwrap().iter().all(|credential| credential["whose"] != "n3"),
        "{credentials}"
    );
}

#[test]
fn an_open_cluster_does_not_enforce_permissions() {
    let cluster = Cluster::start(1, "");
    let c = &cluster;
    let ann = add_user(c, "ann", "reader");
    expect_exit(&ann, "kv put a 1", 4);
    succeeds(c, "access open -y");
    expect_exit(&ann, "kv put a 1", 0);
    let doctor = run_as(&c.context(), "doctor");
    assert!(doctor.text().contains("permissions are not enforced"), "{doctor:?}");
    // Revocation is refused, because it would have no effect in an open cluster.
    fails(c, "cert revoke ann -y", 2);
    let affected = succeeds(c, "access enforce --dry-run -o json").json();
    assert_eq!(affected, json!([{"name": "ann", "keeps": "reader"}]), "the caller keeps its permissions");
    succeeds(c, "access enforce -y");
    expect_exit(&ann, "kv put a 2", 4);
    expect_exit(&ann, "kv get a", 0);
}

#[test]
fn a_silent_endpoint_does_not_hide_a_revocation() {
    let c = &Cluster::single();
    let ann = c.dir().join("ann.toml");
    succeeds(c, "user add ann");
    succeeds(c, &format!("user cert ann --file {}", ann.display()));
    succeeds(c, "cert revoke ann -y");
    // The client falls back to TCP at the same port.
    let bind = |_| {
        let udp = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        std::net::TcpListener::bind(udp.local_addr().unwrap()).ok().map(|tcp| (udp, tcp))
    };
    let (silent, _tcp) = (0..100).find_map(bind).unwrap();
    let line = format!("kv get /a --timeout 1s --endpoint {},{}", c.quic(0), silent.local_addr().unwrap());
    eventually(|| {
        let refused = run_as(&ann, &line);
        refused.code == 4 && refused.err.contains("revoked")
    });
}
