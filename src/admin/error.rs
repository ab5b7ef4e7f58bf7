//! The error of an operation: what failed, the cause and a hint. Each caller maps its kind to an exit code or a status.

use nodenomad_client as client;
use nodenomad_net::wire::admin_request::Body;

#[derive(Debug)]
pub struct Error {
    pub kind: ErrorKind,
    /// What failed, such as "cannot drain n2".
    pub what: String,
    /// The cause, unless the kind has one.
    pub because: Option<String>,
    /// A command that helps if the operation was refused.
    pub hint: Option<String>,
}

#[derive(Debug)]
pub enum ErrorKind {
    /// A request failed. The meta leader also reports some refusals as forbidden, so `request` is the admin request
    /// whose permissions tell the two apart. Without it, forbidden means that a permission is missing.
    Cluster { error: Box<client::Error>, request: Option<Box<Body>> },
    /// The object does not exist.
    Missing,
    /// The options are not acceptable.
    Invalid,
    /// The object's state does not allow the operation.
    Refused,
    /// Some node does not allow the operation yet.
    NotReady,
    /// The name is in use.
    Taken,
    /// The change may or may not have been made.
    Unknown,
    /// This process has failed.
    Internal,
}

impl Error {
    pub(crate) fn new(kind: ErrorKind, what: impl ToString) -> Error {
        Error { kind, what: what.to_string(), because: None, hint: None }
    }

    pub(crate) fn cluster(what: impl ToString, error: client::Error) -> Error {
        Error::new(ErrorKind::Cluster { error: Box::new(error), request: None }, what)
    }

    /// The error for an object that does not exist, such as `node n9`.
    pub(crate) fn missing(object: String, hint: impl Into<String>) -> Error {
        Error::new(ErrorKind::Missing, format!("{object} does not exist")).hint(hint)
    }

    pub(crate) fn because(self, cause: impl ToString) -> Error {
        Error { because: Some(cause.to_string()), ..self }
    }

    pub(crate) fn hint(self, hint: impl Into<String>) -> Error {
        Error { hint: Some(hint.into()), ..self }
    }

    /// The error of the request that failed, if one did.
    pub fn cluster_error(&self) -> Option<&client::Error> {
        match &self.kind {
            ErrorKind::Cluster { error, .. } => Some(error),
            _ => None,
        }
    }

    pub(crate) fn is_not_found(&self) -> bool {
        matches!(self.cluster_error(), Some(client::Error::NotFound(_)))
    }
}

impl std::fmt::Display for Error {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let cause = self.cluster_error().map(|error| error.cause().to_string()).or(self.because.clone());
        write!(f, "{}{}", self.what, cause.map_or(String::new(), |cause| format!(": {cause}")))
    }
}

/// Converts the error of a read that follows a change, because the error must not say that nothing was changed.
pub(crate) fn after_change(error: client::Error) -> client::Error {
    client::Error::Unknown(error.cause().clone())
}
