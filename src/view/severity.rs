//! The severity of a status, and its symbol.

/// The severity of a status.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    Good,
    /// An operation is in progress, and no action is needed.
    Busy,
    /// An operator should investigate.
    Warning,
    Bad,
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
