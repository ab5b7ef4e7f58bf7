//! The messages that operators and users get when nodes are lost or removed, and when users manage their own
//! accounts.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use crate::support::commands::{CommandOutput, fails, run, run_with_input, succeeds};
use crate::support::stalls::repeat_if_stalled;
use crate::support::terminal::Terminal;
use crate::support::{Cluster, NOMAD, program};

const LIMIT: Duration = Duration::from_secs(60);

/// Repeats a command until its output is as expected.
fn until(command: impl Fn() -> CommandOutput, is_expected: impl Fn(&CommandOutput) -> bool) -> CommandOutput {
    let begin = Instant::now();
    loop {
        let output = command();
        if is_expected(&output) {
            return output;
        }
        assert!(begin.elapsed() < LIMIT, "{output:?}");
    }
}

/// Runs a command without the administrator's context.
fn as_user(cluster: &Cluster, line: &str, input: &str) -> CommandOutput {
    let mut command = Command::new(NOMAD);
    command.args(line.split(' ')).current_dir(cluster.dir()).env("XDG_CONFIG_HOME", cluster.dir());
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    // A command that fails early closes its input.
    let _ = std::io::Write::write_all(&mut child.stdin.take().unwrap(), input.as_bytes());
    let output = child.wait_with_output().unwrap();
    let err = String::from_utf8(output.stderr).unwrap();
    CommandOutput { code: output.status.code().unwrap(), out: output.stdout, err }
}

fn hint(output: &CommandOutput) -> &str {
    output.err.lines().find_map(|line| line.strip_prefix("try: ")).unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn removing_one_of_three_nodes_warns_and_leaves_two_voters() {
    let (mut cluster, client) = Cluster::start_replicated(3, "").await;
    cluster.nodes[2].kill();
    let c = &cluster;
    let dry_run = until(|| run(c, "node remove n3 --dry-run"), |output| output.code == 0);
    for output in [dry_run, succeeds(c, "node remove n3 --yes")] {
        assert!(output.err.contains("warning") && output.err.contains("nomad token new"), "{output:?}");
    }
    cluster.wait_until_replicated(&client, 2).await;
    succeeds(c, "kv put /a 1");
    let status = until(|| run(c, "status -o json"), |status| status.json()["leaderless"] == 0);
    assert_eq!((status.code, &status.json()["under_replicated"]), (1, &2.into()), "{status:?}");
    assert!(run(c, "status").text().contains("nomad token new"));

    let (token, address) = (succeeds(c, "token new -o raw"), c.quic(0));
    cluster.nodes[2].dir = cluster.dir().join("n4");
    cluster.restart_all_with(&["--join", &address, "--token", token.text().trim()]);
    cluster.wait_until_replicated(&client, 3).await;
    until(|| run(&cluster, "status"), |status| status.code == 0);
}

#[test]
fn status_and_doctor_name_the_nodes_of_a_lost_majority() {
    repeat_if_stalled(diagnose_a_lost_majority);
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn diagnose_a_lost_majority() {
    let (mut cluster, _) = Cluster::start_replicated(3, "").await;
    cluster.nodes[1..].iter_mut().for_each(|node| node.kill());
    let status = run(&cluster, "status --timeout 2s");
    assert!(status.code == 3 && status.text().contains("the members' own reports"), "{status:?}");
    assert!(hint(&status).contains("nomad recover"), "{status:?}");
    assert!(status.text().contains("nomad why node n2"), "{status:?}");
    let nodes = run(&cluster, "node ls --timeout 2s");
    let is_unknown = |line: &str| line.starts_with("n2") && line.contains("silent") && line.contains('?');
    assert!(nodes.code == 3 && nodes.text().lines().any(is_unknown), "{nodes:?}");
    assert!(hint(&nodes).contains("nomad recover"), "{nodes:?}");
    let begin = Instant::now();
    let why = succeeds(&cluster, "why node n2 --timeout 60s -o raw");
    assert!(why.text().contains("no quorum") && why.text().contains("start n2"), "{why:?}");
    let doctor = run(&cluster, "doctor --timeout 60s");
    assert!(begin.elapsed() < LIMIT, "why or doctor waited for a leader");
    assert!(doctor.text().contains("nomad recover") && !doctor.text().contains("nomad status"), "{doctor:?}");
    for n in 1..3 {
        let name = format!("n{} ({})", n + 1, cluster.quic(n));
        assert!(status.err.contains(&name) && doctor.text().contains(&name), "{status:?} {doctor:?}");
    }
}

#[test]
fn status_and_doctor_report_a_user_shard_without_a_majority() {
    repeat_if_stalled(diagnose_a_lost_user_shard);
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn diagnose_a_lost_user_shard() {
    let mut cluster = Cluster::new(3);
    cluster.start_all_with_settings("", &[("replicas", "1"), ("rebalance", "0")]);
    let client = cluster.client().await;
    until(|| run(&cluster, "status"), |status| status.code == 0);
    let holder = cluster.leader_of(&client, 1).await;
    cluster.nodes[holder].kill();
    let cause = format!("s1 has no quorum: no response from n{}", holder + 1);
    let status = until(|| run(&cluster, "status"), |status| status.text().contains(&cause));
    let doctor = run(&cluster, "doctor --timeout 2s");
    assert!(
        status.text().contains("nomad shard recover s1 --lost") && doctor.text().contains(&cause),
        "{status:?} {doctor:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_hint_of_doctor_recovers_a_shard_that_has_lost_two_nodes() {
    let mut cluster = Cluster::new(5);
    cluster.start_all_with_settings("", &[("rebalance", "0")]);
    let client = cluster.client().await;
    until(|| run(&cluster, "status"), |status| status.code == 0);
    succeeds(&cluster, "kv put /a kept");
    cluster.wait_for_equal_digests(&client, LIMIT).await;
    let map = client.newest_map().await.unwrap();
    let holders = &map.shards().last().unwrap().replicas;
    for node in &mut cluster.nodes[1..] {
        if holders.iter().any(|replica| replica.node.0 == node.id()) {
            node.kill();
        }
    }
    let c = &cluster;
    let doctor = until(|| run(c, "doctor"), |doctor| doctor.text().contains("nomad shard recover"));
    let command = doctor.text().lines().find_map(|line| line.split_once("is lost: nomad ")).unwrap().1;
    let plan = until(|| run(c, &format!("{command} -o json")), |plan| plan.code == 0).json();
    assert_eq!((&plan["shards"][0]["source"], &plan["applied"]), (&1.into(), &false.into()), "{plan}");
    let unconfirmed = run(c, &format!("{command} --apply"));
    assert!(unconfirmed.code == 2 && unconfirmed.err.contains("may lose"), "{unconfirmed:?}");

    assert!(succeeds(c, &format!("{command} --apply --yes")).text().contains("recovered s1"));
    assert_eq!(succeeds(c, "kv get /a").out, b"kept");
    succeeds(c, "kv put /b new");
    until(|| run(c, "status"), |status| status.code == 1 && status.text().contains("nomad recover accept 1"));
    assert_eq!(run(c, "recover status -o json").json()[0]["cause"], "shard_recovery");
    succeeds(c, "recover accept 1 --yes");
    until(|| run(c, "status"), |status| status.code == 0);
    assert!(fails(c, "shard recover s1", 1).err.contains("still has a quorum"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_split_or_merge_reports_which_node_it_waits_for() {
    let (mut cluster, client) = Cluster::start_replicated(3, "m").await;
    // The controller keeps running, so the commands are accepted before the node counts as lost.
    let dead = if cluster.leader_of(&client, 0).await == 2 { 1 } else { 2 };
    cluster.nodes[dead].kill();
    let commands = [&["shard", "split", "1", "--at", "c"][..], &["shard", "merge", "1"]];
    let cause = format!("n{} does not respond", dead + 1);
    for arguments in commands {
        let mut child = cluster.command(arguments).stderr(Stdio::piped()).spawn().unwrap();
        let lines = std::io::BufRead::lines(std::io::BufReader::new(child.stderr.take().unwrap()));
        // A warning is the first line. A refusal has its cause in the following ones.
        let is_heading = |line: &String| line.starts_with("error:") || line.contains("nothing was changed");
        let first = lines.map_while(Result::ok).find(|line| !is_heading(line)).unwrap_or_default();
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(first.contains(&cause) && first.contains("every replica"), "{arguments:?}: {first}");
    }
}

#[test]
fn output_that_is_not_a_terminal_gets_no_join_token() {
    for format in ["human", "json"] {
        let mut cluster = Cluster::new(1);
        let mut lines = cluster.nodes[0].spawn(&["--bootstrap", "--log-format", format]);
        let printed: Vec<String> = lines.by_ref().take(3).map(Result::unwrap).collect();
        let output = printed.join("\n") + &cluster.logs();
        assert!(!output.contains("nn1.") && output.contains("nomad token new"), "{output}");
        assert_eq!(succeeds(&cluster, "token ls -o raw").text(), "");
        let issued = succeeds(&cluster, "token new -o json").json();
        let (token, members) = (issued["token"].as_str().unwrap(), cluster.quic(0));
        assert_eq!(
            issued["join"],
            format!("NODENOMAD_TOKEN={token} nomad serve --data DIR --join {members}")
        );
    }
}

#[test]
fn the_first_join_token_is_as_documented() {
    let mut cluster = Cluster::new(2);
    let mut serve = Command::new(program());
    serve.args([
        "serve",
        "--bootstrap",
        "--listen",
        "127.0.0.1:0",
        "--no-context",
        "--log-level",
        "error",
        "--data",
    ]);
    serve.arg(&cluster.nodes[0].dir);
    let terminal = Terminal::start(serve, 300, 30);
    terminal.wait_for(&["NODENOMAD_TOKEN=nn1.", "only this machine can reach"]);
    let token = &succeeds(&cluster, "token ls -o json").json()[0];
    let number = |field: &str| token[field].as_u64().unwrap();
    let hours = (number("expires_at_ms") - number("created_at_ms")) / 3_600_000;
    let sentence = format!("valid for {hours} hours and {} nodes", number("uses_left"));
    let page = std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/running.md"));
    assert!(page.unwrap().contains(&sentence), "docs/running.md does not say: {sentence}");

    let screen = terminal.text();
    let command = screen.lines().find_map(|line| line.trim().strip_prefix("NODENOMAD_TOKEN=")).unwrap();
    let (token, options) = command.split_once(" nomad serve --data DIR ").unwrap();
    cluster.nodes[1].env.push(("NODENOMAD_TOKEN", token.to_owned()));
    cluster.nodes[1].start(&options.split(' ').collect::<Vec<_>>());
}

#[test]
fn users_change_their_own_password_with_the_current_one() {
    let c = &Cluster::single();
    let [login, _] = ["ann", "bob"].map(|name| {
        succeeds(c, &format!("user add {name} --role reader"));
        let set = run_with_input(c, &format!("user password {name} -o raw"), b"first-password\n");
        set.text().trim().strip_prefix("nomad ").unwrap().to_owned()
    });
    // Two sessions: `other.toml` and the context `ann`.
    assert_eq!(as_user(c, &login, "first-password\n").code, 0);
    std::fs::rename(c.dir().join("nodenomad/contexts/ann.toml"), c.dir().join("other.toml")).unwrap();
    assert_eq!(as_user(c, &login, "first-password\n").code, 0);
    let change = |name: &str, input: &str| as_user(c, &format!("-c ann user password {name}"), input);
    let wrong = change("ann", "guessed-password\nsecond-password\n");
    assert!(wrong.code == 4 && wrong.err.contains("current password is wrong"), "{wrong:?}");
    assert_eq!(change("bob", "first-password\nsecond-password\n").code, 4);
    let changed = change("ann", "first-password\nsecond-password\n");
    assert_eq!(changed.code, 0, "{changed:?}");

    let read = |context: &str| as_user(c, &format!("-c {context} kv get /absent"), "");
    let other = until(|| read("other.toml"), |output| output.code == 4);
    assert!(hint(&other).contains("nomad login"), "{other:?}");
    assert_eq!(read("ann").code, 1, "the session that changed the password stays valid");
    assert_eq!(as_user(c, &login, "first-password\n").code, 4);
    assert_eq!(as_user(c, &login, "second-password\n").code, 0);
}

/// The command line never sends these requests, so they go through the library.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_node_refuses_other_password_changes_without_the_permission() {
    use nodenomad_client::Error;
    use nodenomad_cmd::cluster::{context_file::Context, session};
    use nodenomad_net::identity::{Secrets, password::PasswordHash};
    use nodenomad_net::wire::{AccessRequest, PasswordSet, Secret, access_request, admin_request};

    let c = &Cluster::single();
    for name in ["ann", "bob"] {
        succeeds(c, &format!("user add {name} --role reader"));
        assert_eq!(run_with_input(c, &format!("user password {name}"), b"first-password\n").code, 0);
    }
    let file = c.dir().join("ann.toml");
    succeeds(c, &format!("user cert ann --file {}", file.display()));
    let ann = session::connect_to(&Context::read(&file).unwrap(), LIMIT).await.unwrap();
    let password = PasswordHash::new(b"second-password", &Secrets::System).to_text();
    for (user, current) in [("ann", None), ("ann", Some("")), ("bob", Some("first-password"))] {
        let current = current.map(|text| Secret { text: text.to_owned() });
        let set = PasswordSet { user: user.to_owned(), password: password.clone(), current };
        let request = AccessRequest { body: Some(access_request::Body::PasswordSet(set)) };
        let refused = ann.admin(admin_request::Body::Access(request)).await;
        assert!(matches!(refused, Err(Error::Forbidden(_))), "{user}: {refused:?}");
    }
}

#[test]
fn an_expired_certificate_leads_to_login() {
    let c = &Cluster::single();
    succeeds(c, "user add ann --role reader");
    succeeds(c, &format!("user cert ann --ttl 1s --file {}", c.dir().join("ann.toml").display()));
    let expired = until(|| as_user(c, "-c ann.toml kv get /absent", ""), |output| output.code == 4);
    assert!(hint(&expired).contains("nomad login"), "{expired:?}");
}

#[test]
fn adding_an_existing_user_or_role_reports_that_it_exists() {
    let c = &Cluster::single();
    for (line, error) in [("user add ann", "the user ann"), ("role add shop read:shop/", "the role shop")] {
        succeeds(c, line);
        let again = fails(c, line, 5);
        assert!(again.err.starts_with(&format!("error: {error} already exists\n")), "{again:?}");
        assert!(!again.err.contains("write conflict"), "{again:?}");
    }
}

#[test]
fn shard_sizes_are_marked_as_estimates() {
    let c = &Cluster::single();
    assert!(succeeds(c, "shard ls").text().contains("~KEYS"));
    assert!(succeeds(c, "shard show 1").text().contains("(estimated)"));
}
