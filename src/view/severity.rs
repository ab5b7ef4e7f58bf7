//! The severity of a status, and its symbol.

use serde::Serialize;

/// The severity of a status.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(into = "&str")]
pub enum Severity {
    Good,
    /// An operation is in progress, and no action is needed.
    Busy,
    /// An operator should investigate.
    Warning,
    Bad,
}

/// The name in the output of `doctor`.
impl From<Severity> for &'static str {
    fn from(severity: Severity) -> &'static str {
        match severity {
            Severity::Good => "good",
            Severity::Busy => "busy",
            Severity::Warning => "attention",
            Severity::Bad => "bad",
        }
    }
}

impl Severity {
    pub fn symbol(self) -> &'static str {
        match self {
            Severity::Good => "●",
            Severity::Busy => "▶",
            Severity::Warning => "▲",
            Severity::Bad => "✖",
        }
    }
}
