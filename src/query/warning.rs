//! Warnings about a query that has a result but probably contains a mistake, and the rule for suggesting a name.

use std::fmt;

/// Maximum number of warnings of one query.
pub const WARNINGS_MAX: usize = 16;
/// A longer name is neither suggested nor compared, in bytes.
pub(super) const NAME_MAX_BYTES: usize = 64;

/// What a warning is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(into = "&'static str")]
#[non_exhaustive]
pub enum WarningKind {
    /// The schema excludes a field, or no row had it.
    UnknownField,
    /// An operator, a function or an aggregate met a value that it does not accept.
    TypeMismatch,
    /// A condition cannot be true for any row.
    NeverTrue,
    /// The prefix in `FROM` has neither rows nor a schema.
    EmptyPrefix,
}

/// A probable mistake in a query. The query's result is the same with and without it.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
#[non_exhaustive]
pub struct Warning {
    /// What the warning is about.
    pub kind: WarningKind,
    /// What was found, for people. The wording can change between releases.
    pub message: String,
    /// What to write instead, such as the nearest name.
    pub hint: Option<String>,
}

impl WarningKind {
    /// The stable name in JSON and gRPC, such as `unknown_field`.
    pub fn name(self) -> &'static str {
        match self {
            WarningKind::UnknownField => "unknown_field",
            WarningKind::TypeMismatch => "type_mismatch",
            WarningKind::NeverTrue => "never_true",
            WarningKind::EmptyPrefix => "empty_prefix",
        }
    }
}

impl From<WarningKind> for &'static str {
    fn from(kind: WarningKind) -> &'static str {
        kind.name()
    }
}

impl Warning {
    /// Creates a warning.
    pub fn new(kind: WarningKind, message: impl Into<String>, hint: Option<String>) -> Warning {
        Warning { kind, message: message.into(), hint }
    }
}

/// The message, followed by the hint.
impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        self.hint.iter().try_for_each(|hint| write!(f, "; {hint}"))
    }
}

/// Returns the first of the other names of which `name` is most likely a misspelling.
///
/// Case and punctuation do not count. A name of 4 letters can have one typing error, and one of 8 letters two. Names
/// with different digits, such as `line1` and `line2`, are never near.
pub fn nearest<'a>(name: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    nearest_within(name, known, 2)
}

/// Like [`nearest`], with at most this many typing errors however long the name is.
pub fn nearest_within<'a>(
    name: &str,
    known: impl IntoIterator<Item = &'a str>,
    errors_max: usize,
) -> Option<&'a str> {
    let letters =
        |name: &str| name.to_lowercase().chars().filter(|c| c.is_alphanumeric()).collect::<String>();
    let digits = |name: &str| name.chars().filter(char::is_ascii_digit).collect::<String>();
    let written = letters(name);
    let known = known.into_iter().filter(|other| {
        *other != name && name.len().max(other.len()) <= NAME_MAX_BYTES && digits(other) == digits(name)
    });
    let near = known.filter_map(|other| {
        let meant = letters(other);
        let errors = strsim::osa_distance(&written, &meant);
        let length = written.chars().count().max(meant.chars().count());
        (errors <= (length / 4).min(errors_max)).then_some((errors, other))
    });
    near.min_by_key(|(errors, _)| *errors).map(|(_, other)| other)
}
