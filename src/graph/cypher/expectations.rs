//! Collects the labels, edge types and properties that a query expects, for its warnings.

use super::names::{Kind, Resolver};
use super::syntax::{Binary, Expr};
use super::value::Value;
use super::warnings::Expectation;

/// The maximum number of expectations of a query. Further names are not checked.
const EXPECTATIONS_MAX: usize = 64;

impl Resolver {
    pub fn expect(&mut self, expectation: Expectation) {
        if self.expectations.len() < EXPECTATIONS_MAX && !self.expectations.contains(&expectation) {
            self.expectations.push(expectation);
        }
    }

    pub fn expect_names_in(&mut self, expr: &Expr) {
        use Binary::{Contains, EndsWith, Equal, Greater, GreaterOrEqual, In, Less, LessOrEqual, StartsWith};
        match expr {
            Expr::HasLabel(of, labels) if self.kind_of(of) == Kind::Vertex => {
                labels.iter().for_each(|label| self.expect(Expectation::name(false, label)));
            }
            Expr::Binary(operator, left, right) => match (operator, &**left, &**right) {
                (In, property, Expr::Literal(Value::List(items))) => {
                    let is_like_first = |item: &Value| item.type_rank() == items[0].type_rank();
                    self.expect_property(property, items.first().filter(|_| items.iter().all(is_like_first)));
                }
                (
                    Equal | Less | LessOrEqual | Greater | GreaterOrEqual,
                    Expr::Literal(constant),
                    property,
                )
                | (
                    Equal | Less | LessOrEqual | Greater | GreaterOrEqual | StartsWith | EndsWith | Contains,
                    property,
                    Expr::Literal(constant),
                ) => self.expect_property(property, Some(constant)),
                _ => {}
            },
            Expr::Matches(property, _) => self.expect_property(property, Some(&Value::from(""))),
            _ => self.expect_property(expr, None),
        }
        expr.children().into_iter().for_each(|child| self.expect_names_in(child));
    }

    fn expect_property(&mut self, expr: &Expr, constant: Option<&Value>) {
        let Some((slot, name)) = expr.as_property() else { return };
        let slot = &self.slots[slot];
        if matches!(slot.kind, Kind::Vertex | Kind::Edge) {
            let expectation = Expectation::property(slot.kind == Kind::Edge, &slot.owners, name, constant);
            self.expect(expectation);
        }
    }
}
