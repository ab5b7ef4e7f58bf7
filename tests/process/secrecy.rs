//! No copy has a wider audience than its source: a marked secret passes through splits, moves, backups, revocations and
//! a recovery, and appears in nothing that an outsider can read.
//!
//! The outsiders are a user with `monitor` and another prefix, a user who has lost the permission, the reader of the logs
//! and the process list, and the owner of the disks. The first node's disk is encrypted. The second one's is not, but the
//! class of the secret excludes that node.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;

use nodenomad_client::private_file;
use nodenomad_net::rng::Rng;

use crate::support::commands::{eventually, fails, run, run_with_input, succeeds};
use crate::support::{Cluster, program};

/// Part of every key and value under `vault/`.
const MARK: &str = "MARKED";
/// Written only after the revocations.
const LATE_MARK: &str = "MARKED-LATE";
/// What `eve` tries after every step.
const COMMANDS: &str = "status,doctor,shard ls,node ls,ring,class ls,view ls,job ls,migrate ls,why shard 1,why shard 2,\
    why node 1,debug slow,recover status,backup log,meta ls,range,range --prefix vault/,\
    range --prefix vault/ --reverse,range a z,kv del --prefix vault/ --dry-run";

struct Scene {
    cluster: Cluster,
    /// What the nodes printed on stdout while they started.
    printed: String,
    /// The mark, and the credentials that would lead to it.
    secrets: Vec<String>,
}

impl Scene {
    fn path(&self, name: &str) -> PathBuf {
        self.cluster.dir().join(name)
    }

    fn start(&mut self, n: usize, args: &[&str]) {
        let mut lines = self.cluster.nodes[n].spawn(args).map_while(Result::ok);
        let ready = lines.next().unwrap_or_else(|| panic!("{}", self.cluster.logs()));
        assert!(ready.starts_with("ready:"), "{ready}");
        // A new cluster then prints how to join it.
        self.printed.extend(lines.by_ref().take(if args.contains(&"--bootstrap") { 2 } else { 0 }));
        std::thread::spawn(move || lines.for_each(drop));
    }

    fn add_user(&self, name: &str, roles: &str) {
        succeeds(&self.cluster, &format!("user add {name} --role {}", roles.replace(' ', " --role ")));
        let file = self.path(name).with_extension("toml");
        succeeds(&self.cluster, &format!("user cert {name} --file {}", file.display()));
    }

    /// Returns the exit code, and both stdout and stderr.
    fn run_as<'a>(&self, user: &str, args: impl IntoIterator<Item = &'a str>) -> (i32, String) {
        let mut command = Command::new(program());
        command.arg("-c").arg(self.path(user).with_extension("toml")).args(args);
        let output = command.env("XDG_STATE_HOME", self.path(user)).output().unwrap();
        (
            output.status.code().unwrap(),
            String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into(),
        )
    }

    /// Searches everything that an outsider can read.
    fn assert_secret_after(&self, step: &str) {
        let mut seen = vec![("stdout".to_owned(), self.printed.clone()), ("logs".to_owned(), String::new())];
        for line in COMMANDS.split(',') {
            let (code, text) = self.run_as("eve", line.split(' ').chain(["-o", "json"]));
            assert_ne!(code, 2, "{line}: {text}");
            seen.push((line.to_owned(), text));
        }
        let token = fs::read_to_string(self.path("eve.token")).unwrap();
        for node in &self.cluster.nodes {
            seen[1].1 += &node.log();
            for path in ["/metrics", "/v1/shards", "/v1/range?prefix=vault/", "/v1/browse/keys?prefix=vault/"]
            {
                seen.push((path.to_owned(), http_get(&node.dir, path, token.trim())));
            }
            #[cfg(target_os = "linux")]
            seen.push((
                "arguments".to_owned(),
                fs::read_to_string(format!("/proc/{}/cmdline", node.pid())).unwrap(),
            ));
            seen.extend(files(&node.dir));
        }
        seen.extend(files(&self.path("backups")));
        for (source, text) in &seen {
            for secret in &self.secrets {
                assert!(!text.contains(secret), "after {step}, {source} shows {secret}: {text:.2000}");
            }
        }
        assert!(
            !self.printed.contains("=nn1") && !self.printed.contains(" nn1"),
            "a join token was printed: {}",
            self.printed
        );
    }
}

fn http_get(dir: &Path, path: &str, token: &str) -> String {
    let node: serde_json::Value = serde_json::from_slice(&fs::read(dir.join("node.json")).unwrap()).unwrap();
    let mut stream = TcpStream::connect(node["http"].as_str().unwrap()).unwrap();
    write!(
        stream,
        "GET {path} HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {token}\r\nconnection: close\r\n\r\n"
    )
    .unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    assert!(
        response.starts_with("HTTP/1.1 200") || response.starts_with("HTTP/1.1 403"),
        "{path}: {response}"
    );
    response
}

/// The path and the contents of every file at or below `path`. A running node can remove some during the search.
fn files(path: &Path) -> Vec<(String, String)> {
    if let Ok(entries) = fs::read_dir(path) {
        return entries.flatten().flat_map(|entry| files(&entry.path())).collect();
    }
    let mut bytes = fs::read(path).unwrap_or_default();
    bytes.retain(u8::is_ascii_graphic);
    vec![(path.display().to_string(), String::from_utf8(bytes).unwrap())]
}

#[test]
#[ignore = "slow"]
fn a_marked_secret_reaches_no_outsider() {
    let mut scene =
        Scene { cluster: Cluster::new(2), printed: String::new(), secrets: vec![MARK.to_owned()] };
    let key_file = scene.path("key").display().to_string();
    private_file::write(Path::new(&key_file), "07".repeat(32).as_bytes()).unwrap();
    scene.cluster.nodes[0].env = vec![("NODENOMAD_ENCRYPTION_KEY_FILE", key_file.clone())];
    scene.start(0, &["--bootstrap", "--label", "country=de"]);
    for setting in ["replicas 1", "rebalance 0", "slow_ms 0", "undo_window_ms 0"] {
        succeeds(&scene.cluster, &format!("config set {setting}"));
    }
    let token = succeeds(&scene.cluster, "token new -o raw").text().trim().to_owned();
    scene.cluster.nodes[1].env = vec![("NODENOMAD_TOKEN", token.clone())];
    scene.start(1, &["--join", &scene.cluster.quic(0)]);
    scene.secrets.extend([token, "07".repeat(32)]);

    let c = &scene.cluster;
    succeeds(c, "role add shop read:shop/ write:shop/");
    succeeds(c, "role add vault read:vault/");
    scene.add_user("eve", "monitor shop");
    scene.add_user("ann", "vault shop");
    scene.add_user("bob", "admin");
    fs::write(scene.path("eve.token"), succeeds(c, "user token eve -o raw").out).unwrap();
    let rng = Rng::from_seed(1);
    let rows = (0..3000).map(|n| format!("vault/{:08x}-{MARK},{MARK}-{n}\n", rng.number() as u32));
    let rows = format!("key,value\nshop/1,public\n{}", String::from_iter(rows));
    assert_eq!(run_with_input(c, "kv batch", rows.as_bytes()).code, 0);

    succeeds(c, "shard split 1");
    scene.assert_secret_after("a split");

    succeeds(c, "class set vault/ persistent placement=performance label=country=de --yes");
    eventually(|| run(c, "migrate --shard 1 --to 2 --wait --yes").code == 0);
    assert!(files(&c.nodes[1].dir).iter().any(|(_, text)| text.contains("public")), "the search finds rows");
    scene.assert_secret_after("a move");

    let (backups, bobs) =
        (scene.path("backups").display().to_string(), scene.path("bobs").display().to_string());
    fails(c, &format!("backup now {backups}"), 2);
    succeeds(c, &format!("backup now {backups} --key-file {key_file}"));
    succeeds(c, "kv del --prefix vault/0 --yes");
    succeeds(c, &format!("restore {backups} --key-file {key_file} --prefix vault/0 --yes"));
    scene.assert_secret_after("a backup and a restore");

    succeeds(c, "class set vault/new/ persistent placement=performance label=country=de spill=yes --yes");
    let query = "SELECT value, count(*) FROM 'vault/new/' GROUP BY value";
    let created = scene.run_as("ann", ["view", "create", "new", query, "--into", "shop/new/"]);
    assert_eq!(created.0, 0, "{}", created.1);
    for line in [format!("backup now {bobs} --plain"), format!("backup log {bobs}")] {
        let (code, text) = scene.run_as("bob", line.split(' '));
        assert_eq!(code, 0, "{line}: {text}");
    }
    succeeds(c, "user revoke ann vault --yes");
    succeeds(c, "user rm bob --yes");
    succeeds(c, &format!("kv put vault/new/{LATE_MARK} \"{LATE_MARK}\""));
    let assert_revoked = |scene: &Scene| {
        let has_stopped = |status: &str| ["view:new", "backup-log"].iter().all(|work| status.contains(work));
        eventually(|| has_stopped(run(&scene.cluster, "status").text()));
        let (code, view) = scene.run_as("ann", ["range", "--prefix", "shop/"]);
        assert!(code == 0 && !view.contains(MARK), "{view}");
        assert!(files(Path::new(&bobs)).iter().all(|(_, text)| !text.contains(LATE_MARK)));
    };
    assert_revoked(&scene);
    scene.assert_secret_after("the revocations");

    for node in &mut scene.cluster.nodes {
        node.kill();
        let mut recover = Command::new(program());
        let output =
            recover.args(["recover", "snapshots", "--yes", "--data"]).arg(&node.dir).envs(node.env.clone());
        assert!(output.output().unwrap().status.success());
    }
    scene.cluster.restart_all();
    eventually(|| run(&scene.cluster, "recover status -o json").text().contains("cause"));
    assert_revoked(&scene);
    scene.assert_secret_after("a recovery");
    assert!(succeeds(&scene.cluster, "range --prefix vault/0").text().contains(MARK));
}
