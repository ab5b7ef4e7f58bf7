//! A Bash session like a reader's: variables, the working directory and background jobs outlast each command.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use crate::support::program;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);
/// An example with one of these texts would reach a file or a server that does not belong to the test.
const FOREIGN: [&str; 9] =
    ["sudo ", "/var/", "/etc/", "/dev/sd", "s3://", "10.0.0.", ":7300", "7379", "6379"];

pub struct Shell {
    bash: Child,
    exit_codes: Receiver<String>,
    /// The folder with the text and the output of each command.
    commands: PathBuf,
    count: usize,
}

/// A command that has returned. The output of a background job keeps growing.
pub struct Execution {
    pub code: i32,
    script: PathBuf,
}

impl Shell {
    /// Starts a session in `home`, where `nomad` is the executable under test and uses the context of the node `n1`.
    pub fn start(home: &Path) -> Shell {
        let commands = home.join("commands");
        std::fs::create_dir(&commands).unwrap();
        std::os::unix::fs::symlink(program(), commands.join("nomad")).unwrap();
        let mut command = Command::new("bash");
        for (name, _) in std::env::vars_os() {
            if ["NODENOMAD_", "XDG_"].iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
                command.env_remove(name);
            }
        }
        command
            .env("HOME", home)
            .env("PATH", format!("{}:{}", commands.display(), std::env::var("PATH").unwrap()));
        command.env("NODENOMAD_CONTEXT", home.join("n1/admin.toml")).env("NODENOMAD_TIMEOUT", "30s");
        command.current_dir(home).process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut bash = command.spawn().unwrap();
        let lines = BufReader::new(bash.stdout.take().unwrap()).lines();
        let (sender, exit_codes) = mpsc::sync_channel(1);
        std::thread::spawn(move || lines.map_while(Result::ok).try_for_each(|line| sender.send(line)));
        let mut shell = Shell { bash, exit_codes, commands, count: 0 };
        // The trap ends the background jobs even if the test is killed.
        shell.run("set -uo pipefail; trap 'kill -KILL 0' EXIT");
        shell
    }

    /// Runs a command from a page, unless it would reach anything outside the test.
    pub fn run_example(&mut self, command: &str) -> Execution {
        let has_default_address =
            command.contains("bench") && command.contains(" redis") && !command.contains("--at ");
        let is_foreign = FOREIGN.iter().any(|text| command.contains(text));
        assert!(
            !is_foreign && !has_default_address,
            "the plan must replace the path or address in `{command}`"
        );
        self.run(command)
    }

    pub fn run(&mut self, command: &str) -> Execution {
        self.count += 1;
        let script = self.commands.join(self.count.to_string());
        std::fs::write(&script, format!("{command}\n")).unwrap();
        let path = script.display();
        let input = self.bash.stdin.as_mut().unwrap();
        writeln!(input, ". '{path}' </dev/null >'{path}.out' 2>'{path}.err'; echo $?").unwrap();
        let code = self.exit_codes.recv_timeout(COMMAND_TIMEOUT);
        let execution = Execution { code: code.as_ref().map_or(-1, |code| code.parse().unwrap()), script };
        assert!(code.is_ok(), "`{command}` did not return ({code:?}):\n{}", execution.output());
        execution
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        let _ = Command::new("bash").args(["-c", &format!("kill -KILL -- -{}", self.bash.id())]).output();
        let _ = self.bash.wait();
    }
}

impl Execution {
    pub fn stdout(&self) -> String {
        self.read("out")
    }

    /// The standard output, followed by the standard error.
    pub fn output(&self) -> String {
        format!("{}\n{}", self.stdout(), self.read("err"))
    }

    fn read(&self, extension: &str) -> String {
        String::from_utf8_lossy(&std::fs::read(self.script.with_extension(extension)).unwrap_or_default())
            .into_owned()
    }
}
