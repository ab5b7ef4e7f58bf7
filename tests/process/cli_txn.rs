//! The transaction commands against a real cluster: scripts, multi-command transactions, the shell, locks and
//! watches.
//!
//! The whole file shares one cluster. The part that stops a node comes last.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use crate::support::commands::{assert_has_fields, fails, run, run_with_input, succeeds};
use crate::support::terminal::Terminal;
use crate::support::{Cluster, LOAD_LOCK, NOMAD, program};
use serde_json::{Value, json};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn transaction_commands_work_across_shards() {
    let _load_guard = LOAD_LOCK.lock().await;
    let (mut cluster, client) = Cluster::start_replicated(3, "h,p").await;
    scripts(&cluster);
    mistakes(&cluster);
    step_by_step(&cluster);
    snapshots(&cluster);
    documented_examples(&cluster);
    interactive_shell(&cluster);
    locks(&cluster);
    watches(&cluster);
    #[cfg(target_os = "linux")]
    killed_lock_holder(&cluster);
    lost_lock(&cluster);
    transfers_during_node_failure(&mut cluster);
    cluster.restart_all();
    cluster.wait_for_equal_digests(&client, Duration::from_secs(60)).await;
}

#[test]
fn an_exceeded_bound_exits_with_1_and_changes_nothing() {
    let c = &Cluster::single();
    let assert_exceeds = |output: crate::support::commands::CommandOutput| {
        assert!(output.code == 1 && output.err.contains("stock would be outside its bounds"), "{output:?}");
    };
    succeeds(c, "kv incr stock 2 --max 2");
    assert_exceeds(run(c, "kv incr stock -3 --min 0"));
    assert_eq!(run(c, "kv incr stock --min 2 --max 1").code, 2);
    assert_eq!(script(c, "add stock -1 min 0; put order/1 a; put order/2 b").code, 0);
    assert_exceeds(run_with_input(c, "txn run -", b"add stock -2 min 0; put order/3 c"));

    let name = succeeds(c, "txn begin").text().trim().to_owned();
    succeeds(c, &format!("txn add {name} stock -2 --min 0"));
    succeeds(c, &format!("txn put {name} order/2 new --keep-ttl"));
    assert_exceeds(run(c, &format!("txn commit {name}")));
    succeeds(c, "kv incr stock");
    succeeds(c, &format!("txn commit {name}"));
    assert_eq!(run(c, "range --prefix order/ stock").code, 2);
    assert_eq!(succeeds(c, "range --prefix order/ order/2 -o raw").text(), "order/2\tnew\n");
}

/// Runs a transaction script with JSON output.
fn script(c: &Cluster, text: &str) -> crate::support::commands::CommandOutput {
    run_with_input(c, "txn run - -o json", text.as_bytes())
}

fn scripts(c: &Cluster) {
    // The script spans three shards.
    let first = script(c, "put a 1; put m 2\nput z 3\nincr n 5; get a; range a c");
    assert_eq!(first.code, 0, "{first:?}");
    let result = first.json();
    assert_has_fields(&result, "ts ts_text tries results");
    let row = json!({"key": "a", "value": "1", "ts": result["ts"], "ts_text": result["ts_text"]});
    assert_eq!(
        result["results"][3],
        json!({"line": 3, "command": "incr", "key": "n", "number": 5, "number_text": "5"})
    );
    assert_eq!(result["results"][4]["found"], row);
    assert_eq!(result["results"][5]["rows"], json!([row]));
    for key in ["a", "m", "z"] {
        assert_eq!(
            succeeds(c, &format!("kv get {key} -o json")).json()["ts"],
            result["ts"],
            "{key} has the commit timestamp"
        );
    }
    let version = result["ts_text"].as_str().unwrap();
    let text = format!("if version a == {version} and exists z then del z; else get z end");
    assert_eq!(script(c, &text).json()["results"][0]["held"], true);
    assert_eq!(run(c, "kv get z").code, 1);
    let other = script(c, &text);
    assert_eq!((other.code, &other.json()["results"][1]["found"]), (0, &Value::Null));
    // Without `else`, a false condition exits with 1, as in `kv cas`.
    let no = run_with_input(c, "txn run -", b"if a == 2 then put a 3 end");
    assert_eq!((no.code, no.text()), (1, ""), "{no:?}");
    assert!(no.err.contains("line 1, column 1: the condition does not hold"), "{no:?}");
    let shown = run_with_input(c, "txn run -", b"get a; get nothing; incr n");
    assert_eq!(shown.text(), "a  1\nn  6\n");
    assert!(shown.err.contains("nothing is absent") && shown.err.contains("committed at"), "{shown:?}");
}

fn watches(c: &Cluster) {
    let first = succeeds(c, "kv put w/0 x -o json").json();
    let from = first["ts_text"].as_str().unwrap();
    let both = script(c, "put w/1 a; put w/9 b").json();
    succeeds(c, "kv put w/short x --ttl 1ms");
    succeeds(c, "kv del w/1");
    let entry = succeeds(c, &format!("kv watch --prefix w/ --from {from} --limit 5")).lines();
    let changes: Vec<_> = entry.iter().map(|line| (&line["change"], &line["key"], &line["more"])).collect();
    let (put, no) = (&json!("put"), &Value::Null);
    assert_eq!(changes[..2], [(put, &json!("w/1"), &json!(true)), (put, &json!("w/9"), no)]);
    assert_eq!((&entry[0]["ts"], &entry[1]["ts_text"]), (&both["ts"], &both["ts_text"]));
    let rest: Vec<_> = changes[2..].iter().map(|(change, key, _)| format!("{change} {key}")).collect();
    for one in ["\"put\" \"w/short\"", "\"expired\" \"w/short\"", "\"deleted\" \"w/1\""] {
        assert!(rest.iter().any(|entry| entry == one), "{one}: {rest:?}");
    }
    assert_eq!(succeeds(c, &format!("kv watch w/9 --from {from} --limit 1 -o raw")).text(), "w/9\tb\n");
    // A live watch: keep writing until the watch reports a change.
    std::thread::scope(|scope| {
        let watcher = scope.spawn(|| succeeds(c, "kv watch w/now --limit 1"));
        while !watcher.is_finished() {
            succeeds(c, "kv put w/now x");
        }
        assert_eq!(watcher.join().unwrap().lines()[0]["value"], "x");
    });
    assert!(fails(c, "kv watch w/0 --from 1", 1).err.contains("omit --from"));
    fails(c, "kv watch _/cluster", 4);
    assert_eq!(run(c, "kv watch").code, 2);
}

fn mistakes(c: &Cluster) {
    let file = c.dir().join("wrong.txt");
    std::fs::write(&file, "get a\n  pit b 1\n").unwrap();
    let output = fails(c, &format!("txn run {}", file.display()), 2);
    assert!(output.err.contains("line 2, column 3") && output.err.contains("\n           ^\n"), "{output:?}");
    let output = run_with_input(c, "txn run - -o json", b"incr a x");
    assert!(output.err.contains("\"exit_code\":2") && output.err.contains("line 1, column 8"), "{output:?}");
    succeeds(c, "kv put word hello");
    let output = run_with_input(c, "txn run -", b"put a changed; incr word");
    assert!(output.code == 2 && output.err.contains("column 16: cannot increment word"), "{output:?}");
    assert_eq!(succeeds(c, "kv get a").text(), "1", "the failed script wrote nothing");
    fails(c, "txn run /no/such/file", 2);
    assert_eq!(run_with_input(c, "txn run -", b"put _/cluster x").code, 4);
}

fn begin(c: &Cluster, more: &str) -> String {
    succeeds(c, &format!("txn begin{more}")).text().trim().to_owned()
}

fn step_by_step(c: &Cluster) {
    let t = begin(c, "");
    assert_eq!(succeeds(c, &format!("txn get {t} a")).text(), "1");
    succeeds(c, &format!("txn put {t} a 2"));
    succeeds(c, &format!("txn del {t} m"));
    assert_eq!(succeeds(c, &format!("txn incr {t} n -1")).text(), "5\n");
    assert_eq!(succeeds(c, &format!("txn get {t} a")).text(), "2", "the transaction reads its own writes");
    assert_eq!(run(c, &format!("txn get {t} m")).code, 1);
    assert_eq!(succeeds(c, &format!("txn range {t} a b -o raw")).text(), "a\t2\n");
    assert_eq!(succeeds(c, "kv get a").text(), "1", "other clients do not see uncommitted writes");
    let shown = succeeds(c, &format!("txn show {t} -o json")).json();
    assert_eq!((&shown["state"], shown["writes"].as_array().unwrap().len()), (&json!("open"), 3));
    assert!(succeeds(c, "txn ls -o raw").text().contains(&t));
    let committed = succeeds(c, &format!("txn commit {t} -o json")).json();
    assert_eq!(succeeds(c, "kv get a -o json").json()["ts"], committed["ts"]);
    assert_eq!((succeeds(c, "kv get n").text(), run(c, "kv get m").code), ("5", 1));
    succeeds(c, &format!("txn rollback {t}"));

    // A conflicting write commits first.
    let t = begin(c, "");
    succeeds(c, &format!("txn get {t} a"));
    succeeds(c, &format!("txn put {t} b late"));
    let why = || succeeds(c, &format!("why txn {t}")).text().replace('\n', " ");
    assert!(why().contains("None of the keys that it read has changed since"), "{}", why());
    succeeds(c, "kv put a 3");
    assert!(why().contains("because a has changed"), "{}", why());
    let conflict = fails(c, &format!("txn commit {t}"), 5);
    assert!(conflict.err.contains("a has changed since it was read"), "{conflict:?}");
    assert_eq!((run(c, "kv get b").code, succeeds(c, "txn ls -o json").json()), (1, json!([])));
    fails(c, "txn get nonsense a", 2);
    fails(c, "why txn nonsense", 2);
    fails(c, &format!("why txn {t}"), 2);
    // A transaction ID in the format of error messages, which no client has sent.
    let output = succeeds(c, "why txn t00000000deadbeef-1-116000000000000-EGE -o json").json();
    assert!(
        output["sentences"][0].as_str().unwrap().contains("so old that its outcome is no longer recorded"),
        "{output}"
    );
}

fn snapshots(c: &Cluster) {
    let t = begin(c, " --read-only");
    succeeds(c, "kv put a 4");
    assert_eq!(
        succeeds(c, &format!("txn get {t} a")).text(),
        "3",
        "the transaction reads the snapshot from its start"
    );
    fails(c, &format!("txn put {t} a 5"), 2);
    let past = succeeds(c, &format!("txn show {t} -o json")).json()["ts_text"].as_str().unwrap().to_owned();
    succeeds(c, &format!("txn commit {t}"));
    assert_eq!(run_with_input(c, &format!("txn run - --at {past} -o raw"), b"get a").text(), "a\t3\n");
    assert_eq!(run_with_input(c, "txn run - --read-only", b"put a 5").code, 2);
}

/// Runs all shell blocks of `docs/transactions.md` as one script.
fn documented_examples(c: &Cluster) {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/transactions.md");
    let text = std::fs::read_to_string(page).unwrap();
    let blocks = text.split("```sh\n").skip(1).map(|rest| rest.split("```").next().unwrap());
    let script = format!("set -eu\n{}", blocks.collect::<String>());
    let path = format!("{}:{}", Path::new(NOMAD).parent().unwrap().display(), std::env::var("PATH").unwrap());
    let ran = Command::new("sh")
        .args(["-c", &script])
        .env("PATH", path)
        .env("NODENOMAD_CONTEXT", c.context())
        .env("XDG_STATE_HOME", c.dir())
        .current_dir(c.dir())
        .output()
        .unwrap();
    assert!(ran.status.success(), "{}", String::from_utf8_lossy(&ran.stderr));
    assert!(String::from_utf8_lossy(&ran.stdout).ends_with("only one machine does this now\n"), "{ran:?}");
    for (key, value) in
        [("/from", "95"), ("/to", "105"), ("/parcels", "1"), ("/stock/7", "11"), ("/order/99", "open")]
    {
        assert_eq!(succeeds(c, &format!("kv get {key}")).text(), value, "{key}");
    }
}

fn interactive_shell(c: &Cluster) {
    let piped =
        run_with_input(c, "shell", b"begin\nput s 1\nif exists a then\nput s 2\nend\ncommit\nget s\n");
    assert_eq!((piped.code, piped.text()), (0, "s  2\n"), "{piped:?}");
    assert_eq!(run_with_input(c, "shell", b"pit\nput s 3\n").code, 2, "the first error ends a piped shell");
    assert_eq!(
        run_with_input(c, "shell", b"begin\nput s 3\n").code,
        2,
        "the transaction was never committed"
    );
    assert_eq!(succeeds(c, "kv get s").text(), "2");

    let mut shell = Terminal::start(c.command(&["shell"]), 80, 30);
    shell.wait_for(&["nomad> "]);
    shell.press("put /prompt/one 1\r");
    shell.wait_for(&["committed at"]);
    // The tab key completes commands, and one segment of a key at a time.
    shell.press("ge\t/pro\t\t\r");
    shell.wait_for(&["/prompt/one  1"]);
    shell.press("pit\r");
    shell.wait_for(&["`pit` is not a command"]);
    shell.press("begin\r");
    shell.wait_for(&["nomad*> "]);
    shell.press("incr /prompt/one\r");
    shell.wait_for(&["/prompt/one  2"]);
    shell.press("if /prompt/one == 2 then\rput /prompt/two 2\rend\rcommit\r");
    shell.wait_for_times("committed at", 2);
    assert_eq!(succeeds(c, "kv get /prompt/two").text(), "2");
    shell.press("exit\r");
    assert_eq!(shell.wait(), Some(0));
}

/// Builds a `nomad lock` command. Everything after `--` belongs to the locked command, so `-c` must come
/// first.
fn lock_command(c: &Cluster, lock: &[&str], command: &[&str]) -> Command {
    let mut nomad = Command::new(program());
    nomad.arg("-c").arg(c.context()).arg("lock").args(lock).arg("--").args(command);
    nomad.stdin(Stdio::null());
    nomad
}

fn locks(c: &Cluster) {
    let absent = lock_command(c, &["night"], &["/no/such/program"]).output().unwrap();
    assert_eq!(absent.status.code(), Some(2), "{absent:?}");
    let fence = || {
        let ended = lock_command(c, &["night"], &["sh", "-c", "echo $NODENOMAD_LOCK_FENCE; exit 7"])
            .output()
            .unwrap();
        assert_eq!(ended.status.code(), Some(7), "{ended:?}");
        String::from_utf8(ended.stdout).unwrap().trim().parse::<u64>().unwrap()
    };
    let (first, second) = (fence(), fence());
    assert!(first < second);

    let mut holder = lock_command(c, &["night"], &["cat"]);
    let mut holder = holder.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    wait_until(|| run(c, "kv get /locks/night").code == 0);
    let refused = lock_command(c, &["night", "--wait", "1s"], &["echo", "mine"]).output().unwrap();
    let output = String::from_utf8_lossy(&refused.stderr);
    assert_eq!((refused.status.code(), refused.stdout.len()), (Some(5), 0), "{output}");
    assert!(output.contains(&format!("process {},", holder.id())), "{output}");
    drop(holder.stdin.take());
    assert!(holder.wait().unwrap().success());
    assert_eq!(run(c, "kv get /locks/night").code, 1, "the lock is released immediately");
    assert_eq!(succeeds(c, "range --prefix /locks/night").text(), "", "a free lock has no keys");
}

/// When the holder is killed, nothing renews its lock, so the locked command must stop too.
#[cfg(target_os = "linux")]
fn killed_lock_holder(c: &Cluster) {
    let mut holder = lock_command(c, &["killed"], &["sleep", "60"]);
    let mut holder = holder.stdout(Stdio::piped()).spawn().unwrap();
    wait_until(|| run(c, "kv get /locks/killed").code == 0);
    let begin = Instant::now();
    holder.kill().unwrap();
    // The copy ends once every process that can write to the pipe has exited.
    std::io::copy(&mut holder.stdout.take().unwrap(), &mut std::io::sink()).unwrap();
    assert!(begin.elapsed() < Duration::from_secs(30), "the command has outlived its lock");
    holder.wait().unwrap();
}

/// A holder that loses its lock terminates the command and reports the new holder.
fn lost_lock(c: &Cluster) {
    let holder =
        lock_command(c, &["lost", "--ttl", "5s"], &["sleep", "600"]).stderr(Stdio::piped()).spawn().unwrap();
    wait_until(|| run(c, "kv get /locks/lost").code == 0);
    succeeds(c, "kv put /locks/lost stolen");
    let ended = holder.wait_with_output().unwrap();
    let output = String::from_utf8_lossy(&ended.stderr).into_owned();
    assert_eq!(ended.status.code(), Some(6), "{output}");
    assert!(output.contains("now held by stolen"), "{output}");
    assert_eq!(
        succeeds(c, "kv get /locks/lost").text(),
        "stolen",
        "the old holder must not release the new holder's lock"
    );
}

/// Transfers between shards preserve the total while a node is killed.
fn transfers_during_node_failure(c: &mut Cluster) {
    assert_eq!(script(c, "put a/money 100; put i/money 100; put q/money 100").code, 0);
    let names = ["a", "i", "q"];
    for n in 0..30 {
        if n == 10 {
            c.nodes[1].kill();
        }
        let (from, to) = (names[n % 3], names[(n + 1) % 3]);
        let moved = script(c, &format!("incr {from}/money -7; incr {to}/money 7"));
        assert_eq!(moved.code, 0, "{moved:?}");
    }
    let all = script(c, "get a/money; get i/money; get q/money").json();
    let values: Vec<&str> = (0..3).map(|n| all["results"][n]["found"]["value"].as_str().unwrap()).collect();
    assert_eq!(values, ["100", "100", "100"]);
}

fn wait_until(mut condition: impl FnMut() -> bool) {
    let begin = Instant::now();
    while !condition() {
        assert!(begin.elapsed() < Duration::from_secs(30));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_largest_transaction_commits_and_reaches_a_watch_atomically() {
    use futures_util::StreamExt;
    use nodenomad_client::{TRANSACTION_KEYS_MAX, TRANSACTION_MAX_BYTES};

    let _load_guard = LOAD_LOCK.lock().await;
    let (cluster, client) = Cluster::start_replicated(3, "h").await;
    let mut watch = client.watch(nodenomad_model::data::key::KeyRange::user(), None).await.unwrap();
    let value = "x".repeat(TRANSACTION_MAX_BYTES / TRANSACTION_KEYS_MAX - 8);
    // Nearly all keys are locked in a shard other than the transaction's primary.
    let line = |n| format!("put {}{n:06} {value}\n", if n == 0 { 'a' } else { 'k' });
    let script: String = (0..TRANSACTION_KEYS_MAX).map(line).collect();
    let refused = run_with_input(&cluster, "txn run -", script.replace('\n', "x\n").as_bytes());
    assert!(refused.code == 2 && refused.err.contains("64"), "{}", refused.err);
    let output = run_with_input(&cluster, "txn run - --timeout 120s", script.as_bytes());
    assert_eq!(output.code, 0, "{}", output.err);
    let set = loop {
        match watch.next().await.unwrap() {
            Ok(set) => break set,
            Err(error) => assert!(error.retryable(), "{error}"),
        }
    };
    assert_eq!(set.changes.len(), TRANSACTION_KEYS_MAX);
    assert!(set.changes.is_sorted_by(|one, next| one.key < next.key));
    assert_eq!(succeeds(&cluster, "kv get k099999").text(), value);
}
