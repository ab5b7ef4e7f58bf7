//! Login, the audit log and access recovery, with real processes at the most verbose log level. The tests
//! also check that no secret leaks into output, logs or data files.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::support::commands::eventually;
use crate::support::stalls::repeat_if_stalled;
use crate::support::terminal::Terminal;
use crate::support::{Cluster, NOMAD};
use nodenomad_client::Client;
use nodenomad_client::login::{LoginError, login};
use nodenomad_cmd::cluster::context_file::Context;
use nodenomad_net::exec::Exec;
use nodenomad_net::identity::{Identity, NodeKey, UserToken, fingerprint, pem};
use nodenomad_net::transport::Address;
use nodenomad_net::transport::quic::{QuicTransport, Security};
use nodenomad_net::wire::{LoginRequest, PasswordProof, login_request::Proof};
use serde_json::Value;

/// Marker strings that the leak check searches for.
const PASSWORD: &str = "Marker-7d1f-password";
const WRONG: &str = "Marker-7d1f-mistyped";
const VALUE: &str = "Marker-7d1f-value";
const PAGE: [u8; 4096] = [0; 4096];
/// The time within which every node refuses a revoked credential.
const REVOKED_WITHIN: Duration = Duration::from_secs(1);

/// Runs commands and collects their output for the leak check, except output that intentionally shows a
/// secret.
struct Recorder<'a> {
    cluster: &'a Cluster,
    output: Vec<u8>,
}

struct Captured {
    code: i32,
    out: String,
    err: String,
}

impl Recorder<'_> {
    /// Runs `nomad` with these arguments and this input. The user's contexts are stored in the cluster's
    /// directory.
    fn run(&mut self, line: &str, input: &str) -> Captured {
        let output = self.run_unrecorded(line, input, "");
        self.output.extend([output.out.as_bytes(), output.err.as_bytes()].concat());
        output
    }

    /// Like `run`, but does not record the output. `token` is passed in `NODENOMAD_USER_TOKEN`.
    fn run_unrecorded(&self, line: &str, input: &str, token: &str) -> Captured {
        let mut command = Command::new(NOMAD);
        command.args(line.split(' ')).arg("-vv").current_dir(self.cluster.dir());
        command.env("XDG_CONFIG_HOME", self.cluster.dir()).env("NODENOMAD_USER_TOKEN", token);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        // A command that does not read its input closes the pipe.
        let _ = std::io::Write::write_all(&mut child.stdin.take().unwrap(), input.as_bytes());
        let output = child.wait_with_output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        Captured { code: output.status.code().unwrap(), out: text(output.stdout), err: text(output.stderr) }
    }

    #[track_caller]
    fn done(&mut self, line: &str, input: &str) -> String {
        let output = self.run(line, input);
        assert_eq!(output.code, 0, "{line}: {}", output.err);
        output.out
    }

    #[track_caller]
    fn fails(&mut self, line: &str, input: &str, code: i32) -> String {
        let output = self.run(line, input);
        assert_eq!((output.code, output.out.as_str()), (code, ""), "{line}: {}", output.err);
        output.err
    }

    fn context(&self, name: &str) -> Identity {
        let file = self.cluster.dir().join(format!("nodenomad/contexts/{name}.toml"));
        let Ok(context) = Context::read(&file) else { panic!("{} is not a valid context", file.display()) };
        let parts = [context.cert.unwrap(), context.ca.unwrap(), context.key.unwrap()];
        Identity::from_pem(&parts.join("\n")).unwrap()
    }
}

/// Starts a cluster whose nodes log at debug level from startup.
fn verbose_cluster(count: usize) -> Cluster {
    let mut cluster = Cluster::new(count);
    cluster.nodes.iter_mut().for_each(|node| node.env.push(("NODENOMAD_LOG_LEVEL", "debug".to_owned())));
    cluster.start_all("");
    cluster
}

#[test]
fn passwords_and_tokens_authenticate_and_never_leak() {
    let mut cluster = verbose_cluster(2);
    let mut recorder = Recorder { cluster: &cluster, output: Vec::new() };
    let admin = |line: &str| format!("-c {} {line}", cluster.context().display());
    recorder.done(&admin("user add ann --role writer"), "");
    recorder.fails(&admin("user password ann"), "short\n", 2);
    password_prompt(&cluster);
    let login_line = recorder.done(&admin("user password ann -o raw"), &format!("{PASSWORD}\n"));
    // Use the login command as printed. A node that is not the leader redirects the client to the leader.
    let login = login_line.trim().strip_prefix("nomad ").unwrap();
    let ca = login.split_whitespace().skip_while(|word| *word != "--ca").nth(1).unwrap().to_owned();
    by_password(&mut recorder, login, &ca);
    let token = by_token(&mut recorder, &admin, &ca);
    let keys = [recorder.context("ann").key_der, recorder.context("ann-2").key_der];
    rescue_access(&mut recorder, &admin);
    let audit = recorder.done(&admin("audit -o jsonl"), "");
    assert_audited(&audit, &token);
    let (mut output, data) = (std::mem::take(&mut recorder.output), cluster.nodes[1].dir.clone());
    // In the first round the cluster has no quorum. In the second, the node itself is down.
    let hints = [
        "start more nodes and retry; nomad status shows which nodes are down".to_owned(),
        format!("start the node, then retry: nomad serve --data {}", data.display()),
    ];
    for (n, hint) in hints.iter().enumerate() {
        assert_eq!(cluster.nodes[n].terminate(), Some(0));
        let mut recorder = Recorder { cluster: &cluster, output: Vec::new() };
        let line = format!("access rescue --data {} --file late.toml --timeout 3s", data.display());
        let refused = recorder.run(&line, "");
        assert!(matches!(refused.code, 3 | 6), "{}", refused.err);
        assert!(refused.err.contains(&format!("\ntry: {hint}\n")), "{}", refused.err);
        assert!(!cluster.dir().join("late.toml").exists());
        output.extend(recorder.output);
    }
    assert_no_leaks(&cluster, &output, &token, &keys);
}

/// On a terminal, the password is entered twice and is not echoed.
fn password_prompt(cluster: &Cluster) {
    for (again, code) in [(WRONG, 2), (PASSWORD, 0)] {
        let mut terminal = Terminal::start(cluster.command(&["user", "password", "ann"]), 200, 30);
        terminal.wait_for(&["new password for ann:"]);
        terminal.press(&format!("{PASSWORD}\n"));
        terminal.wait_for(&["new password again:"]);
        terminal.press(&format!("{again}\n"));
        assert_eq!(terminal.wait(), Some(code));
        let end = if code == 0 { "log in with" } else { "the passwords do not match" };
        terminal.wait_for(&[end]);
        assert!(!terminal.text().contains("Marker"), "{}", terminal.text());
    }
}

fn by_password(recorder: &mut Recorder<'_>, login: &str, ca: &str) {
    let address = recorder.cluster.quic(0);
    // The client sends no secret to a server that it has not authenticated.
    let unknown = recorder.fails(&format!("login {address} --user ann"), &format!("{WRONG}\n"), 2);
    assert!(unknown.contains("--ca FINGERPRINT"), "{unknown}");
    let other = "0".repeat(64);
    let foreign =
        recorder.fails(&format!("login {address} --user ann --ca {other}"), &format!("{WRONG}\n"), 4);
    assert!(foreign.contains("your secret was not sent"), "{foreign}");
    for user in ["ann", "nobody"] {
        let wrong =
            recorder.fails(&format!("login {address} --user {user} --ca {ca}"), &format!("{WRONG}\n"), 4);
        assert!(wrong.contains("the user name, password or token is wrong"), "{wrong}");
    }
    recorder.done(login, &format!("{PASSWORD}\n"));
    recorder.done("-c ann kv put app/x -", VALUE);
    recorder.fails("-c ann user ls", "", 4);
    // The context now holds the cluster's CA, so `--ca` is not needed. A new login replaces the first one.
    recorder.done(&format!("login {} --user ann", recorder.cluster.quic(1)), &format!("{PASSWORD}\n"));
    assert_eq!(recorder.done("-c ann kv get app/x", ""), VALUE);
}

fn by_token(recorder: &mut Recorder<'_>, admin: &impl Fn(&str) -> String, ca: &str) -> UserToken {
    recorder.fails(&admin("user token ann --ttl 3653d"), "", 2);
    let created = recorder.run_unrecorded(&admin("user token ann --ttl 30d -o raw"), "", "");
    let text = created.out.trim().to_owned();
    let token: UserToken = text.parse().unwrap();
    assert!(!created.err.contains(text.rsplit_once('.').unwrap().1), "{}", created.err);
    let address = recorder.cluster.quic(0);
    let argument = recorder.run(&format!("login {address} --ca {ca} --token {WRONG}"), "");
    assert!(argument.code == 2 && !argument.err.contains(WRONG), "{}", argument.err);
    let logged_in =
        recorder.run_unrecorded(&format!("login {address} --ca {ca} --token - --as ann-2 -o raw"), "", &text);
    assert_eq!((logged_in.code, logged_in.out.trim()), (0, "ann-2"), "{}", logged_in.err);
    recorder.output.extend(logged_in.err.as_bytes());
    recorder.done("-c ann-2 kv get app/x", "");
    let listed = recorder.done(&admin("cert ls -o json"), "");
    assert!(listed.contains(&token.id) && listed.contains("password.ann"), "{listed}");
    // Revoking the token also revokes the certificates obtained with it, on all nodes.
    recorder.done(&admin(&format!("cert revoke {} --yes", token.id)), "");
    let deadline = Instant::now() + REVOKED_WITHIN;
    for n in 0..recorder.cluster.nodes.len() {
        let get = format!("-c ann-2 -e {} kv get app/x", recorder.cluster.quic(n));
        eventually(|| Instant::now() >= deadline || recorder.run(&get, "").code == 4);
        recorder.fails(&get, "", 4);
    }
    recorder.done("-c ann kv get app/x", "");
    let again =
        recorder.run_unrecorded(&format!("login {address} --ca {ca} --token -"), &format!("{text}\n"), "");
    assert_eq!(again.code, 4, "{}", again.err);
    recorder.output.extend(again.err.as_bytes());
    token
}

/// Recovers access as if the administrator's context were lost.
fn rescue_access(recorder: &mut Recorder<'_>, admin: &impl Fn(&str) -> String) {
    // A credential that is valid for only an hour does not count as a remaining administrator.
    let last = recorder.fails(&admin("cert revoke admin --yes"), "", 4);
    assert!(last.contains("would leave no user who can manage permissions"), "{last}");
    let missing_error = recorder.fails("access rescue --data nowhere", "", 2);
    assert!(missing_error.contains("it is not a node's data directory"), "{missing_error}");
    let insecure = recorder.cluster.dir().join("insecure");
    std::fs::create_dir(&insecure).unwrap();
    let member = r#"{"cluster_id": "c", "node": 1, "meta_replica": 1, "insecure": true, "seeds": []}"#;
    std::fs::write(insecure.join("member.json"), member).unwrap();
    let insecure_error = recorder.fails("access rescue --data insecure", "", 2);
    assert!(insecure_error.contains("every client already has full access"), "{insecure_error}");
    let file = recorder
        .done(&format!("access rescue --data {} -o raw", recorder.cluster.nodes[1].dir.display()), "");
    assert_eq!(file, "rescue.toml\n");
    recorder.fails(&format!("access rescue --data {}", recorder.cluster.nodes[1].dir.display()), "", 2);
    recorder.done("-c ./rescue.toml user add bob --role admin", "");
    recorder.done("-c ./rescue.toml user cert bob", "");
    recorder.done("-c ./bob.toml user ls", "");
    recorder.done("-c ./rescue.toml user rm bob --yes", "");
    let users: Value = serde_json::from_str(&recorder.done(&admin("user ls -o json"), "")).unwrap();
    let roles = |name: &str| {
        users.as_array().unwrap().iter().find(|user| user["name"] == name).unwrap()["roles"].clone()
    };
    assert_eq!(
        (roles("ann"), roles("rescue")),
        (serde_json::json!(["writer"]), serde_json::json!(["admin"]))
    );
}

fn assert_audited(lines: &str, token: &UserToken) {
    let lines: Vec<Value> = lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let has = |who: &str, what: &str, result: &str| {
        let is_match = |line: &&Value| line["who"] == who && line["what"] == what && line["result"] == result;
        assert!(lines.iter().any(|line| is_match(&line)), "{who}, {what}, {result}: {lines:#?}");
    };
    has("client admin", "add the user ann with the role writer", "done");
    has("client admin", "set the password of ann", "done");
    has("client ann", "log in as ann with a password", "done");
    has("a stranger", "log in as ann with a password", "forbidden");
    has("a stranger", "log in with a password as an unknown user", "forbidden");
    has("client ann", &format!("log in as ann with the token {}", token.id), "done");
    has("a stranger", "log in with an unknown token", "forbidden");
    has("client ann", "read the cluster metadata", "forbidden");
    has("client admin", &format!("revoke {}", token.id), "done");
    has("node n2", "obtain an administrator certificate with the key of this node", "done");
    has("client rescue", "add the user bob with the role admin", "done");
    assert!(lines.is_sorted_by_key(|line| line["time"].as_str().unwrap()));
    assert!(lines.iter().all(|line| !line.to_string().contains("app/x")));
}

/// Searches every file of the cluster and the recorded command output for secrets.
fn assert_no_leaks(cluster: &Cluster, output: &[u8], token: &UserToken, keys: &[Vec<u8>]) {
    let secret = token.to_string().rsplit_once('.').unwrap().1.to_owned();
    let mut markers = vec![PASSWORD.into(), WRONG.into(), secret.into_bytes(), token.secret().to_vec()];
    for key in keys {
        // Search for the secret part of the key, both PEM-encoded and raw.
        markers.push(pem::encode("", key).lines().nth(1).unwrap().as_bytes()[24..].to_vec());
        markers.push(key[16..48].to_vec());
    }
    let memmem = |bytes: &[u8], wanted: &[u8]| bytes.windows(wanted.len()).any(|window| window == wanted);
    let found = |bytes: &[u8]| markers.iter().position(|marker| memmem(bytes, marker));
    assert_eq!(found(output), None, "a command printed a secret");
    assert!(!memmem(output, b"-----BEGIN PRIVATE KEY"));
    let mut files = Vec::new();
    list(cluster.dir(), &mut files);
    assert!(files.len() > 20, "{files:?}");
    let mut contexts = 0;
    for file in files {
        // Skip zeroed pages, which make up most of the log segments.
        let bytes = std::fs::read(&file).unwrap();
        let marker = found(
            &bytes
                .chunks(PAGE.len())
                .filter(|page| **page != PAGE[..page.len()])
                .collect::<Vec<_>>()
                .concat(),
        );
        let is_context = file.parent().is_some_and(|folder| folder.ends_with("nodenomad/contexts"));
        match marker {
            Some(4..) if is_context => contexts += 1,
            Some(marker) => panic!("marker {marker} is in {}", file.display()),
            None => {}
        }
    }
    assert_eq!(contexts, 2, "the private keys are in the two context files");
}

fn list(dir: &Path, files: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() { list(&path, files) } else { files.push(path) }
    }
}

/// Runs puts and gets for three seconds. Returns the number of rounds and the duration of the slowest one.
async fn run_load(client: &Client) -> (u64, Duration) {
    let (begin, mut worst, mut count) = (Instant::now(), Duration::ZERO, 0_u64);
    while begin.elapsed() < Duration::from_secs(3) {
        let started = Instant::now();
        client.put(b"/a", count.to_string()).await.unwrap();
        assert_eq!(client.get(b"/a").await.unwrap().unwrap().value, count.to_string());
        worst = worst.max(started.elapsed());
        count += 1;
    }
    (count, worst)
}

/// Hundreds of wrong passwords arrive per second. The node checks only a few of them, and other clients keep
/// working.
#[test]
#[ignore = "slow"]
fn a_flood_of_wrong_passwords_does_not_block_other_clients() {
    let _load_guard = crate::support::LOAD_LOCK.blocking_lock();
    repeat_if_stalled(write_beside_wrong_passwords);
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn write_beside_wrong_passwords() {
    let cluster = Cluster::start(1, "");
    cluster.nomad(&["user", "add", "ann"]);
    let (code, _, error) =
        cluster.nomad_with(&["user", "password", "ann"], format!("{PASSWORD}\n").as_bytes());
    assert_eq!(code, Some(0), "{error}");
    let Ok(context) = Context::read(&cluster.context()) else { panic!("the context file is invalid") };
    let ca_der = pem::certificates(&context.ca.unwrap()).unwrap().remove(0);
    let security = Security::JoinOnly { expect_ca_fingerprint: fingerprint(&ca_der) };
    let (stop, address) = (AtomicBool::new(false), [Address(cluster.quic(0))]);
    let attack = async |n: usize| {
        let dialer = QuicTransport::bind(None, security.clone(), Exec::Threads).unwrap();
        let csr_der = NodeKey::generate().unwrap().csr_der;
        let mut refused = 0;
        while !stop.load(Ordering::Relaxed) {
            let proof = PasswordProof { user: "ann".to_owned(), password: format!("{WRONG}-{n}").into() };
            let request =
                LoginRequest { proof: Some(Proof::Password(proof)), csr_der: csr_der.clone().into() };
            let response = login(&dialer, Exec::Threads, &address, &request, Duration::from_secs(10)).await;
            assert!(!matches!(response, Ok(_) | Err(LoginError::Foreign { .. })));
            refused += usize::from(matches!(response, Err(LoginError::Refused(_))));
        }
        refused
    };
    let client = cluster.client().await;
    let baseline = run_load(&client).await;
    let others = async {
        let busy = run_load(&client).await;
        stop.store(true, Ordering::Relaxed);
        busy
    };
    let attackers = futures_util::future::join_all((0..12).map(attack));
    let (refused, busy) = tokio::join!(attackers, others);
    let refused: usize = refused.into_iter().sum();
    println!("{baseline:?} puts and gets before; {busy:?} while {refused} wrong passwords were checked");
    // The bounds are loose, because here the attackers share the processors with the node.
    assert!(refused > 0 && busy.0 > 10 && busy.1 < Duration::from_secs(2), "{refused}, {busy:?}");
    let listed = cluster.nomad(&["audit", "-o", "jsonl"]);
    let listed = listed.lines().filter(|line| line.contains("log in as ann")).count();
    assert!((1..=20).contains(&listed), "{listed} lines");
}
