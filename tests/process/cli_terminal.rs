//! `nomad top` and `nomad shell` beside the rest of the system: editors, signals, other writers and upgrades.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::commands::{eventually, fails, succeeds};
use crate::support::terminal::Terminal;
use crate::support::{Cluster, program};

fn signal(pid: u32, signal: libc::c_int) {
    // SAFETY: the call has no pointers, and the process is a child of this test.
    assert_eq!(unsafe { libc::kill(pid as libc::pid_t, signal) }, 0);
}

/// A process that has ended but has not been reaped has no command line.
fn is_running(pid: &str) -> bool {
    fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| !line.is_empty())
}

/// Opens the cluster's only key in an editor that consists of this shell script.
fn edit(c: &Cluster, script: &str) -> Terminal {
    let editor = c.dir().join("editor.sh");
    fs::write(&editor, script).unwrap();
    let mut command = c.command(&["top", "--allow-changes", "--screen", "keys"]);
    command.env("VISUAL", format!("sh {}", editor.display())).env("TMPDIR", c.dir());
    let mut top = Terminal::start(command, 80, 24);
    top.wait_for(&["written"]);
    top.press("e");
    top
}

#[test]
fn an_edit_is_written_only_after_a_confirmation_and_outlives_a_failed_editor() {
    let c = &Cluster::single();
    succeeds(c, r#"kv put flag {"on":true}"#);
    for (exit, key, stored) in [(0, "D", r#"{"on":true}"#), (1, "w", r#"{"on":false,,"#)] {
        let mut top = edit(c, &format!(r#"echo '{{"on":false,,' > "$1"; exit {exit}"#));
        top.wait_for(&[r#"- {"on":true}"#, r#"+ {"on":false,,"#, "valid JSON", "w writes it"]);
        assert_eq!(succeeds(c, "kv get flag").text(), r#"{"on":true}"#);
        top.press(key);
        eventually(|| !top.text().contains("w writes it") && succeeds(c, "kv get flag").text() == stored);
    }
}

#[test]
#[cfg(target_os = "linux")]
fn a_signal_during_an_edit_stops_the_editor_and_removes_the_value() {
    let c = &Cluster::single();
    succeeds(c, "kv put secret x");
    // The real editor is a child of the script. It ignores the terminal's signals, and saves a copy when it is stopped.
    // It also leaves the terminal without output processing, as vim does.
    let script = r#"stty -opost; sh -c 'trap "" HUP QUIT; trap "mkdir -p $0.save; exit" TERM
        printf "editor\n%s\n%s\nready\n" $$ "$0" > "$TMPDIR/started"; while :; do sleep 0.05; done' "$1"; :"#;
    for number in [libc::SIGTERM, libc::SIGHUP, libc::SIGQUIT] {
        let mut top = edit(c, script);
        let started = c.dir().join("started");
        eventually(|| fs::read_to_string(&started).is_ok_and(|text| text.ends_with("ready\n")));
        let text = fs::read_to_string(&started).unwrap();
        let [_, pid, file, _] = text.lines().collect::<Vec<_>>()[..] else { panic!("{text}") };
        fs::remove_file(started).unwrap();
        assert!(is_running(pid) && Path::new(file).exists());
        signal(top.pid(), number);
        assert_eq!(top.wait(), Some(0), "signal {number}");
        assert!(!is_running(pid) && !Path::new(file).parent().unwrap().exists(), "signal {number}");
        eventually(|| top.text().contains("\npeak load"));
    }
}

#[test]
#[cfg(target_os = "linux")]
fn top_sets_the_terminal_up_again_after_another_program_has_used_it() {
    let c = &Cluster::single();
    let mut top = Terminal::start(c.command(&["top"]), 80, 24);
    top.wait_for(&["? help"]);
    let device = fs::read_link(format!("/proc/{}/fd/0", top.pid())).unwrap();
    for is_resumed in [false, true] {
        // No frame changes this cell. The write is repeated, because it can land in the middle of a frame.
        eventually(|| {
            fs::write(&device, "\x1b7\x1b[24;79H¤\x1b8").unwrap();
            top.text().contains('¤')
        });
        if is_resumed {
            // A shell does this when it takes the terminal from a stopped job.
            assert!(Command::new("stty").arg("-F").arg(&device).arg("icanon").status().unwrap().success());
            signal(top.pid(), libc::SIGCONT);
        } else {
            top.press("\x0c");
        }
        eventually(|| !top.text().contains('¤') && top.text().contains("? help"));
    }
    top.press("q");
    eventually(|| !top.is_alternate_screen());
    assert_eq!(top.wait(), Some(0));
}

#[test]
#[cfg(target_os = "linux")]
fn the_prompt_names_the_cluster_and_survives_the_replacement_of_its_executable() {
    let mut c = Cluster::single();
    let folder = tempfile::tempdir_in(Path::new(program()).parent().unwrap()).unwrap();
    let [installed, new]: [PathBuf; 2] = ["nomad", "nomad.new"].map(|name| folder.path().join(name));
    fs::hard_link(program(), &installed).unwrap();
    c.client_program = Some(installed.clone());
    let mut shell = Terminal::start(c.command(&["shell"]), 80, 24);
    shell.wait_for(&["[context ", "] nomad> "]);
    fs::write(&new, "").unwrap();
    fs::rename(new, installed).unwrap();
    shell.press("backup schedule\r");
    shell.wait_for(&["no backups are scheduled"]);
}

#[test]
fn a_refusal_for_safety_does_not_read_as_a_missing_permission() {
    let c = &Cluster::single();
    succeeds(c, "role add readers read:/a/");
    succeeds(c, "user add ann --role readers");
    for line in ["node remove n1 --yes", "role rm readers"] {
        let error = fails(c, line, 4).err;
        assert!(error.contains("refused") && !error.contains("permission"), "{error}");
    }
}

#[test]
fn paths_of_redis_files_can_start_with_a_tilde() {
    let c = &Cluster::single();
    for args in [["redis", "export", "~/x.rdb"], ["redis", "import", "~/x.rdb"]] {
        let output = c.command(&args).env("HOME", c.dir()).output().unwrap();
        assert!(output.status.success() && c.dir().join("x.rdb").exists(), "{output:?}");
    }
}
