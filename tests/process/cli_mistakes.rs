//! The command line under ordinary mistakes: unset variables, failed steps, time zones, signals and closed pipes.

use std::io::{BufRead, BufReader, Read};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use crate::support::commands::{fails, run, run_with_input, succeeds};
use crate::support::terminal::Terminal;
use crate::support::{Cluster, NOMAD};

const LIMIT: Duration = Duration::from_secs(20);

fn exit_code(child: &mut Child) -> Option<i32> {
    let begin = Instant::now();
    while begin.elapsed() < LIMIT {
        if let Some(status) = child.try_wait().unwrap() {
            return status.code();
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    child.kill().unwrap();
    panic!("the command did not exit");
}

fn lock(c: &Cluster, arguments: &[&str]) -> Command {
    let mut command = Command::new(NOMAD);
    command.arg("-c").arg(c.context()).arg("lock").args(arguments).env("XDG_CONFIG_HOME", c.dir());
    command
}

#[test]
fn a_rule_with_an_empty_prefix_is_refused() {
    let c = &Cluster::single();
    assert!(fails(c, "role add tenant write:", 2).err.contains("empty prefix"));
    assert!(!succeeds(c, "role ls").text().contains("tenant"));
    assert!(succeeds(c, "role add tenant write").err.contains("write all keys"));
}

#[test]
fn a_rule_that_looks_like_a_pattern_or_a_list_is_refused() {
    let c = &Cluster::single();
    assert!(fails(c, "role add a read:/app/*", 1).err.contains("not a pattern"));
    assert!(fails(c, "role add a read:/a,write:/a", 1).err.contains("several rules"));
    assert!(succeeds(c, r"role add a read:/app/\x2a").err.contains("keys that start with /app/*"));
    assert!(!succeeds(c, "role add c read:/a,b monitor").err.contains("warning"));
}

#[test]
fn a_transaction_with_a_failed_write_is_not_committed() {
    let c = &Cluster::single();
    assert_eq!(run_with_input(c, "txn run -", b"put /a 100; put /b n/a").code, 0);
    for (failing, code) in [("incr {} /b 5", 2), ("put {} _/b 5", 4)] {
        let t = succeeds(c, "txn begin").text().trim().to_owned();
        succeeds(c, &format!("txn incr {t} /a -5"));
        fails(c, &format!("txn {}", failing.replace("{}", &t)), code);
        assert!(fails(c, &format!("txn commit {t}"), 2).err.contains("/b failed"));
        assert_eq!(succeeds(c, "kv get /a").text(), "100");
    }
    let t = succeeds(c, "txn begin").text().trim().to_owned();
    fails(c, &format!("txn incr {t} /b 5"), 2);
    succeeds(c, &format!("txn put {t} /b 5"));
    succeeds(c, &format!("txn commit {t}"));
    assert_eq!(succeeds(c, "kv get /b").text(), "5");
}

#[test]
fn the_shell_rolls_back_after_a_failed_write() {
    let c = &Cluster::single();
    assert_eq!(run_with_input(c, "txn run -", b"put /a 100; put /b n/a").code, 0);
    let mut shell = Terminal::start(c.command(&["shell"]), 80, 50);
    shell.wait_for(&["nomad> "]);
    for (times, failing) in [(1, "incr /b 5"), (2, "inrc /c 5")] {
        shell.press(&format!("begin\rincr /a -5\r{failing}\rget /a\rcommit\r"));
        shell.wait_for_times("rolled back", times);
        assert_eq!(succeeds(c, "kv get /a").text(), "100");
    }
    shell.press("begin\rincr /a -5\rcommit\r");
    shell.wait_for(&["committed at"]);
}

#[test]
fn a_paste_is_one_input_and_stops_at_its_first_error() {
    let c = &Cluster::single();
    succeeds(c, "kv put /acct 100");
    for (text, expected) in [
        ("BEGIN TRANSACTION;\nincr /acct -5;\nROLLBACK;\n", "/acct  95"),
        ("BEGIN IMMEDIATE;\nincr /acct -5;\nROLLBACK;\n", "the remaining lines were not run"),
        ("begin\nincr /acct -5\nSELECT 1;\nincr /other 5\n", "rolled back"),
        ("put /tab 'a\tb'\nSELECT key FROM '/'\n\tWHERE key = '/none'\n", "0 rows"),
    ] {
        let mut shell = Terminal::start(c.command(&["shell"]), 80, 50);
        shell.wait_for(&["nomad> "]);
        shell.paste(text);
        shell.press("\rcommit\rexit\r");
        shell.wait_for(&[expected]);
        assert_eq!(shell.wait(), Some(0));
        assert_eq!(succeeds(c, "kv get /acct").text(), "100", "{text}");
    }
    assert_eq!(succeeds(c, "kv get /tab").text(), "a\tb");
}

#[test]
fn a_repeated_commit_reports_the_first_outcome() {
    let c = &Cluster::single();
    let t = succeeds(c, "txn begin").text().trim().to_owned();
    succeeds(c, &format!("txn incr {t} /n"));
    let [first, second] = [(); 2].map(|()| succeeds(c, &format!("txn commit {t} -o json")).json());
    assert_eq!((first, succeeds(c, "kv get /n").text()), (second, "1"));
    assert_eq!(succeeds(c, &format!("txn show {t} -o raw")).text(), "committed\n");
    assert!(fails(c, &format!("txn incr {t} /n"), 2).err.contains("was committed"));
}

#[test]
#[cfg(target_os = "linux")]
fn an_output_error_does_not_deny_an_applied_write() {
    let c = &Cluster::single();
    let script = c.dir().join("script").display().to_string();
    std::fs::write(&script, "incr /n").unwrap();
    for (arguments, code) in
        [(["kv", "incr", "/n"], 6), (["txn", "run", &script], 6), (["kv", "get", "/n"], 2)]
    {
        let output =
            c.command(&arguments).stdout(std::fs::File::create("/dev/full").unwrap()).output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        assert_eq!(String::from_utf8_lossy(&output.stderr).contains("was applied"), code == 6);
    }
    assert_eq!(succeeds(c, "kv get /n").text(), "2");
}

#[test]
fn a_time_without_a_zone_is_refused_outside_utc() {
    let c = &Cluster::single();
    let location = c.dir().join("backups").display().to_string();
    succeeds(c, "kv put /a 1");
    succeeds(c, &format!("backup now {location}"));
    let restore = |zone: &str, at: &str| {
        let mut command = c.command(&["restore", &location, "--overwrite", "--at", at]);
        command.env("TZ", zone);
        command
    };
    for (zone, at, is_refused) in [
        ("EST5", "2999-01-01 18:04:39", true),
        ("UTC0", "2999-01-01 18:04:39", false),
        ("EST5", "2999-01-01 18:04Z", false),
    ] {
        let output = restore(zone, at).output().unwrap();
        let err = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(if is_refused { 2 } else { 0 }), "{err}");
        assert_eq!(err.contains("18:04:39-05:00") && err.contains("18:04:39Z"), is_refused, "{err}");
    }
}

#[test]
fn all_commands_accept_the_same_times() {
    let c = &Cluster::single();
    let written_ms = succeeds(c, "kv put /a 1 -o json").json()["ts"].as_u64().unwrap() >> 16;
    // Also waits until the millisecond after the write has passed.
    while run(c, "kv get /a --at -5ms").code == 1 {}
    for at in ["-1ms", &(written_ms + 1).to_string()] {
        assert_eq!(succeeds(c, &format!("kv get /a --at {at}")).text(), "1");
        assert_eq!(succeeds(c, &format!("range --prefix / --at {at} -o raw")).text(), "/a\t1\n");
        assert_eq!(run_with_input(c, &format!("txn run - --at {at} -o raw"), b"get /a").text(), "/a\t1\n");
    }
    assert_eq!(succeeds(c, "kv watch /a --from -1m --limit 1 -o raw").text(), "/a\t1\n");
    let mut future = c.command(&["kv", "watch", "/a", "--from", "2999-01-01T00:00Z"]);
    assert_eq!(exit_code(&mut future.stderr(Stdio::null()).spawn().unwrap()), Some(2));
}

#[test]
fn a_signal_to_the_lock_holder_ends_its_whole_process_group() {
    let c = &Cluster::single();
    for signal in [Signal::QUIT, Signal::USR1] {
        let mut command = lock(c, &["job", "--", "sh", "-c", "ulimit -c 0; sleep 30 & echo started; wait"]);
        let mut holder =
            command.current_dir(c.dir()).stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap();
        let mut output = BufReader::new(holder.stdout.take().unwrap());
        output.read_line(&mut String::new()).unwrap();
        let begin = Instant::now();
        kill_process(Pid::from_child(&holder), signal).unwrap();
        output.read_to_end(&mut Vec::new()).unwrap();
        assert!(begin.elapsed() < LIMIT, "`sleep` outlived the lock");
        assert_eq!(exit_code(&mut holder), Some(128 + signal.as_raw()));
        assert_eq!(run(c, "kv get /locks/job").code, 1);
    }
}

#[test]
fn ctrl_z_does_not_suspend_a_lock_holder() {
    let c = &Cluster::single();
    // The kernel discards SIGTSTP unless a shell with job control is the parent.
    let holder =
        format!("{NOMAD} -c {} lock job -- sh -c 'echo started; read x; echo got-$x'", c.context().display());
    let mut shell = Command::new("sh");
    shell.args(["-mc", &format!("{holder}; exit $?")]);
    let mut terminal = Terminal::start(shell, 80, 30);
    terminal.wait_for(&["started"]);
    terminal.press("\x1aline\r");
    terminal.wait_for(&["got-line"]);
    assert_eq!(terminal.wait(), Some(0));
}

#[test]
fn a_lock_needs_a_name_can_be_tried_once_and_passes_its_context_on() {
    let c = &Cluster::single();
    assert_eq!(lock(c, &["", "--", "true"]).output().unwrap().status.code(), Some(2));
    let nested =
        lock(c, &["job", "--wait", "0", "--", NOMAD, "lock", "job", "--wait", "0", "--", "true"]).output();
    let nested = nested.unwrap();
    assert_eq!(nested.status.code(), Some(5), "the inner command finds the lock taken: {nested:?}");
}

#[test]
fn ctrl_c_ends_a_command_that_reads_the_terminal() {
    let c = &Cluster::single();
    let mut prompt = Terminal::start(c.command(&["upgrade", "finish"]), 80, 30);
    prompt.wait_for(&["[y/N]"]);
    prompt.press("\x03");
    assert_eq!(prompt.wait(), Some(130));

    let mut put = c.command(&["kv", "put", "/k", "-"]).stdin(Stdio::piped()).spawn().unwrap();
    // More than a pipe holds, so the command is reading when this returns.
    std::io::Write::write_all(put.stdin.as_mut().unwrap(), &vec![b'x'; 1 << 19]).unwrap();
    kill_process(Pid::from_child(&put), Signal::INT).unwrap();
    assert_eq!((exit_code(&mut put), run(c, "kv get /k").code), (Some(130), 1));
}

#[test]
#[cfg(target_os = "linux")]
fn a_watch_ends_when_its_output_pipe_is_closed() {
    let c = &Cluster::single();
    let before = succeeds(c, "kv put /a 1 -o json").json()["ts"].to_string();
    succeeds(c, "kv put /a 2");
    let mut watch =
        c.command(&["kv", "watch", "/a", "--from", &before]).stdout(Stdio::piped()).spawn().unwrap();
    BufReader::new(watch.stdout.take().unwrap()).read_line(&mut String::new()).unwrap();
    assert_eq!(exit_code(&mut watch), Some(0));
}
