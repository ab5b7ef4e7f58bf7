//! `--peers exec:COMMAND`: reads the addresses of nodes from the output of a shell command.
//!
//! ```text
//! # a comment; dig's comments start with a semicolon
//! 10.0.0.1:7300 db2.example.com:7300,[fd00::3]:7300
//! 0 0 7300 db4.example.com.
//! ```
//!
//! Guarantees: output with any invalid line is rejected as a whole, because a partial list could hide a member. The
//! command and its output may contain credentials, so only the log quotes the output, and nothing quotes the command.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::BoxFuture;
use nodenomad_net::transport::Address;
use nodenomad_node::joining::formation::registry::Registry;
use nodenomad_node::meta::join::NAME_MAX_BYTES;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::cluster::context_file::is_endpoint;
use crate::input::shell_command::{self, CommandOptions};

/// The time within which the command must finish.
pub const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum size of the command's output.
pub const OUTPUT_MAX_BYTES: u64 = 64 << 10;
/// The maximum number of addresses. A node without a cluster polls all of them at once.
pub const ADDRESSES_MAX: usize = 256;
/// How long a result is reused. Nodes poll more often than a registry should be queried.
const RESULT_LIFETIME: Duration = Duration::from_secs(2);
/// How many characters of the output the log quotes.
const QUOTE_MAX_CHARS: usize = 500;

/// A registry that is queried by a shell command.
#[derive(Debug)]
pub struct PeerCommand {
    command: String,
    last: Mutex<Option<(Instant, Lookup)>>,
}

type Lookup = Result<Vec<Address>, LookupError>;

#[derive(Clone, Debug, PartialEq, Eq)]
struct LookupError {
    /// Quotes nothing, so that `/readyz` can show it.
    why: String,
    /// The part of the output that explains the error.
    output: String,
}

impl LookupError {
    fn new(why: String, output: &str) -> LookupError {
        LookupError { why, output: output.trim().chars().take(QUOTE_MAX_CHARS).collect() }
    }
}

impl PeerCommand {
    pub fn new(command: String) -> PeerCommand {
        PeerCommand { command, last: Mutex::new(None) }
    }

    async fn lookup(&self) -> Lookup {
        let mut last = self.last.lock().await;
        if let Some((_, found)) = last.as_ref().filter(|(at, _)| at.elapsed() < RESULT_LIFETIME) {
            return found.clone();
        }
        let found = run(&self.command).await;
        if last.as_ref().is_none_or(|(_, known)| *known != found) {
            match &found {
                Ok(addresses) => {
                    tracing::info!(count = addresses.len(), "the --peers command has listed addresses")
                }
                Err(error) => {
                    tracing::warn!(output = ?error.output, "cannot use the --peers command: {}", error.why)
                }
            }
        }
        *last = Some((Instant::now(), found.clone()));
        found
    }
}

impl Registry for PeerCommand {
    fn addresses(&self) -> BoxFuture<'_, Result<Vec<Address>, String>> {
        Box::pin(async move {
            self.lookup().await.map_err(|error| format!("cannot use the --peers command: {}", error.why))
        })
    }
}

async fn run(command: &str) -> Lookup {
    let options =
        CommandOptions { timeout: COMMAND_TIMEOUT, stdout_max_bytes: OUTPUT_MAX_BYTES, kills_children: true };
    let finished = shell_command::run(command, options).await;
    let output = finished.map_err(|error| LookupError::new(error.to_string(), ""))?;
    let stdout = String::from_utf8_lossy(&output.stdout);
    if !output.status.success() {
        // dig reports its errors on standard output.
        let printed = format!("{}{stdout}", String::from_utf8_lossy(&output.stderr));
        return Err(LookupError::new(format!("it failed ({})", output.status), &printed));
    }
    parse(&stdout)
}

/// Returns the addresses, sorted and without duplicates.
fn parse(text: &str) -> Lookup {
    let mut found = BTreeSet::new();
    for (line, number) in text.lines().zip(1..) {
        let names = parse_line(line.trim());
        if names.iter().any(|name| !is_endpoint(name) || name.len() > NAME_MAX_BYTES) {
            let why = format!(
                "line {number} of its output is neither HOST:PORT nor an SRV record (PRIORITY WEIGHT PORT HOST)"
            );
            return Err(LookupError::new(why, line));
        }
        found.extend(names.into_iter().map(Address));
    }
    if found.len() > ADDRESSES_MAX {
        let why = format!("it printed more than {ADDRESSES_MAX} addresses; a few members suffice");
        return Err(LookupError::new(why, ""));
    }
    Ok(found.into_iter().collect())
}

/// Returns the words of a line that should be `HOST:PORT`.
fn parse_line(line: &str) -> Vec<String> {
    let words: Vec<&str> = line.split([' ', '\t', ',']).filter(|word| !word.is_empty()).collect();
    let is_number = |word: &str| word.parse::<u16>().is_ok();
    match words[..] {
        _ if line.starts_with(['#', ';']) => Vec::new(),
        // dig prints the target of a CNAME record before the SRV records.
        [alias] if alias.ends_with('.') && !alias.contains(':') => Vec::new(),
        [priority, weight, port, host] if is_number(priority) && is_number(weight) => match host {
            // RFC 2782 defines this target as "no such service".
            "." => Vec::new(),
            // Without the final dot, the name equals the one that the node advertises.
            _ => vec![format!("{}:{port}", host.trim_end_matches('.'))],
        },
        _ => words.iter().map(|word| (*word).to_owned()).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_and_srv_records_are_accepted() {
        let text = ";; communications error: timed out\nalias.example.\n10 0 7301 b.example.\r\n0 0 0 .\n\n\
                    # a comment\n a:1,[fd00::1]:2\t10.0.0.1:3 a:1\n";
        let names: Vec<String> = parse(text).unwrap().into_iter().map(|address| address.0).collect();
        assert_eq!(names, ["10.0.0.1:3", "[fd00::1]:2", "a:1", "b.example:7301"]);
        assert_eq!(parse(""), Ok(Vec::new()));
    }

    #[test]
    fn invalid_line_rejects_the_whole_output() {
        let long = format!("{}:1", "h".repeat(NAME_MAX_BYTES));
        for line in [
            "10.0.0.1",
            "fd00::1:7300",
            "a:0",
            "null:null",
            "0 0 70000 a.",
            "0 7300 a.",
            "<html>",
            long.as_str(),
        ] {
            let error = parse(&format!("a:1\n{line}\n")).unwrap_err();
            assert!(error.why.starts_with("line 2 ") && !error.why.contains(line), "{error:?}");
            assert_eq!(error.output, line);
        }
    }

    #[test]
    fn addresses_are_bounded() {
        let with =
            |count: usize| parse(&(1..=count).map(|n| format!("a:{n}")).collect::<Vec<_>>().join("\n"));
        assert!(with(ADDRESSES_MAX).is_ok() && with(ADDRESSES_MAX + 1).is_err());
    }

    #[tokio::test]
    async fn reason_for_a_failure_quotes_nothing() {
        let failing = PeerCommand::new("echo a:1; echo TOKEN >&2; exit 9".to_owned());
        assert_eq!(failing.lookup().await.unwrap_err().output, "TOKEN\na:1");
        let reason = failing.addresses().await.unwrap_err();
        assert!(reason.contains("exit status: 9") && !reason.contains("TOKEN"), "{reason}");
        assert!(run("yes a:1").await.unwrap_err().why.contains("more than 65536 bytes"));
    }
}
