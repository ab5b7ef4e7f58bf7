//! What an operation has done, or what its dry run would do.

#[derive(Debug, Default)]
pub struct Outcome<T = ()> {
    /// One sentence for people.
    pub summary: String,
    /// What gets worse, and other consequences that a user might not expect.
    pub warnings: Vec<String>,
    pub result: T,
}

impl<T> Outcome<T> {
    pub(crate) fn new(summary: impl Into<String>, result: T) -> Outcome<T> {
        Outcome { summary: summary.into(), warnings: Vec::new(), result }
    }

    /// Replaces the summary and the result, and keeps the warnings.
    pub(crate) fn with<U>(self, summary: impl Into<String>, result: U) -> Outcome<U> {
        Outcome::new(summary, result).warn(self.warnings)
    }

    pub(crate) fn warn(mut self, warnings: impl IntoIterator<Item = String>) -> Outcome<T> {
        self.warnings.extend(warnings);
        self
    }

    /// Removes the warnings that the user has already seen before a prompt.
    pub fn except(mut self, seen: &[String]) -> Outcome<T> {
        self.warnings.retain(|warning| !seen.contains(warning));
        self
    }
}
