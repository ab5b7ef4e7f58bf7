//! The same commands and completions in the system's shell, in `nomad shell`, and behind `:` in `nomad top`.

use std::process::Command;

use nodenomad_cmd::help::runnable_examples;

use crate::support::commands::{eventually, run, run_with_input, succeeds};
use crate::support::terminal::Terminal;
use crate::support::{Cluster, program, skip};

/// `nomad shell`, or the prompt of `nomad top`.
struct Prompt(Terminal);

impl Prompt {
    fn open(c: &Cluster, args: &[&str]) -> Prompt {
        let mut terminal = Terminal::start(c.command(args), 100, 60);
        if args[0] == "top" {
            eventually(|| terminal.is_alternate_screen());
            terminal.press(":");
        }
        Prompt(terminal)
    }

    fn both(c: &Cluster) -> [Prompt; 2] {
        [Prompt::open(c, &["shell"]), Prompt::open(c, &["top", "--allow-changes"])]
    }

    fn wait_until_idle(&self) {
        eventually(|| {
            let screen = self.0.text();
            let last = screen.trim_end().lines().last().unwrap_or_default();
            last.ends_with('>') || (last.contains("complete") && last.contains("close"))
        });
    }

    /// Enters the input, and waits for a text that was not on the screen before.
    fn enter(&mut self, input: &str, expected: &str) {
        self.wait_until_idle();
        assert!(!self.0.text().contains(expected) && !input.contains(expected), "{expected}");
        self.0.paste(input);
        self.0.press("\r");
        self.0.wait_for(&[expected]);
    }
}

/// Returns a Bash in the cluster's directory, in which `nomad` reaches the cluster.
fn bash(c: &Cluster, script: &str) -> Command {
    let mut command = Command::new("bash");
    command.arg("-c").arg(format!("nomad() {{ \"$PROGRAM\" \"$@\"; }}; {script}")).current_dir(c.dir());
    command.env("PROGRAM", program()).env("NODENOMAD_CONTEXT", c.context());
    command.env("XDG_CONFIG_HOME", c.dir()).env("XDG_STATE_HOME", c.dir());
    command
}

fn run_examples(count: usize) {
    let c = &Cluster::single();
    let examples: Vec<String> =
        runnable_examples().take(count).map(|line| format!("{line} --yes\n")).collect();
    assert!(examples.len() >= 10);
    for example in &examples {
        let output = bash(c, example).output().unwrap();
        assert!(output.status.success(), "{example}: {output:?}");
    }
    let mut step = 0;
    for mut prompt in Prompt::both(c) {
        succeeds(c, "kv del /user/ann");
        for example in &examples {
            step += 1;
            // An input stops at its first error, so the counter shows that the example succeeded.
            prompt.enter(&format!("{example}incr /step"), &format!("/step  {step}"));
            assert!(!prompt.0.text().contains("error:"), "{}", prompt.0.text());
        }
        succeeds(c, "kv get /user/ann");
    }
}

#[test]
fn the_first_examples_of_the_help_run_at_every_prompt() {
    run_examples(10);
}

#[test]
#[ignore = "slow"]
fn all_examples_of_the_help_run_at_every_prompt() {
    run_examples(usize::MAX);
}

#[test]
fn a_command_joins_the_transaction_or_is_refused() {
    let c = &Cluster::single();
    for mut prompt in Prompt::both(c) {
        prompt.enter("begin\nkv put /t/a 1\nrange --prefix /t/", "/t/a  1");
        prompt.enter("set add /t/s x", "cannot run inside a transaction");
        prompt.enter("commit", "rolled back");
        assert_eq!(run(c, "kv get /t/a").code, 1);
        prompt.enter("begin\nkv incr /t/a 7\ncommit", "committed at");
        assert_eq!(succeeds(c, "kv get /t/a").text(), "7");
        prompt.enter("kv put /t/a -", "cannot read stdin");
        prompt.enter("del --prefix /t/", "[y/N]");
        let answer = if prompt.0.is_alternate_screen() { "y" } else { "y\r" };
        prompt.0.press(answer);
        prompt.enter("kv get /t/a", "is absent");
    }
}

#[test]
fn top_makes_no_changes_unless_they_are_allowed() {
    let c = &Cluster::single();
    succeeds(c, "kv put /a \x1b[2Jkept");
    let mut top = Prompt::open(c, &["top"]);
    top.enter("get /a\nkv del /a", "makes changes");
    top.enter("kv get /a -o raw", "[2Jkept");
    top.enter("SELECT key FROM '/'", "1 row");
}

#[test]
fn a_command_reaches_only_the_cluster_that_the_user_selected() {
    let c = &Cluster::single();
    let other = &Cluster::single();
    succeeds(other, "kv put /a elsewhere");
    let mut shell = Prompt::open(c, &["shell", "-e", &c.quic(0)]);
    shell.enter(&format!("kv get /a -c {}", other.context().display()), "elsewhere");
    std::fs::copy(other.context(), c.context()).unwrap();
    shell.enter("kv del /a", "now selects another cluster");
}

#[test]
fn top_does_not_log_onto_its_screen() {
    let c = &Cluster::single();
    let mut top = Terminal::start(c.command(&["top", "-vv"]), 100, 60);
    eventually(|| top.is_alternate_screen());
    top.press("q");
    eventually(|| !top.is_alternate_screen());
    assert!(!top.text().contains("DEBUG") && !top.text().contains("TRACE"), "{}", top.text());
}

#[test]
#[cfg(target_os = "linux")]
fn a_command_ends_when_top_is_killed() {
    let c = &Cluster::single();
    let key = format!("{}/watched", c.dir().display());
    let mut top = Prompt::open(c, &["top"]);
    top.wait_until_idle();
    top.0.press(&format!("kv watch {key}\r"));
    eventually(|| run(c, &format!("kv put {key} delivered")).code == 0 && top.0.text().contains("delivered"));
    let read = |file: std::path::PathBuf| std::fs::read_to_string(file).unwrap_or_default();
    let parent = format!("PPid:\t{}\n", top.0.pid());
    let mut processes = std::fs::read_dir("/proc").unwrap().flatten().map(|process| process.path());
    let child = processes.find(|process| read(process.join("status")).contains(&parent)).unwrap();
    let shown = read(child.join("cmdline"));
    assert!(!shown.is_empty() && !shown.contains(&key), "ps shows {shown:?}");
    drop(top);
    eventually(|| read(child.join("cmdline")).is_empty());
}

#[test]
fn piped_input_mixes_scripts_and_commands() {
    let c = &Cluster::single();
    let input = b"put /a --ttl\nput /u/1 x --ttl 5m\nrange --prefix /u/ -o raw\nget /a\nshell\ndel /a\n";
    let piped = run_with_input(c, "shell", input);
    assert_eq!((piped.code, piped.text()), (2, "/u/1\tx\n/a  --ttl\n"), "{piped:?}");
    assert!(piped.err.contains("line 5: `shell` cannot run at this prompt"), "{piped:?}");
    let listed = run_with_input(c, "shell", b"range --prefix /u/\n");
    assert!(listed.text().contains("/u/1") && !listed.text().contains("/a"), "{listed:?}");
}

#[test]
fn keys_names_and_files_are_completed() {
    let c = &Cluster::single();
    let blobs: String = (0..150).map(|number| format!("put /blob/{number:03} x\n")).collect();
    let script = blobs + "put '/zoo/big cat' lion; put user:ann x; put /old/a x";
    assert_eq!(run_with_input(c, "txn run -", script.as_bytes()).code, 0);
    succeeds(c, "kv del --prefix /old/ --yes");
    succeeds(c, "user add zoe");
    let job = succeeds(c, "job ls -o raw");
    std::fs::write(c.dir().join("my file.toml"), "").unwrap();
    let complete = r#"eval "$(nomad completions bash)"; COMP_LINE=$1; COMP_POINT=${#1}; COMP_WORDS=(nomad "$2")
        COMP_CWORD=1; _clap_complete_nomad nomad "$2"; echo "${COMPREPLY[*]:0:2}""#;
    for (before, word, expected) in [
        ("kv get ", "/", "/blob/ /zoo/"),
        ("kv get ", "/blob/", "/blob/ /blob/000"),
        ("kv get user:", "a", "ann"),
        ("kv get '", "/zoo/b", "/zoo/big cat"),
        ("range --prefix=", "/z", "/zoo/"),
        ("job undo ", "", job.text().trim()),
        ("user rm ", "z", "zoe"),
        ("-c ", "./my", r"./my\ file.toml"),
        ("kv import ", r"my\ f", r"my\ file.toml"),
    ] {
        let line = format!("nomad {before}{word}");
        println!("{line}");
        // Completion gives up quickly on a busy machine.
        eventually(|| {
            let output = bash(c, complete).args(["bash", line.as_str(), word]).output().unwrap();
            output.stdout.trim_ascii() == expected.as_bytes()
        });
    }
    for mut prompt in Prompt::both(c) {
        prompt.wait_until_idle();
        prompt.0.press("get /z");
        prompt.0.press_until("\t", r"get /zoo/big\ cat");
    }
}

/// Completes files with the executable, and `kv get` with a truncated listing. A command prints its last argument.
const ZSHRC: &str = r#"
autoload compinit; compinit -u -D
eval "$("$PROGRAM" completions zsh)"
nomad() {
    case $NODENOMAD_COMPLETE:$4 in
    zsh:get) print -l /blob/ /blob/000 /blob/001 ;;
    zsh:*) "$PROGRAM" "$@" ;;
    *) print -r "<$@[-1]>" ;;
    esac
}
PS1='ready> '
"#;

#[test]
#[ignore = "slow"]
fn zsh_completes_tildes_folders_with_colons_and_truncated_listings() {
    if Command::new("zsh").arg("--version").output().is_err() {
        skip("zsh", "zsh is not installed");
        return;
    }
    let home = tempfile::tempdir().unwrap();
    std::fs::create_dir(home.path().join("app:1")).unwrap();
    std::fs::write(home.path().join("app:1/my file.csv"), "").unwrap();
    std::fs::write(home.path().join(".zshrc"), ZSHRC).unwrap();
    let in_home = format!("<{}/app:1/my file.csv>", home.path().display());
    for (keys, expected) in [
        ("nomad kv import ap\tm\t\r", "<app:1/my file.csv>"),
        ("nomad kv get /blob/\t149\r", "</blob/149>"),
        ("nomad redis import ~/ap\tm\t\r", &in_home),
    ] {
        let mut command = Command::new("zsh");
        command.arg("--no-global-rcs").current_dir(home.path());
        command.envs([("ZDOTDIR", home.path()), ("HOME", home.path())]).env("PROGRAM", program());
        let mut zsh = Terminal::start(command, 100, 24);
        zsh.wait_for(&["ready>"]);
        zsh.press(keys);
        zsh.wait_for(&[expected]);
    }
}
