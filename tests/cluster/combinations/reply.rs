//! What the reply to an operation claims about its effects.

use nodenomad_backup::error::BackupError;
use nodenomad_client::schema::SchemaError;
use nodenomad_client::{Error, ErrorOutcome};
use nodenomad_graph::GraphError;
use nodenomad_simulation::resp::RespReply;
use nodenomad_sql::QueryError;

const PHRASES_OF_NO_CHANGE: [&str; 3] = ["nothing was changed", "nothing was deleted", "nothing changed"];

pub type Reply = Result<(), Failure>;

#[derive(Debug)]
pub struct Failure {
    pub text: String,
    /// Whether the error's type or code means that nothing was changed.
    is_refusal: bool,
}

impl Failure {
    fn new(error: &dyn std::error::Error, is_refusal: bool) -> Failure {
        let cause = error.source().map(|cause| format!(": {cause}")).unwrap_or_default();
        Failure { text: format!("{error}{cause}"), is_refusal }
    }

    pub fn says_unchanged(&self) -> bool {
        self.is_refusal || PHRASES_OF_NO_CHANGE.iter().any(|phrase| self.text.contains(phrase))
    }
}

pub fn from_redis(reply: RespReply) -> Reply {
    match reply {
        RespReply::Error(text) => Err(Failure { is_refusal: !text.starts_with("UNCERTAIN"), text }),
        _ => Ok(()),
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure::new(&error, error.outcome() == ErrorOutcome::Failed)
    }
}

impl From<SchemaError> for Failure {
    fn from(error: SchemaError) -> Failure {
        match error {
            SchemaError::Request(error) => error.into(),
            SchemaError::NotInForce => Failure::new(&error, false),
            _ => Failure::new(&error, true),
        }
    }
}

impl From<GraphError> for Failure {
    fn from(error: GraphError) -> Failure {
        match error {
            GraphError::Client(error) => error.into(),
            GraphError::Schema(error) => error.into(),
            _ => Failure::new(&error, !matches!(error, GraphError::Partial(_))),
        }
    }
}

impl From<QueryError> for Failure {
    fn from(error: QueryError) -> Failure {
        match error {
            QueryError::Cluster(error) => error.into(),
            _ => Failure::new(&error, true),
        }
    }
}

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Failure {
        match error {
            BackupError::Cluster(error) => error.into(),
            _ => Failure::new(&error, true),
        }
    }
}
