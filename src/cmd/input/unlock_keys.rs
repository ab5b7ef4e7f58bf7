//! Reads the unlock keys of an encrypted data directory from a file, a command or the environment.
//!
//! Each source yields one key per line. Guarantees: no error quotes a key, and input that is not a key, such
//! as a message that a command prints, is rejected and never used as one. A source that is unavailable has
//! another exit code than a wrong key, so that a service manager can retry only the former.

use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nodenomad_machine::disk::encrypted::WrappingKey;
use nodenomad_model::requests::text;
use zeroize::Zeroizing;

use crate::input::path_arg::path_parser;
use crate::input::shell_command::{self, CommandOptions};
use crate::output::exit::Exit;
use crate::output::failure::Failure;

/// The maximum size of a key file, or of a key command's output, in bytes.
pub const SOURCE_MAX_BYTES: u64 = 64 << 10;
/// The time within which a key command must finish.
pub const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// The variable that holds the keys themselves. It has no flag, because other users can read arguments.
const KEY_VARIABLE: &str = "NODENOMAD_ENCRYPTION_KEY";

// The options that name a key source. A doc comment would replace the help text of the commands that include them.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct UnlockKeyArgs {
    /// File with the key of an encrypted data directory; see `nomad encryption --help`
    #[arg(long, value_name = "FILE", env = "NODENOMAD_ENCRYPTION_KEY_FILE", hide_env_values = true, value_parser = path_parser())]
    pub encryption_key_file: Option<PathBuf>,

    /// Shell command that prints the key of an encrypted data directory
    #[arg(long, value_name = "COMMAND", env = "NODENOMAD_ENCRYPTION_KEY_COMMAND", hide_env_values = true, add = crate::input::effect::Mutating)]
    pub encryption_key_command: Option<String>,
}

/// Where the unlock keys come from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeySource {
    File(PathBuf),
    Command(String),
    Variable,
}

impl UnlockKeyArgs {
    /// Returns the source that these options name, or else the variable if it is set.
    pub fn source(&self) -> Result<Option<KeySource>, Failure> {
        match (&self.encryption_key_file, &self.encryption_key_command) {
            (Some(_), Some(_)) => Err(Failure::usage("the encryption key has two sources")
                .hint("pass either --encryption-key-file or --encryption-key-command")),
            (Some(file), None) => Ok(Some(KeySource::File(file.clone()))),
            (None, Some(command)) => Ok(Some(KeySource::Command(command.clone()))),
            (None, None) => Ok(std::env::var_os(KEY_VARIABLE).map(|_| KeySource::Variable)),
        }
    }

    /// Reads the keys for an offline command. Returns none if there is no source.
    pub async fn read(&self) -> Result<Vec<WrappingKey>, Failure> {
        let Some(source) = self.source()? else { return Ok(Vec::new()) };
        // These commands are released with one code for every missing key, and no service manager retries them.
        source.read().await.map_err(|mut failure| {
            failure.exit = Exit::Forbidden;
            failure
        })
    }
}

impl KeySource {
    /// Returns at least one key.
    pub async fn read(&self) -> Result<Vec<WrappingKey>, Failure> {
        disable_core_dumps();
        let (name, bytes) = match self {
            KeySource::File(path) => (path.display().to_string(), read_file(path)),
            KeySource::Command(command) => ("the key command".to_owned(), run(command).await),
            KeySource::Variable => {
                let value = std::env::var_os(KEY_VARIABLE).unwrap_or_default();
                (KEY_VARIABLE.to_owned(), Ok(value.into_encoded_bytes()))
            }
        };
        let failed = |is_temporary: bool, why: String| {
            let (exit, hint) = match is_temporary {
                true => (Exit::Unreachable, "retry when the key's source is available"),
                false => (Exit::Forbidden, "fix the key's source and retry"),
            };
            Failure::new(exit, format!("cannot get the encryption key from {name}"))
                .because(why)
                .hint(format!("{hint}; nomad encryption --help describes the sources"))
        };
        let bytes = Zeroizing::new(bytes.map_err(|error| failed(is_unavailable(&error), error.to_string()))?);
        // A pipeline succeeds without output if its first program fails, and an agent may not have filled a file yet.
        let is_pending = bytes.trim_ascii().is_empty() && *self != KeySource::Variable;
        parse(&bytes).map_err(|why| failed(is_pending, why))
    }
}

/// Whether a source may work later without a change to the node, as when a key service or a mount starts after it.
fn is_unavailable(error: &io::Error) -> bool {
    !matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::IsADirectory | ErrorKind::FileTooLarge)
}

/// Returns why a key file would not unlock a directory that needs the key with the ID `needed`. Blocks.
pub fn key_file_problem(path: &Path, needed: &str) -> Option<String> {
    let keys =
        read_file(path).map_err(|error| error.to_string()).and_then(|bytes| parse(&Zeroizing::new(bytes)));
    let why = match keys {
        Ok(keys) if keys.iter().any(|key| key.id().to_string() == needed) => return None,
        Ok(_) => "it holds only other keys".to_owned(),
        Err(why) => why,
    };
    let path = path.display();
    Some(format!(
        "its key file would not unlock it at the next start: {path} must provide key {needed}, but {why}"
    ))
}

/// A core dump would write the keys to a disk.
pub fn disable_core_dumps() {
    use rustix::process::{Resource, Rlimit, setrlimit};
    // Lowering a limit needs no privilege.
    let _ = setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) });
    // Linux ignores that limit if it pipes core dumps to a program. The process can still read the files in
    // `/proc/self` that its metrics and its profiler need.
    #[cfg(target_os = "linux")]
    let _ = rustix::process::set_dumpable_behavior(rustix::process::DumpableBehavior::NotDumpable);
}

fn read_file(path: &Path) -> io::Result<Vec<u8>> {
    let file = std::fs::File::open(path)?;
    // The group may have access, because Kubernetes mounts secrets that way.
    if file.metadata()?.permissions().mode() & 0o006 != 0 {
        let text = "every user of this machine can access the file; run chmod o-rw on it";
        return Err(io::Error::new(ErrorKind::PermissionDenied, text));
    }
    let mut bytes = Vec::new();
    file.take(SOURCE_MAX_BYTES + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Returns the command's standard output. Its standard error becomes part of the error if it fails.
async fn run(command: &str) -> io::Result<Vec<u8>> {
    // The command may prompt for a passphrase.
    let options = CommandOptions {
        timeout: COMMAND_TIMEOUT,
        stdout_max_bytes: SOURCE_MAX_BYTES,
        kills_children: false,
    };
    let output = shell_command::run(command, options).await?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!("it failed ({}): {}", output.status, stderr.trim())));
    }
    Ok(output.stdout)
}

fn parse(bytes: &[u8]) -> Result<Vec<WrappingKey>, String> {
    const FORMAT: &str = "a key is 32 bytes in hexadecimal or base64, as nomad encryption new-key prints";
    if bytes.len() as u64 > SOURCE_MAX_BYTES {
        return Err(format!("it has more than {SOURCE_MAX_BYTES} bytes"));
    }
    let text = Zeroizing::new(text::to_string(bytes).map_err(|_| format!("it is not text; {FORMAT}"))?);
    let lines =
        text.lines().map(str::trim).zip(1..).filter(|(line, _)| !line.is_empty() && !line.starts_with('#'));
    let keys = lines
        .map(|(line, n)| WrappingKey::parse(line).ok_or_else(|| format!("line {n} is not a key; {FORMAT}")));
    let keys = keys.collect::<Result<Vec<_>, _>>()?;
    if keys.is_empty() { Err(format!("it holds no key; {FORMAT}")) } else { Ok(keys) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_keys_are_accepted_and_errors_do_not_quote_them() {
        let key = "ab".repeat(32);
        let keys =
            parse(format!("\u{feff}# new\r\n {key} \r\n\r\n{}=\n", "A".repeat(43)).as_bytes()).unwrap();
        assert_eq!((keys.len(), keys[0].to_text().as_str()), (2, key.as_str()));
        let error = parse(format!("{key}\n{key}a").as_bytes()).unwrap_err();
        assert!(error.starts_with("line 2 is not a key") && !error.contains("abab"), "{error}");
        assert!(parse(b"\n").is_err() && parse(&[0xff; 32]).is_err());
        assert!(parse((key + "\n").repeat(2000).as_bytes()).unwrap_err().contains("more than"));
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn reading_a_key_prevents_piped_core_dumps() {
        use nodenomad_machine::process;
        use rustix::process::{DumpableBehavior, dumpable_behavior};
        KeySource::Command(format!("echo {}", "ab".repeat(32))).read().await.unwrap();
        assert_eq!(dumpable_behavior().unwrap(), DumpableBehavior::NotDumpable);
        let usage = process::usage();
        assert!(usage.open_fds.is_some() && usage.resident_bytes.is_some(), "{usage:?}");
        assert!(process::sample_usage().memory_bytes > 0 && process::open_executable().is_ok());
    }

    #[tokio::test]
    async fn failed_command_is_reported_without_its_output() {
        assert_eq!(run("echo out; echo err >&2").await.unwrap(), b"out\n");
        let error = run("echo SECRET; echo denied >&2; exit 3").await.unwrap_err().to_string();
        assert!(error.contains("denied") && !error.contains("SECRET"), "{error}");
    }

    #[tokio::test]
    async fn only_an_unavailable_source_is_a_temporary_failure() {
        let folder = tempfile::tempdir().unwrap();
        let file = |name: &str, text: &str, mode: u32| {
            let path = folder.path().join(name);
            std::fs::write(&path, text).unwrap();
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
            KeySource::File(path)
        };
        let command = |text: &str| KeySource::Command(text.to_owned());
        for (source, exit) in [
            (command("false"), Exit::Unreachable),
            (command("false | cat"), Exit::Unreachable),
            (KeySource::File(folder.path().join("missing")), Exit::Unreachable),
            (file("empty", "\n", 0o600), Exit::Unreachable),
            (command("echo password"), Exit::Forbidden),
            (command("yes"), Exit::Forbidden),
            (file("short", "abab", 0o600), Exit::Forbidden),
            (file("public", &"ab".repeat(32), 0o644), Exit::Forbidden),
        ] {
            assert_eq!(source.read().await.unwrap_err().exit, exit, "{source:?}");
        }
        let offline =
            UnlockKeyArgs { encryption_key_file: None, encryption_key_command: Some("false".to_owned()) };
        assert_eq!(offline.read().await.unwrap_err().exit, Exit::Forbidden);
    }
}
