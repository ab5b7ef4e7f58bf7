//! The format of the secret file: the secret on the first line, and optionally `found-until=TIME` on the second.
//!
//! Guarantees: no error quotes the file, and a line that is not understood is an error.

use std::path::Path;

use chrono::{DateTime, SecondsFormat};
use nodenomad_client::private_file;
use nodenomad_net::identity::cluster_secret::ClusterSecret;
use nodenomad_node::joining::formation::keyring::SecretFile;

use crate::output::failure::{Failure, OrFail};

const DEADLINE_PREFIX: &str = "found-until=";

/// Reads a secret file.
pub fn read(path: &Path) -> Result<SecretFile, Failure> {
    let shown = path.display();
    let text = private_file::read(path).or_fail(|| format!("cannot read the secret in {shown}"))?;
    parse(&text).map_err(|cause| {
        Failure::usage(format!("cannot use the secret in {shown}"))
            .because(cause)
            .hint("create the file once with nomad token secret > FILE, and copy it to every node")
    })
}

/// Formats a deadline as it appears in the file.
pub fn format_deadline(at_ms: u64) -> String {
    let at =
        DateTime::from_timestamp_millis(at_ms as i64).expect("the deadline is close to the current time");
    at.to_rfc3339_opts(SecondsFormat::Secs, true)
}

/// Returns the contents of a file, without the final newline.
pub fn format(secret: &str, deadline: Option<&str>) -> String {
    deadline.map_or_else(|| secret.to_owned(), |deadline| format!("{secret}\n{DEADLINE_PREFIX}{deadline}"))
}

fn parse(text: &str) -> Result<SecretFile, String> {
    let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    // A template that lost its secret would otherwise use the deadline, which is long enough and easy to guess.
    let first = lines.next().filter(|line| !line.contains(DEADLINE_PREFIX));
    let secret = first.ok_or("the first line must contain only the secret")?.parse::<ClusterSecret>();
    let secret = secret.map_err(|error| error.to_string())?;
    let deadline = |line: &str| DateTime::parse_from_rfc3339(line.strip_prefix(DEADLINE_PREFIX)?).ok();
    match (lines.next().map(deadline), lines.next()) {
        (None, _) => Ok(SecretFile { secret, found_until_ms: 0 }),
        (Some(Some(at)), None) => {
            Ok(SecretFile { secret, found_until_ms: at.timestamp_millis().max(0) as u64 })
        }
        _ => {
            Err(format!("only one line can follow the secret, such as {DEADLINE_PREFIX}2030-01-31T17:00:00Z"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &str = "0123456789abcdef0123456789abcdef";

    #[test]
    fn deadline_is_optional_and_does_not_change_the_key() {
        let plain = parse(&format(SECRET, None)).unwrap();
        assert_eq!(plain.found_until_ms, 0);
        for text in [
            format(SECRET, Some(&format_deadline(86_400_000))),
            format!("{SECRET} \r\nfound-until=1970-01-02T01:00:00+01:00\r\n\r\n"),
        ] {
            let file = parse(&text).unwrap();
            assert_eq!(
                (file.secret.public_key(), file.found_until_ms),
                (plain.secret.public_key(), 86_400_000)
            );
        }
    }

    #[test]
    fn invalid_files_are_rejected_without_being_quoted() {
        let deadline = "found-until=2030-01-31T17:00:00Z";
        for text in [
            String::new(),
            SECRET[1..].to_owned(),
            format!("\n{deadline}"),
            format!("{SECRET} {deadline}"),
            format!("{SECRET}\nfound-until=tomorrow"),
            format!("{SECRET}\n{SECRET}"),
            format!("{SECRET}\n{deadline}\n{SECRET}"),
        ] {
            assert!(!parse(&text).unwrap_err().contains("abcdef"), "{text}");
        }
    }
}
