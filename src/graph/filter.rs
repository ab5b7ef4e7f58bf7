//! Conditions on the properties of vertices and edges.

use crate::element::Vertex;
use crate::error::GraphError;
use nodenomad_query::{BinaryOp, Dialect, Expr, Parser, Value};

/// A condition in the expression syntax of SQL queries, such as `age > 25 AND city = 'Berlin'`. A vertex also has the
/// fields `id` and `label`.
#[derive(Clone, Debug)]
pub struct Filter(pub(crate) Expr);

impl Filter {
    /// Parses a condition.
    pub fn parse(text: &str) -> Result<Filter, GraphError> {
        Ok(Filter::from_expr(
            Parser::new(text, Dialect::Sql)?.without_columns().only_scalar("this expression")?,
        ))
    }

    /// Uses a parsed condition, for example one that had parameters.
    pub fn from_expr(mut expr: Expr) -> Filter {
        // A graph hides its rows, so these two words name properties like any other.
        expr.rewrite(&mut |part| match part {
            Expr::Key => Some(Expr::Field("key".to_owned())),
            Expr::Document => Some(Expr::Field("value".to_owned())),
            _ => None,
        });
        Filter(expr)
    }

    /// Selects the vertices with this label.
    pub fn label(label: &str) -> Filter {
        Filter(Expr::binary(BinaryOp::Equal, Expr::Field("label".to_owned()), Expr::literal(label)))
    }

    /// Requires both conditions.
    pub fn and(self, other: Filter) -> Filter {
        Filter(Expr::And(self.0.conjuncts().into_iter().chain(other.0.conjuncts()).cloned().collect()))
    }

    /// Splits a condition on vertices into the terms that a shard can evaluate, and those that need the ID.
    pub(crate) fn split(&self) -> (Vec<Expr>, Option<Filter>) {
        let is_id = |part: &Expr| matches!(part, Expr::Field(name) if name == "id");
        let (on_value, on_id) =
            self.0.conjuncts().into_iter().cloned().partition(|term| term.find(&is_id).is_none());
        (on_value, Expr::all(on_id).map(Filter))
    }

    pub(crate) fn accepts(&self, vertex: &Vertex) -> Result<bool, GraphError> {
        let mut fields = vertex.properties.clone();
        fields.extend([
            ("id".to_owned(), vertex.id.clone().into()),
            ("label".to_owned(), vertex.label.clone().into()),
        ]);
        let fields = Value::from(serde_json::Value::Object(fields));
        self.0.is_true(&fields).map_err(|error| GraphError::Evaluation(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_and_value_name_properties_in_their_own_spelling() {
        let vertex = Vertex::new("a").with("Value", 7).with("key", 1);
        assert!(Filter::parse("Value = 7 AND key = 1 AND value IS NULL").unwrap().accepts(&vertex).unwrap());
    }
}
