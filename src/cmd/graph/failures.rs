//! Converts the errors of the graph library into the failures of commands.

use nodenomad_graph::{GraphError, Limit};
use nodenomad_view::escape;

use crate::output::exit::Exit;
use crate::output::failure::Failure;
use crate::output::results::syntax_failure;

pub trait OrGraphFail<T> {
    /// `what` says what failed, in terms that the user knows.
    fn or_graph_fail(self, what: &str) -> Result<T, Failure>;
}

impl<T> OrGraphFail<T> for Result<T, GraphError> {
    fn or_graph_fail(self, what: &str) -> Result<T, Failure> {
        self.map_err(|error| failure(what, error))
    }
}

/// The failure for an error in `text`, which a syntax error quotes.
pub fn parse_failure(what: &str, text: &str, error: GraphError) -> Failure {
    match error {
        GraphError::Syntax(error) => syntax_failure(what, text, &error),
        other => failure(what, other),
    }
}

fn failure(what: &str, error: GraphError) -> Failure {
    let shown = |name: &str| escape::short(name.as_bytes(), 60);
    let (exit, hint) = match error {
        GraphError::Client(error) => return Failure::from_client(what, &error),
        GraphError::Schema(error) => return crate::schema::report::failure(what, error),
        GraphError::Partial(error) => {
            return failure(what, *error)
                .because("a part of the operation was applied; it is safe to repeat")
                .after_changes();
        }
        GraphError::NoGraph(ref prefix) => (
            Exit::No,
            format!("nomad graph create -g {}, or nomad graph ls for the existing graphs", shown(prefix)),
        ),
        GraphError::NoVertex(ref id) => {
            (Exit::No, format!("nomad graph vertex put {} creates it", shown(id)))
        }
        GraphError::BeingDeleted { ref id, .. } => {
            (Exit::Conflict, format!("nomad graph vertex del {} finishes the deletion", shown(id)))
        }
        GraphError::OverBudget(ref over) => {
            let option = match over.limit {
                Limit::Edges(_) => "--max-edges",
                Limit::Bytes(_) => "--max-memory",
                Limit::Time(_) => "--max-time",
            };
            (Exit::Usage, format!("name the edge types, use fewer hops or a limit, or raise {option}"))
        }
        GraphError::Damaged(_) => (Exit::Damaged, "nomad graph check".to_owned()),
        _ => {
            return Failure {
                reason: error.reason().map(Box::new),
                ..Failure::usage(what).caused_by(&error)
            };
        }
    };
    Failure::new(exit, what).caused_by(&error).hint(hint)
}
