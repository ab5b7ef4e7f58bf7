//! The command line as a process: output streams, exit codes and files. These tests need no cluster.
//!
//! Behavior that does not need a process is covered by unit tests.

use std::net::UdpSocket;
use std::path::Path;

use assert_cmd::Command;
use serde_json::Value;

/// Returns a `nomad` command that is isolated from the user's configuration and environment.
fn nomad(home: &Path) -> Command {
    let mut command = Command::cargo_bin("nomad").expect("the binary was built");
    command.env_clear().env("HOME", home).env("XDG_CONFIG_HOME", home.join("config")).arg("-q");
    command
}

fn home() -> tempfile::TempDir {
    tempfile::tempdir().expect("a temporary directory")
}

fn execute(command: &mut Command) -> (i32, String, String) {
    let output = command.output().expect("the command starts");
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).expect("the output is UTF-8");
    (
        output.status.code().expect("the command was not killed by a signal"),
        text(output.stdout),
        text(output.stderr),
    )
}

#[test]
fn usage_errors_exit_with_2_and_give_a_hint() {
    let home = home();
    for args in ["kv ge x", "kv get", "nope", "--nope", "kv put k", "kv get k -o xml", "kv get k --timeout 5"]
    {
        let (code, stdout, stderr) = execute(nomad(home.path()).args(args.split(' ')));
        assert_eq!((code, stdout.as_str()), (2, ""), "{args}: {stderr}");
        assert!(stderr.starts_with("error: ") && stderr.contains("\ntry: nomad"), "{args}: {stderr}");
    }
}

/// A snapshot of the error messages that can occur without a cluster.
#[test]
fn error_messages_include_hints() {
    let home = home();
    let mistakes = "\
kv get x
kv ge x
kv put k
kv put k v --ttl never
-e nowhere kv get x
--timeout soon status
-c prod status
-c ./none.toml status
-o xml status
range --limit few
shard show seven
shard split
migrate --to n1
migrate plan
top
bench nothing
serve
serve --data HOME/n1
serve --data HOME/n1 --bootstrap --join 127.0.0.1:1
up --split-at a --nodes 12
context use prod
context add prod
context rm prod
debug wal HOME/none
completions tcsh
completions elvish --install
status --watch=never
help nothing
range z a
kv get _/x
kv cas k
kv cas k old new --absent
kv put k --file HOME/none
meta get k
context add ../up --insecure -e 127.0.0.1:1
context add prod --insecure
bench put --seconds 0
up --split-at _/x --dir HOME/up
serve --data HOME/n1 --bootstrap --insecure --listen 0.0.0.0:0
serve --data HOME/n1 --bootstrap --advertise here
serve --data HOME/n1 --bootstrap --weight 0
serve --data HOME/n1 --bootstrap --zone a/b
serve --data HOME/n1 --join here --token t
serve --data HOME/n1 --join 127.0.0.1:1
serve --data HOME/n1 --split-at k
serve --data HOME/n1 --bootstrap --log-level loud=louder
serve --config HOME/words";
    std::fs::write(home.path().join("words"), "just words\n").expect("a file");
    let mut transcript = String::new();
    for line in mistakes.lines() {
        let home_path = home.path().display().to_string();
        let args = line.replace("HOME", &home_path);
        let (code, stdout, stderr) = execute(nomad(home.path()).args(args.split(' ')));
        assert_eq!(stdout, "", "{line}");
        let parts: Vec<&str> =
            stderr.lines().filter_map(|text| text.split_once(": ")).map(|(part, _)| part).collect();
        assert!(parts.first() == Some(&"error") && parts.last() == Some(&"try"), "{line}: {stderr}");
        transcript += &format!("$ nomad {line}\n{}= {code}\n\n", stderr.replace(&home_path, "HOME"));
    }
    insta::assert_snapshot!(transcript);
}

#[test]
fn usage_errors_are_json_when_json_is_requested() {
    let home = home();
    let (code, _, stderr) = execute(nomad(home.path()).args(["kv", "ge", "x", "-o", "json"]));
    let failure: Value = serde_json::from_str(&stderr).expect(&stderr);
    assert_eq!((code, &failure["exit_code"]), (2, &2.into()));
    assert_eq!(failure["try"], "nomad kv --help");
}

#[test]
fn an_unreachable_cluster_exits_with_3_within_the_timeout() {
    let home = home();
    let started = tokio::time::Instant::now();
    for args in ["kv get x", "kv put x y", "range", "status -o json", "shard ls", "token new"] {
        let mut command = nomad(home.path());
        // Nothing listens on loopback port 1.
        command.args(["-e", "127.0.0.1:1", "--timeout", "300ms"]).args(args.split(' '));
        let (code, stdout, stderr) = execute(&mut command);
        assert_eq!((code, stdout.as_str()), (3, ""), "{args}: {stderr}");
        assert!(stderr.contains("127.0.0.1:1"), "{args}: {stderr}");
    }
    assert!(
        started.elapsed().as_secs() < 20,
        "each command must end within its timeout plus the process startup time"
    );
}

#[test]
fn a_missing_context_exits_with_2() {
    let home = home();
    let (code, _, stderr) = execute(nomad(home.path()).args(["kv", "get", "x"]));
    assert_eq!(code, 2, "{stderr}");
    assert!(stderr.contains("try: nomad up"), "{stderr}");
}

#[test]
fn system_keys_are_refused_with_4_before_connecting() {
    let home = home();
    for args in ["kv put _/x y", "kv get _/x", "kv del _/x", "kv incr _/x", "kv cas _/x --absent y"] {
        let (code, _, stderr) = execute(nomad(home.path()).args(args.split(' ')));
        assert_eq!(code, 4, "{args}: {stderr}");
        assert!(stderr.contains("try: nomad meta get"), "{args}: {stderr}");
    }
}

#[test]
fn contexts_are_added_selected_listed_and_removed() {
    let home = home();
    let run = |args: &str| execute(nomad(home.path()).args(args.split(' ')));
    assert_eq!(run("context ls -o json").1.trim(), "[]");
    assert_eq!(run("context add lab").0, 2, "no cluster is specified");
    assert_eq!(run("context add lab --insecure -e 127.0.0.1:1,127.0.0.1:2").0, 0);
    assert_eq!(run("context add lab --insecure -e 127.0.0.1:9").0, 2, "the context already exists");
    assert_eq!(run("context add prod --insecure -e 127.0.0.1:3").0, 0);
    assert_eq!(run("context use nope").0, 2);
    assert_eq!(run("context use prod").0, 0);

    let listed: Value = serde_json::from_str(&run("context ls -o json").1).expect("JSON");
    let current: Vec<_> =
        listed.as_array().expect("a list").iter().map(|c| (&c["name"], &c["current"])).collect();
    assert_eq!(current, [(&"lab".into(), &false.into()), (&"prod".into(), &true.into())]);
    assert_eq!(listed[0]["endpoints"][1], "127.0.0.1:2");
    assert_eq!(run("context ls -o raw").1, "lab\nprod\n");

    let file = home.path().join("config/nodenomad/contexts/prod.toml");
    let mode = std::os::unix::fs::PermissionsExt::mode(
        &std::fs::metadata(&file).expect("the context file exists").permissions(),
    );
    assert_eq!(mode & 0o777, 0o600, "the file may contain a private key");
    let (code, _, stderr) = run("--timeout 300ms kv get x");
    assert!(code == 3 && stderr.contains("127.0.0.1:3"), "the current context is used: {stderr}");
    let by_file = format!("-c {} --timeout 300ms kv get x", file.display());
    assert_eq!(run(&by_file).0, 3, "a context can be given as a file");

    assert_eq!(run("context rm prod").0, 2, "there is no terminal to confirm on");
    assert_eq!(run("context rm prod --yes").0, 0);
    assert_eq!(run("context rm prod --yes").0, 2, "the context was already removed");
    assert_eq!(run("context ls -o raw").1, "lab\n");
}

#[test]
fn environment_variables_apply_and_flags_override_them() {
    let home = home();
    let mut command = nomad(home.path());
    command
        .env("NODENOMAD_ENDPOINT", "127.0.0.1:2")
        .env("NODENOMAD_TIMEOUT", "300ms")
        .args(["kv", "get", "x"]);
    let (code_of_env, _, stderr) = execute(&mut command);
    assert!(code_of_env == 3 && stderr.contains("127.0.0.1:2"), "{stderr}");
    let (_, _, stderr) = execute(command.args(["-e", "127.0.0.1:1"]));
    assert!(stderr.contains("127.0.0.1:1"), "{stderr}");
    let foreign = execute(nomad(home.path()).env("NOMAD_ADDR", "127.0.0.1:2").args(["kv", "get", "x"]));
    assert_eq!(foreign.0, 2, "another program's environment variables are ignored");
}

#[test]
fn version_as_json() {
    let home = home();
    let (code, stdout, _) = execute(nomad(home.path()).args(["version", "-o", "json"]));
    let version: Value = serde_json::from_str(&stdout).expect("JSON");
    assert_eq!((code, &version["version"]), (0, &env!("CARGO_PKG_VERSION").into()));
    assert_eq!(version["name"], "NodeNomad");
}

#[test]
fn serve_rejects_invalid_options() {
    let home = home();
    let data = home.path().join("data");
    let data = data.to_str().expect("text");
    let serve = |args: &str| execute(nomad(home.path()).arg("serve").args(args.split(' ')));
    assert_eq!(serve("--bootstrap").0, 2, "no --data");
    let (code, _, stderr) = serve(&format!("--data {data}"));
    assert!(
        code == 2 && stderr.contains("--bootstrap"),
        "an empty directory needs --bootstrap or --join: {stderr}"
    );
    let insecure = serve(&format!("--data {data} --bootstrap --insecure --listen 0.0.0.0:0"));
    assert!(insecure.0 == 2 && insecure.2.contains("loopback"), "{}", insecure.2);
}

#[test]
fn a_restart_cannot_add_insecure_or_expose_an_insecure_node() {
    let home = home();
    for (first, second) in [(&["--insecure"][..], &["--redis", "0.0.0.0:0"][..]), (&[], &["--insecure"])] {
        let mut cluster = crate::support::Cluster::new(1);
        let node = &mut cluster.nodes[0];
        node.start(&[&["--bootstrap"], first].concat());
        node.kill();
        let mut restart = nomad(home.path());
        restart.args(["serve", "--listen", "127.0.0.1:0", "--data"]).arg(&node.dir).args(second);
        let (code, _, stderr) = execute(restart.timeout(std::time::Duration::from_secs(30)));
        assert!(code == 2 && stderr.contains("--insecure differs"), "{stderr}");
    }
}

/// The most likely cause is an unmounted data disk. A new, empty cluster would then serve at the address
/// where users expect their existing one.
#[test]
fn bootstrapping_at_the_address_of_a_known_cluster_needs_confirmation() {
    let home = home();
    let held = UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = held.local_addr().unwrap().to_string();
    assert_eq!(
        execute(nomad(home.path()).args(["context", "add", "prod", "--insecure", "-e", &address])).0,
        0
    );
    let serve = ["serve", "--bootstrap", "--insecure", "--listen", &address, "--data"];
    let (code, _, stderr) = execute(nomad(home.path()).args(serve).arg(home.path().join("n1")));
    assert!(code == 2 && stderr.contains("--new-cluster"), "{stderr}");
}

#[test]
fn doctor_checks_the_open_file_limit_that_a_node_would_have() {
    let home = home();
    let finding = |limits: &str| {
        let mut shell = Command::new("/bin/sh");
        shell.env_clear().env("HOME", home.path()).arg("-c").arg(format!("{limits} && exec \"$0\" doctor"));
        let (_, stdout, stderr) = execute(shell.arg(crate::support::NOMAD));
        stdout.lines().find(|line| line.contains("the open file limit")).expect(&stderr).to_owned()
    };
    assert!(finding("ulimit -n 256").contains("is 256; a node needs"));
    assert_eq!(finding("ulimit -n 256 && ulimit -S -n 128"), finding("ulimit -n 256"));
}

#[test]
fn a_closed_output_pipe_is_not_an_error() {
    let home = home();
    let (reader, writer) = std::io::pipe().expect("a pipe");
    drop(reader);
    let mut command = std::process::Command::new(assert_cmd::cargo::cargo_bin!("nomad"));
    command.env_clear().env("HOME", home.path()).args(["completions", "bash"]).stdout(writer);
    let output = command.output().expect("it runs");
    assert_eq!((output.status.code(), output.stderr.as_slice()), (Some(0), &b""[..]));
}

#[test]
fn output_has_no_color_without_a_terminal() {
    let home = home();
    let plain = execute(nomad(home.path()).args(["kv", "ge"])).2;
    assert!(!plain.contains('\x1b'), "{plain}");
    let forced = execute(nomad(home.path()).args(["--color", "always", "kv", "get", "_/x"])).2;
    assert!(forced.contains('\x1b'), "{forced}");
}
