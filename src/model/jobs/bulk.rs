//! Planning of bulk operations: divides a key range into spans by class and owner, and checks all permissions.
//!
//! An operation of several writes calls [`plan`] before the first one, so that a refusal changes nothing.
//!
//! | span | deletion | migration | restore |
//! |---|---|---|---|
//! | plain or indexed | write | write | write |
//! | graph | skip | write | write |
//! | view target | skip | refuse | skip |
//! | memory | write | refuse | compare |
//! | available writes | refuse | refuse | compare |
//!
//! A plan takes no lock. If a definition or a permission changes afterwards, the nodes refuse the affected write.

use bytes::Bytes;

use crate::data::key::{Key, KeyRange};
use crate::metadata::access::{Permissions, Rule, Verb};
use crate::metadata::class::{Classes, Storage, Writes};
use crate::reason;
use crate::shard::fence::prefix_range;
use crate::wire::{Guard, Owner};

/// What is done to the keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Deletes them.
    Delete,
    /// Rewrites them in transactions.
    Migrate,
    /// Writes earlier values.
    Restore,
}

/// An operation on a range, with every permission that any of its steps needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// What is done to the keys.
    pub operation: Operation,
    /// The user keys, in any databases.
    pub range: KeyRange,
    /// The permissions; see [`needs`].
    pub needs: Vec<Rule>,
}

/// The definitions that decide how keys can be written.
#[derive(Clone, Debug, Default)]
pub struct Catalog {
    /// The data classes.
    pub classes: Classes,
    /// The guards. Only those of graphs and views matter.
    pub guards: Vec<Guard>,
}

/// What the keys of a span are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Ordinary keys on disk, with or without a schema.
    Plain,
    /// The rows of a graph.
    Graph,
    /// The rows of a materialized view.
    View,
    /// Keys with `storage=memory`.
    Memory,
    /// Keys with `writes=available`.
    Available,
}

/// What an operation does in a span.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// It changes the keys.
    Write,
    /// It leaves the keys as they are.
    Skip,
    /// It fails with [`Span::refusal`] if it would have to change a key.
    Compare,
}

/// A range of keys that an operation treats alike.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Span {
    /// The keys. The range is bounded and not empty.
    pub range: KeyRange,
    /// What the keys are.
    pub kind: Kind,
    /// The prefix of the graph, view or class. Empty for plain keys.
    pub prefix: Bytes,
    /// What the operation does to the keys.
    pub action: Action,
}

/// The spans of an operation. They are sorted and adjacent, and cover its range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The spans. One can extend over several databases.
    pub spans: Vec<Span>,
}

/// Why an operation cannot start.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The user lacks this permission.
    #[error("the operation needs the permission `{0}`")]
    Permission(Rule),
    /// The operation cannot change the keys of this prefix.
    #[error("{}", kind.obstacle(prefix))]
    Span {
        /// The prefix of the graph, view or class.
        prefix: Bytes,
        /// What its keys are.
        kind: Kind,
    },
}

/// Returns the rules that grant `verbs` on a range. Rules name prefixes of database 0, so a range that is not such a
/// prefix needs the permission for the longest prefix that encloses it.
pub fn needs(verbs: &[Verb], range: &KeyRange) -> Vec<Rule> {
    let name = range.start.name();
    let encloses = |prefix: &&[u8]| {
        KeyRange::with_prefix(prefix).is_ok_and(|enclosing| enclosing.intersection(range) == *range)
    };
    let prefix = (1..=name.len()).rev().map(|bytes| &name[..bytes]).find(encloses).unwrap_or_default();
    let rule =
        |&verb: &Verb| Rule { verb, prefix: if verb.takes_keys() { prefix.to_vec() } else { Vec::new() } };
    verbs.iter().map(rule).collect()
}

/// Checks that `permissions` include all `needs`.
pub fn check_permissions(needs: &[Rule], permissions: &Permissions) -> Result<(), Refusal> {
    // A rule that covers a prefix as a key also covers all keys with that prefix.
    let is_granted = |need: &Rule| match need.verb.takes_keys() {
        true => permissions.allows_key(need.verb, Key::FIRST_USER.sibling(&need.prefix).as_bytes()),
        false => permissions.allows(need.verb),
    };
    needs.iter().find(|need| !is_granted(need)).map_or(Ok(()), |need| Err(Refusal::Permission(need.clone())))
}

/// Checks the permissions of a request, and decides what it does in each part of its range.
pub fn plan(request: &Request, catalog: &Catalog, permissions: &Permissions) -> Result<Plan, Refusal> {
    check_permissions(&request.needs, permissions)?;
    let range = request.range.clone().without_hidden();
    let special = catalog.special_ranges(&range);
    let ends = special.iter().map(|(it, ..)| it).chain([&range]);
    let mut cuts: Vec<&Key> = ends.flat_map(|it| [Some(&it.start), it.end.as_ref()]).flatten().collect();
    cuts.sort();
    cuts.dedup();
    let mut spans = Vec::new();
    for pair in cuts.windows(2).filter(|pair| range.contains(pair[0])) {
        let found = special.iter().find(|(it, ..)| it.contains(pair[0]));
        let (kind, prefix) = found.map_or((Kind::Plain, Bytes::new()), |(_, kind, it)| (*kind, it.clone()));
        let Some(action) = request.operation.action(kind) else { return Err(Refusal::Span { prefix, kind }) };
        spans.push(Span {
            range: KeyRange::new(pair[0].clone(), Some(pair[1].clone())),
            kind,
            prefix,
            action,
        });
    }
    Ok(Plan { spans })
}

impl Request {
    /// Creates a request that needs `verbs` on its whole range.
    pub fn new(operation: Operation, range: KeyRange, verbs: &[Verb]) -> Request {
        Request { operation, needs: needs(verbs, &range), range }
    }
}

impl Operation {
    /// Returns `None` if the operation is refused.
    fn action(self, kind: Kind) -> Option<Action> {
        use Operation::{Delete, Migrate, Restore};
        match (kind, self) {
            (Kind::Plain, _) | (Kind::Graph, Migrate | Restore) | (Kind::Memory, Delete) => {
                Some(Action::Write)
            }
            (Kind::Graph, Delete) | (Kind::View, Delete | Restore) => Some(Action::Skip),
            (Kind::Memory | Kind::Available, Restore) => Some(Action::Compare),
            (Kind::View | Kind::Memory, Migrate) | (Kind::Available, Delete | Migrate) => None,
        }
    }
}

impl Catalog {
    /// Returns the parts of `range` that are not plain, with their prefixes. Guards come first, and take precedence.
    fn special_ranges(&self, range: &KeyRange) -> Vec<(KeyRange, Kind, Bytes)> {
        let guarded = self.guards.iter().filter_map(|guard| {
            let kind = match guard.owner() {
                Owner::Graph => Kind::Graph,
                Owner::View => Kind::View,
                Owner::Anyone | Owner::Outbox | Owner::Indexer => return None,
            };
            Some((prefix_range(&guard.prefix).ok()?.intersection(range), kind, guard.prefix.clone()))
        });
        let classified = self.classes.spans_in(range).filter_map(|span| {
            let kind = match (span.owner.class.writes, span.owner.class.storage) {
                (Writes::Available, _) => Kind::Available,
                (_, Storage::Memory) => Kind::Memory,
                _ => return None,
            };
            Some((span.range.intersection(range), kind, span.owner.prefix.clone()))
        });
        guarded.chain(classified).filter(|(it, ..)| !it.is_empty()).collect()
    }
}

impl Kind {
    fn obstacle(self, prefix: &[u8]) -> String {
        let prefix = prefix.escape_ascii();
        match self {
            Kind::Plain => format!("the prefix `{prefix}` holds ordinary keys"),
            Kind::Graph => format!("the prefix `{prefix}` holds a graph"),
            Kind::View => format!("the prefix `{prefix}` holds a materialized view"),
            Kind::Memory => reason::fill(reason::CLASS_FORBIDS, &[&prefix, &"storage=memory"]),
            Kind::Available => reason::fill(reason::CLASS_FORBIDS, &[&prefix, &"writes=available"]),
        }
    }
}

impl Span {
    /// Returns the warning of an operation that skips this span.
    pub fn skipped(&self) -> String {
        format!("{}, whose rows were skipped", self.kind.obstacle(&self.prefix))
    }

    /// Returns the error for an operation that would have to change a key of this span, but cannot.
    pub fn refusal(&self) -> Refusal {
        Refusal::Span { prefix: self.prefix.clone(), kind: self.kind }
    }
}

impl Plan {
    /// Returns the spans with this action, in key order.
    pub fn with_action(&self, action: Action) -> impl Iterator<Item = &Span> {
        self.spans.iter().filter(move |span| span.action == action)
    }

    /// Returns the span that contains `key`.
    pub fn span_of(&self, key: &Key) -> Option<&Span> {
        let after = self.spans.partition_point(|span| span.range.start <= *key);
        self.spans[..after].last().filter(|span| span.range.contains(key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::key::Database;
    use crate::metadata::class::{Class, PrefixClass};

    fn range(prefix: &str) -> KeyRange {
        KeyRange::with_prefix(prefix.as_bytes()).unwrap()
    }

    fn granting(rules: &[&str]) -> Permissions {
        let rules: Vec<Rule> = rules.iter().map(|rule| Rule::parse(rule.as_bytes()).unwrap()).collect();
        Permissions::from_rules(&rules)
    }

    fn catalog() -> Catalog {
        let class = |prefix: &str, class| PrefixClass::new(prefix.as_bytes(), class).unwrap();
        let guard = |prefix: &'static str, owner: Owner| Guard {
            prefix: prefix.into(),
            owner: owner.into(),
            since: 1,
        };
        Catalog {
            classes: Classes::from_iter([
                class("a/", Class { writes: Writes::Available, ..Class::PERSISTENT }),
                class("a/ordered/", Class::PERSISTENT),
                class("k/m/", Class { storage: Storage::Memory, ..Class::PERSISTENT }),
            ]),
            guards: vec![
                guard("k/g/", Owner::Graph),
                guard("k/i/", Owner::Indexer),
                guard("k/v/", Owner::View),
            ],
        }
    }

    fn planned(operation: Operation, range: KeyRange) -> Result<Plan, Refusal> {
        plan(&Request::new(operation, range, &[Verb::Write]), &catalog(), &granting(&["write"]))
    }

    #[test]
    fn each_kind_of_span_has_its_action() {
        use Action::{Compare, Skip, Write};
        for (prefix, expected) in [
            ("k/i/", [Some(Write); 3]),
            ("a/ordered/", [Some(Write); 3]),
            ("k/g/V", [Some(Skip), Some(Write), Some(Write)]),
            ("k/v/", [Some(Skip), None, Some(Skip)]),
            ("k/m/", [Some(Write), None, Some(Compare)]),
            ("a/1", [None, None, Some(Compare)]),
        ] {
            let action = |operation| Some(planned(operation, range(prefix)).ok()?.spans[0].action);
            assert_eq!(
                [Operation::Delete, Operation::Migrate, Operation::Restore].map(action),
                expected,
                "{prefix}"
            );
        }
    }

    #[test]
    fn spans_cover_exactly_the_range() {
        let plan = planned(Operation::Restore, range("")).unwrap();
        assert_eq!(plan.spans[0].range.start, Key::FIRST_USER);
        assert_eq!(plan.spans.last().unwrap().range.end, Some(Key::FIRST_HIDDEN));
        assert!(plan.spans.windows(2).all(|pair| pair[0].range.end.as_ref() == Some(&pair[1].range.start)));
        assert_eq!(plan.span_of(&Key::from_name(b"k/v/1").unwrap()).unwrap().prefix, "k/v/");
        let plan = planned(Operation::Delete, range("k/")).unwrap();
        let skipped: Vec<_> = plan.with_action(Action::Skip).map(|span| span.range.clone()).collect();
        assert_eq!(skipped, [range("k/g/"), range("k/v/")]);
        assert_eq!(planned(Operation::Delete, Database::new(1).unwrap().range()).unwrap().spans.len(), 1);
        let backwards = KeyRange::new(range("z").start, Some(range("a").start));
        assert_eq!(planned(Operation::Delete, backwards), Ok(Plan::default()));
    }

    #[test]
    fn every_permission_must_cover_the_whole_range() {
        let missing = |range: KeyRange, rules: &[&str]| {
            let needs = needs(&[Verb::Config, Verb::Read, Verb::Write], &range);
            match check_permissions(&needs, &granting(rules)) {
                Err(Refusal::Permission(rule)) => rule.to_string(),
                _ => String::new(),
            }
        };
        assert_eq!(missing(range("k/"), &["config", "read:k", "write:k/"]), "");
        assert_eq!(missing(range("k/"), &["read", "write"]), "config");
        assert_eq!(missing(range("k/"), &["config", "read", "write:k/a"]), "write:k/");
        let other = Database::new(1).unwrap().with_prefix(b"k/").unwrap();
        assert_eq!(missing(other, &["config", "read", "write:k/"]), "write");
    }
}
