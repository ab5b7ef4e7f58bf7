//! The interactive commands against a real cluster: `nomad top` and `nomad up` in a terminal, shell
//! completion, and `nomad doctor`.

use std::process::Command;
use std::time::Duration;

use crate::support::commands::{fails, run, succeeds};
use crate::support::terminal::Terminal;
use crate::support::{Cluster, program};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn top_shows_migrations_and_survives_a_node_failure() {
    let mut cluster = Cluster::new(4);
    cluster.start_all_with_settings("h", &[("rebalance", "0"), ("undo_window_ms", "20000")]);
    let client = cluster.client().await;
    cluster.wait_until_replicated(&client, 3).await;
    for n in 0..200 {
        client.put(format!("k{n:03}").as_bytes(), vec![b'v'; 1000]).await.unwrap();
    }
    let map = client.map();
    let route = map.shards().find(|route| route.shard.0 != 0).unwrap();
    let holders: Vec<u64> = route.replicas.iter().map(|replica| replica.node.0).collect();
    let to = (1..=4).find(|node| !holders.contains(node)).unwrap();
    let (shard, from) = (route.shard.0, holders[0]);

    assert!(succeeds(&cluster, &format!("shard split {shard} --dry-run")).text().contains("would be split"));
    assert!(succeeds(&cluster, &format!("shard lead {shard} --to {from} --dry-run")).text().contains("lead"));
    for (screen, text) in
        [("grid", "follower"), ("heat", "nodes up"), ("keys", "k000"), ("activity", "STATE")]
    {
        let printed = succeeds(&cluster, &format!("top --once --screen {screen}"));
        assert!(printed.text().contains(text), "{printed:?}");
    }
    let mut top = Terminal::start(cluster.command(&["top", "--allow-changes"]), 100, 30);
    top.wait_for(&["live", "4 of 4 nodes up", "all 3 shards are healthy", "user admin", "changes allowed"]);
    assert!(top.is_alternate_screen());
    succeeds(&cluster, &format!("migrate --shard {shard} --from {from} --to {to}"));
    top.press("4");
    let moved = format!("n{from}→n{to}");
    top.wait_for(&[&moved, "● done", "nomad migrate undo m"]);
    // Undo the migration from the TUI, which asks for confirmation.
    top.press("u");
    top.wait_for(&["Confirm", &format!("and move s{shard} back to n{from}?")]);
    top.press("y");
    top.wait_for(&["undone"]);
    // Kill the node that serves the status. The display must keep updating.
    let leader = cluster.leader_of(&client, 0).await;
    cluster.nodes[leader].kill();
    top.press("1");
    top.wait_for(&["3 of 4 nodes up", "live", &format!("n{} is silent", leader + 1)]);
    top.press("q");
    assert_eq!(top.wait(), Some(0));
    top.wait_for(&["peak load:", "nomad top --once"]);
    assert!(!top.is_alternate_screen(), "the terminal is restored");

    // The terminal is also restored after SIGTERM.
    let top = Terminal::start(cluster.command(&["top"]), 80, 24);
    top.wait_for(&["3 of 4 nodes up"]);
    let pid = top.pid().to_string();
    assert!(Command::new("kill").args(["-TERM", &pid]).status().unwrap().success());
    top.wait_for(&["peak load:"]);
    assert!(!top.is_alternate_screen());

    assert!(completions(&cluster, &["migrate", "--shard", "s"]).contains(&format!("s{shard}\ton n")));
    assert!(completions(&cluster, &["why", "migration", ""]).starts_with("m"));
    assert_eq!(completions(&cluster, &["kv", "ge"]).split('\t').next(), Some("get"));
    let text = succeeds(&cluster, "top --once");
    assert!(text.text().contains("3 of 4 nodes up") && !text.out.contains(&0x1b), "{text:?}");
    fails(&cluster, "top", 2);
    let diagnosis = run(&cluster, "doctor -o json");
    let found = diagnosis.json();
    let first = &found[0];
    assert!(diagnosis.code == 1 && first["state"] == "bad" && first["try"].is_string(), "{found}");
    let lost = format!("n{} cannot be reached", leader + 1);
    assert!(
        found.as_array().unwrap().iter().any(|finding| finding["text"].as_str().unwrap().contains(&lost)),
        "{found}"
    );
    cluster.restart_all();
    cluster.wait_for_equal_digests(&client, Duration::from_secs(60)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn top_shows_a_lost_quorum_and_its_next_step_ends_the_outage() {
    let (mut cluster, _client) = Cluster::start_replicated(3, "").await;
    let mut top = Terminal::start(cluster.command(&["top"]), 80, 24);
    top.wait_for(&["3 of 3 nodes up", "live"]);
    cluster.nodes[1..].iter_mut().for_each(|node| node.kill());
    top.wait_for(&["✖ NO QUORUM", "next: start the missing nodes", "no response from n2", "↑read ?"]);
    follow(&mut top, "⁴Activity");
    top.wait_for(&["✖ NO QUORUM", "unknown without the meta leader"]);
    cluster.nodes[1..].iter_mut().for_each(|node| node.restart());
    top.wait_for(&["3 of 3 nodes up", "live"]);
}

#[test]
fn top_shows_when_a_node_restarted_and_who_changed_a_setting() {
    let mut cluster = Cluster::single();
    let ann = cluster.dir().join("ann.toml");
    succeeds(&cluster, "user add ann --role admin");
    succeeds(&cluster, &format!("user cert ann --file {}", ann.display()));
    let change = Command::new(program()).args(["config", "set", "slow_ms", "5", "-c"]).arg(ann).output();
    assert!(change.unwrap().status.success());
    cluster.nodes[0].kill();
    cluster.nodes[0].restart();

    let mut top = Terminal::start(cluster.command(&["top"]), 80, 24);
    follow(&mut top, "⁴Activity");
    top.wait_for(&["AGE", "n1 restarted", "slow_ms changed"]);
    let mut selected = 0;
    for (event, user) in [("n1 restarted", ""), ("slow_ms changed", " by ann")] {
        let row = top.text().lines().skip(3).position(|line| line.contains(event)).unwrap();
        top.press(&"\x1b[B".repeat(row - std::mem::replace(&mut selected, row)));
        // The lower border of the details ends with the time and the user.
        let end = format!("Z{user} ╯");
        top.wait_for(&[&format!("│{event}"), &end]);
        let screen = top.text();
        let time = screen.split_once(&end).unwrap().0.rsplit_once(' ').unwrap().1.to_owned() + "Z";
        let listed = succeeds(&cluster, &format!("events --since {time} --until {time}"));
        assert!(listed.text().contains(event) && 1 + row < 10, "{listed:?}\n{screen}");
    }
}

/// Presses a key once the screen shows its hint, which starts with the key's name.
fn follow(top: &mut Terminal, hint: &str) {
    top.wait_for(&[hint]);
    top.press(match hint.split(' ').next().unwrap() {
        "enter" => "\r",
        "esc" => "\x1b",
        "¹Overview" => "1",
        "⁴Activity" => "4",
        "⁷Grid" => "7",
        "⁹Keys" => "9",
        key => key,
    });
}

#[test]
#[ignore = "slow"]
fn a_newcomer_operates_the_demo_with_only_the_keys_on_the_screen() {
    let home = tempfile::tempdir().unwrap();
    // This editor reads from the terminal, so it gets its line only if the monitor has stopped reading.
    let script = home.path().join("editor.sh");
    std::fs::write(&script, r#"echo "replace $(cat "$1") with:"; read -r line; printf %s "$line" > "$1""#)
        .unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_nomad"));
    command
        .args(["demo", "--top"])
        .envs(["HOME", "XDG_CONFIG_HOME", "TMPDIR"].map(|name| (name, home.path())));
    command.env("EDITOR", format!("sh {}", script.display())).env_remove("VISUAL");
    let mut top = Terminal::start(command, 80, 24);
    top.wait_for(&["3 of 3 nodes up"]);

    // Find the hot shard, and add a node for it.
    top.wait_for(&["hottest: s2"]);
    follow(&mut top, "⁷Grid");
    top.wait_for(&["▸s2", "CPU"]);
    follow(&mut top, "m move");
    top.wait_for(&["Press a to add a node"]);
    follow(&mut top, "a add node");
    top.wait_for(&["4 of 4 nodes up", "▸s2"]);

    // Move the shard, watch the bar, and undo the move.
    follow(&mut top, "m move");
    top.wait_for(&["Move s2 to which node?", "▸ n4"]);
    follow(&mut top, "enter show the plan");
    top.wait_for(&["to copy", "nomad migrate --shard s2", "--to n4"]);
    follow(&mut top, "y yes");
    top.wait_for(&["move s2", "transfer █", "░"]);
    top.wait_for(&["nomad migrate undo m"]);
    follow(&mut top, "u undo");
    top.wait_for(&["and move s2 back to"]);
    follow(&mut top, "y yes");
    top.wait_for(&["▲ undone"]);

    // Find and edit a key.
    follow(&mut top, "⁹Keys");
    follow(&mut top, "/ find");
    top.press("/config/banner");
    follow(&mut top, "enter go");
    top.wait_for(&["Welcome"]);
    follow(&mut top, "e edit");
    top.wait_for(&["replace Welcome with:"]);
    assert!(!top.is_alternate_screen());
    top.press("Closed today\r");
    follow(&mut top, "w writes it");
    top.wait_for(&["saved /config/banner", "│Closed today"]);

    // Run a query.
    follow(&mut top, ": command");
    top.paste("SELECT city, count(*) FROM '/users/'\nGROUP BY city");
    follow(&mut top, "enter run");
    top.wait_for(&["Lima", "Oslo", "Tokyo"]);
    follow(&mut top, "esc close");
    top.wait_for(&["? help"]);
    follow(&mut top, "¹Overview");
    follow(&mut top, "q quit");
    assert_eq!(top.wait(), Some(0));
}

/// Returns the shell completions for a command line that ends in `args`.
fn completions(cluster: &Cluster, args: &[&str]) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_nomad"));
    command.env("NODENOMAD_COMPLETE", "fish").args(["--", "nomad", "-c"]).arg(cluster.context()).args(args);
    String::from_utf8(command.output().unwrap().stdout).unwrap()
}

/// The keyboard controls of `nomad up`: killing a node needs confirmation, and pasted text does not count as
/// key presses.
#[test]
fn up_kills_and_restarts_nodes_on_key_presses() {
    let _ports = crate::support::UP_LOCK.lock();
    let home = tempfile::tempdir().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_nomad"));
    command.args(["up", "-n", "3", "--no-context", "--dir"]).arg(home.path());
    let mut up = Terminal::start(command, 120, 60);
    up.wait_for(&["3 nodes are running", "k kills one"]);
    up.press("k");
    up.wait_for(&["kill n3 to simulate a power failure? [y/N]"]);
    up.press("yes\n");
    up.press_until("n", "canceled");
    up.press("k");
    up.wait_for_times("kill n3", 2);
    up.press("y");
    up.wait_for(&["killed n3; + restarts it"]);
    up.press("k");
    up.wait_for(&["kill n2 to simulate a power failure? The cluster will lose its quorum, and reads and writes will fail"]);
    up.press("n");
    up.wait_for_times("canceled", 2);
    up.press("+");
    up.wait_for(&["n3 restarted"]);
    up.press("\x03");
    assert_eq!(up.wait(), Some(0));
    assert!(!up.text().contains("warning"), "{}", up.text());
}
