//! Finds the copies of rows that could reach nodes without the label to which a class confines those rows.
//!
//! | copy | rule |
//! |---|---|
//! | index entries | They are placed with the class of exactly the schema's prefix, which must have the same label. |
//! | a view | It cannot read confined rows, because the groups of all views share one range of hidden keys. |
//! | an outbox | Any node can accept a write under `writes=available`, and dead letters are hidden keys too. |
//!
//! The controller refuses a change that adds a leak, and `nomad doctor` reports those that a cluster already has.
//!
//! ## Invariants and what guards each
//!
//! - No copy of a confined row reaches a node without its label: guarded by
//!   `cluster::placement::copies_of_confined_rows_stay_on_their_nodes`.

use std::collections::BTreeMap;

use super::problems::{Problem, describe_prefix};
use crate::data::key::KeyRange;
use crate::metadata::class::{Classes, PrefixClass, Writes};

/// A definition that copies values from the keys under a prefix.
#[derive(Clone, Copy, Debug)]
pub enum Derived<'a> {
    /// The indexes of a schema or a graph.
    Indexes {
        /// The name of the schema.
        name: &'a str,
        /// The prefix of the schema.
        prefix: &'a [u8],
    },
    /// A materialized view.
    View {
        /// The name of the view.
        name: &'a str,
        /// The prefix that its query reads.
        source: &'a [u8],
    },
}

impl Derived<'_> {
    /// Returns a problem for each class whose confined rows this definition would copy to other nodes.
    pub fn leaks(self, classes: &Classes) -> Vec<Problem> {
        let (Derived::Indexes { prefix, .. } | Derived::View { source: prefix, .. }) = self;
        let Ok(source) = KeyRange::with_prefix(prefix) else { return Vec::new() };
        let index_label = classes.get(prefix).and_then(|owner| owner.class.confining_label());
        let leak_of = |owner: &PrefixClass| {
            let label = owner.class.confining_label()?;
            let (copy, remedy) = match self {
                Derived::Indexes { .. } if index_label == Some(label) => return None,
                Derived::Indexes { name, .. } => (
                    format!("the indexes of the schema {name}"),
                    format!(
                        "give `{}` its own class with placement=performance label={label}",
                        prefix.escape_ascii()
                    ),
                ),
                Derived::View { name, .. } => (format!("the view {name}"), "do without the view".to_owned()),
            };
            Some(leak(owner, label, &copy, &remedy))
        };
        let owners: BTreeMap<_, _> =
            classes.spans_in(&source).map(|span| (&span.owner.prefix, &*span.owner)).collect();
        owners.into_values().filter_map(leak_of).collect()
    }
}

/// Returns the leaks of the `derived` definitions, and those of the classes with available writes.
pub fn leaks<'a>(classes: &Classes, derived: impl IntoIterator<Item = Derived<'a>>) -> Vec<Problem> {
    let available = classes.iter().filter(|owner| owner.class.writes == Writes::Available);
    let outboxes = available.filter_map(|owner| {
        Some(leak(owner, owner.class.confining_label()?, "writes=available", "use writes=ordered"))
    });
    outboxes.chain(derived.into_iter().flat_map(|it| it.leaks(classes))).collect()
}

fn leak(owner: &PrefixClass, label: &str, copy: &str, remedy: &str) -> Problem {
    let class = describe_prefix(&owner.prefix);
    Problem {
        prefix: Some(owner.prefix.clone()),
        missing_nodes: 0,
        text: format!(
            "{class} keeps its rows on nodes with the label {label}, but {copy} can copy them to any node"
        ),
        hint: format!("{remedy}, or add spill=yes to {class}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::class::Class;

    /// Returns the prefixes whose rows leak from `/u/`, for classes as `PREFIX OPTION...`.
    fn leaked(classes: &[&str], derived: Derived<'_>) -> Vec<String> {
        let parse = |text: &&str| {
            let words: Vec<&str> = text.split(' ').collect();
            let class = Class::parse("computational", &words[1..]).unwrap();
            PrefixClass::new(words[0].as_bytes(), class).unwrap()
        };
        let found = leaks(&classes.iter().map(parse).collect(), [derived]);
        found.into_iter().map(|it| it.prefix.unwrap().escape_ascii().to_string()).collect()
    }

    #[test]
    fn only_indexes_under_the_class_of_their_schema_can_copy_confined_rows() {
        let cases: [(&[&str], &[&str], &[&str]); 8] = [
            (&["/u/", "/u/a/ label=disk=nvme", "/v/ label=in=de"], &[], &[]),
            (&["/u/ label=in=de spill=yes"], &[], &[]),
            (&["/u/ label=in=de"], &[], &["/u/"]),
            (&["/ label=in=de"], &["/"], &["/"]),
            (&["/ label=in=de", "/u/"], &[], &[]),
            (&["/u/a/ label=in=de"], &["/u/a/"], &["/u/a/"]),
            (&["/u/ label=in=de", "/u/a/ label=in=us"], &["/u/a/"], &["/u/", "/u/a/"]),
            (&["/v/ label=in=de writes=available"], &["/v/"], &["/v/"]),
        ];
        for (classes, by_indexes, by_view) in cases {
            assert_eq!(
                leaked(classes, Derived::Indexes { name: "u", prefix: b"/u/" }),
                by_indexes,
                "{classes:?}"
            );
            assert_eq!(leaked(classes, Derived::View { name: "u", source: b"/u/" }), by_view, "{classes:?}");
        }
    }
}
