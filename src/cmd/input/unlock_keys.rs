//! Reads the unlock keys of an encrypted data directory from a file, a command or the environment.
//!
//! Each source yields one key per line. Guarantees: no error quotes a key, and input that is not a key, such
//! as a message that a command prints, is rejected and never used as one.

use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt};
use zeroize::Zeroizing;

use crate::input::path_arg::path_parser;
use crate::output::exit::Exit;
use crate::output::failure::Failure;
use nodenomad_model::{reason, text};
use nodenomad_node::disk::encrypted::WrappingKey;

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
    #[arg(long, value_name = "COMMAND", env = "NODENOMAD_ENCRYPTION_KEY_COMMAND", hide_env_values = true)]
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

    /// Reads the keys. Returns none if there is no source.
    pub async fn read(&self) -> Result<Vec<WrappingKey>, Failure> {
        match self.source()? {
            Some(source) => source.read().await,
            None => Ok(Vec::new()),
        }
    }
}

impl KeySource {
    /// Returns at least one key.
    pub async fn read(&self) -> Result<Vec<WrappingKey>, Failure> {
        disable_core_dumps();
        let (name, bytes) = match self {
            KeySource::File(path) => (path.display().to_string(), read_file(path)),
            KeySource::Command(command) => {
                ("the key command".to_owned(), run(command, COMMAND_TIMEOUT).await)
            }
            KeySource::Variable => {
                let value = std::env::var_os(KEY_VARIABLE).unwrap_or_default();
                (KEY_VARIABLE.to_owned(), Ok(value.into_encoded_bytes()))
            }
        };
        let failed = |why: String| {
            Failure::new(Exit::Forbidden, format!("cannot get the encryption key from {name}"))
                .because(why)
                .hint("fix the key's source and retry; nomad encryption --help describes the sources")
        };
        let bytes = Zeroizing::new(bytes.map_err(|error| failed(error.to_string()))?);
        parse(&bytes).map_err(failed)
    }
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
    Some(reason::fill(reason::KEY_FILE_PROBLEM, &[&path.display(), &needed, &why]))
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
        return Err(io::Error::other("every user of this machine can access the file; run chmod o-rw on it"));
    }
    let mut bytes = Vec::new();
    file.take(SOURCE_MAX_BYTES + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Returns the command's standard output. Its standard error becomes part of the error if it fails.
async fn run(command: &str, timeout: Duration) -> io::Result<Vec<u8>> {
    let mut shell = tokio::process::Command::new("/bin/sh");
    shell.arg("-c").arg(command).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = shell.kill_on_drop(true).spawn()?;
    let (out, err) = (read_pipe(child.stdout.take()), read_pipe(child.stderr.take()));
    let finished = tokio::time::timeout(timeout, async { tokio::try_join!(out, err, child.wait()) }).await;
    let late =
        |_| io::Error::other(format!("it did not finish within {}", humantime::format_duration(timeout)));
    let (out, err, status) = finished.map_err(late)??;
    match status.success() {
        true => Ok(out),
        false => {
            Err(io::Error::other(format!("it failed ({status}): {}", String::from_utf8_lossy(&err).trim())))
        }
    }
}

async fn read_pipe(pipe: Option<impl AsyncRead + Unpin>) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    pipe.expect("the stream is piped").take(SOURCE_MAX_BYTES + 1).read_to_end(&mut bytes).await?;
    Ok(bytes)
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
        use nodenomad_node::process;
        use rustix::process::{DumpableBehavior, dumpable_behavior};
        KeySource::Command(format!("echo {}", "ab".repeat(32))).read().await.unwrap();
        assert_eq!(dumpable_behavior().unwrap(), DumpableBehavior::NotDumpable);
        let usage = process::usage();
        assert!(usage.open_fds.is_some() && usage.resident_bytes.is_some(), "{usage:?}");
        assert!(process::sample_usage().memory_bytes > 0 && process::open_executable().is_ok());
    }

    #[tokio::test]
    async fn command_must_succeed_in_time() {
        assert_eq!(run("echo out; echo err >&2", COMMAND_TIMEOUT).await.unwrap(), b"out\n");
        let error =
            run("echo SECRET; echo denied >&2; exit 3", COMMAND_TIMEOUT).await.unwrap_err().to_string();
        assert!(error.contains("denied") && !error.contains("SECRET"), "{error}");
        let error = run("exec sleep 60", Duration::from_millis(1)).await.unwrap_err();
        assert!(error.to_string().contains("did not finish"), "{error}");
    }
}
