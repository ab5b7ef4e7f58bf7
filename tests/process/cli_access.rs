//! Users, roles and certificates as people use them, against a real cluster.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use crate::support::answers::{Answer, done, fails};
use crate::support::{Cluster, NOMAD};
use serde_json::json;

/// How soon somebody is shut out everywhere.
const SHUT_OUT_WITHIN: Duration = Duration::from_secs(1);

/// Runs `nomad` with these words and this context.
fn by(context: &Path, line: &str) -> Answer {
    let output = Command::new(NOMAD).arg("-c").arg(context).args(line.split(' ')).output().unwrap();
    let (code, err) = (output.status.code().expect("it exits"), String::from_utf8(output.stderr).unwrap());
    Answer { code, out: output.stdout, err }
}

/// The same; it must exit with this.
fn ends(context: &Path, line: &str, code: i32) -> Answer {
    let answer = by(context, line);
    assert_eq!(answer.code, code, "{line}: {answer:?}");
    answer
}

/// Makes a user; the file of his context.
fn with_user(c: &Cluster, name: &str, role: &str) -> PathBuf {
    done(c, &format!("user add {name} --role {role}"));
    let file = c.dir().join(name).with_extension("toml");
    let made = done(c, &format!("user cert {name} --file {} -o json", file.display())).json();
    assert_eq!((&made["user"], &made["file"]), (&json!(name), &json!(file.to_str().unwrap())));
    file
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn everybody_may_do_what_his_roles_say() {
    let (cluster, _client) = Cluster::whole(3, "m").await;
    let ann = roles(&cluster);
    mistakes(&cluster);
    nobody_is_locked_out(&cluster);
    revoked_under_load(&cluster, &ann);
    a_node_that_is_revoked(&cluster);
}

fn roles(c: &Cluster) -> PathBuf {
    done(c, "role add shop read:shop/ write:shop/orders/");
    let ann = with_user(c, "ann", "shop");
    ends(&ann, "kv put shop/orders/1 x", 0);
    assert_eq!(ends(&ann, "kv get shop/orders/1", 0).text(), "x");
    let refused = ends(&ann, "kv put shop/prices/1 x", 4);
    assert!(refused.err.contains("ann may not write shop/prices/1"), "{refused:?}");
    ends(&ann, "range a z", 4);
    ends(&ann, "status", 4);
    ends(&ann, "user ls", 4);
    let why = by(&ann, "access why - write shop/prices/1");
    assert_eq!(
        (why.code, why.text()),
        (1, "ann may not write shop/prices/1: nothing in the roles shop says so\n")
    );
    // A right is there as soon as it is given, on all nodes.
    done(c, "role add shop read:shop/ write:shop/ --replace");
    let begin = Instant::now();
    while by(&ann, "kv put shop/prices/1 x").code != 0 {
        assert!(begin.elapsed() < SHUT_OUT_WITHIN);
    }
    assert!(done(c, "access why ann write shop/prices/1").text().contains("the role shop has `write:shop/`"));
    done(c, "user grant ann monitor");
    // `status` would also tell whether the new cluster has all its copies yet.
    ends(&ann, "shard ls", 0);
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
    assert!(!std::path::Path::new("nobody.toml").exists(), "nothing is left of it");
    let taken = c.dir().join("ann.toml");
    fails(c, &format!("user cert ann --file {}", taken.display()), 2);
    fails(c, "cert revoke nobody -y", 1);
}

fn nobody_is_locked_out(c: &Cluster) {
    for order in ["user revoke admin admin", "user rm admin -y", "cert revoke admin -y"] {
        assert!(fails(c, order, 4).err.contains("nobody who may change rights would be left"), "{order}");
    }
}

/// Her streams end, and nobody lets her in again.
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
    done(c, "cert revoke ann -y");
    let begin = Instant::now();
    for n in 0..c.nodes.len() {
        let at = c.quic(n);
        while by(ann, &format!("kv get shop/orders/1 -e {at} --timeout 1s")).code != 4 {
            assert!(begin.elapsed() < SHUT_OUT_WITHIN * 3, "n{} lets her in", n + 1);
        }
    }
    done(c, "kv put shop/after 1");
    for (mut child, lines) in watching {
        let heard: Vec<String> = lines.map_while(Result::ok).collect();
        assert!(heard.iter().all(|line| !line.contains("shop/after")), "{heard:?}");
        assert_ne!(child.wait().unwrap().code(), Some(0));
    }
}

fn a_node_that_is_revoked(c: &Cluster) {
    let known = done(c, "cert ls -o json").json();
    let of = |whose: &str| known.as_array().unwrap().iter().filter(|one| one["whose"] == whose).count();
    assert_eq!((of("n1"), of("n2"), of("n3"), of("ann"), of("admin")), (1, 1, 1, 0, 1));
    done(c, "cert revoke n3 -y");
    // The others go on without it.
    done(c, "kv put z 1");
    let refused = fails(c, "cert revoke n2 -y", 4);
    assert!(refused.err.contains("stand still"), "{refused:?}");
    // What it has said of itself brings it back to nobody's mind.
    let known = done(c, "cert ls -o json").json();
    assert!(known.as_array().unwrap().iter().all(|one| one["whose"] != "n3"), "{known}");
}

#[test]
fn an_open_cluster_lets_everybody_do_everything() {
    let cluster = Cluster::start(1, "");
    let c = &cluster;
    let ann = with_user(c, "ann", "reader");
    ends(&ann, "kv put a 1", 4);
    done(c, "access open -y");
    ends(&ann, "kv put a 1", 0);
    let said = by(&c.context(), "doctor");
    assert!(said.text().contains("rights are not enforced"), "{said:?}");
    // Nobody could be refused.
    fails(c, "cert revoke ann -y", 2);
    let lose = done(c, "access enforce --dry-run -o json").json();
    assert_eq!(lose, json!([{"name": "ann", "keeps": "reader"}]), "whoever asks keeps his rights");
    done(c, "access enforce -y");
    ends(&ann, "kv put a 2", 4);
    ends(&ann, "kv get a", 0);
}
