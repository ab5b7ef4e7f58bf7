//! A short-lived cache of the endpoint that responded when the endpoints before it did not.
//!
//! Each command is a new client, so without the cache every command would wait for the same failed node. Trying all
//! endpoints at once would avoid that too, but consecutive commands would then use different nodes for weak reads.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use nodenomad_client::private_file;

use crate::input::path_arg::state_folder;

/// After this time, commands try the endpoints in their given order again.
const LIFETIME: Duration = Duration::from_secs(30);
const FILE: &str = "endpoint-hint";
const FILE_MAX_BYTES: u64 = 1 << 16;

/// The cache for one list of endpoints. Its file has that list in the first line, and the hint in the second.
pub struct EndpointHint<'a> {
    folder: PathBuf,
    endpoints: &'a [String],
}

impl EndpointHint<'_> {
    pub fn of(endpoints: &[String]) -> Option<EndpointHint<'_>> {
        Some(EndpointHint { folder: state_folder().ok()?, endpoints })
    }

    /// Returns the endpoints, starting with the cached one, if the cache is valid.
    pub fn reordered(&self, now: SystemTime) -> Option<Vec<String>> {
        let file = self.folder.join(FILE);
        let age = now.duration_since(file.metadata().ok()?.modified().ok()?).ok()?;
        let text = private_file::read_up_to(&file, FILE_MAX_BYTES).ok().filter(|_| age < LIFETIME)?;
        let first = self.endpoints.iter().position(|endpoint| text == self.entry(endpoint))?;
        Some([&self.endpoints[first..], &self.endpoints[..first]].concat())
    }

    /// Caches `responder` if it is an endpoint other than the first. A failure only costs the next command time.
    pub fn record(&self, responder: &str) {
        if self.endpoints.iter().skip(1).any(|endpoint| endpoint == responder) {
            let _ = private_file::make_folder(&self.folder)
                .and_then(|()| std::fs::write(self.folder.join(FILE), self.entry(responder)));
        }
    }

    fn entry(&self, endpoint: &str) -> String {
        format!("{}\n{endpoint}\n", self.endpoints.join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hint_applies_briefly_and_only_to_its_own_endpoints() {
        let home = tempfile::tempdir().unwrap();
        let endpoints = ["a:1", "b:1", "c:1"].map(String::from);
        let hint = EndpointHint { folder: home.path().join("state"), endpoints: &endpoints };
        hint.record("a:1");
        hint.record("d:1");
        assert!(!hint.folder.exists());
        hint.record("b:1");
        let written = hint.folder.join(FILE).metadata().unwrap().modified().unwrap();
        assert_eq!(hint.reordered(written).unwrap(), ["b:1", "c:1", "a:1"]);
        assert_eq!(hint.reordered(written + LIFETIME), None);
        assert_eq!(EndpointHint { endpoints: &endpoints[..2], ..hint }.reordered(written), None);
    }
}
