//! A user's permissions, compiled into sorted key ranges for fast authorization checks.
//!
//! Each check costs one binary search. This module does not know which user the permissions belong to.

use std::collections::BTreeSet;

use super::{Rule, Verb};
use crate::data::key::{Key, KeyRange};

/// The union of the rules of all roles of one user.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Permissions {
    /// The allowed verbs that do not apply to keys.
    cluster: BTreeSet<Verb>,
    read: Spans,
    write: Spans,
}

/// Sorted key ranges that neither overlap nor touch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Spans(Vec<KeyRange>);

impl Permissions {
    /// Compiles `rules` into permissions.
    pub fn from_rules(rules: &[Rule]) -> Permissions {
        let spans = |verb: Verb| Spans::from_rules(rules.iter().filter(|rule| rule.verb == verb));
        let cluster = rules.iter().map(|rule| rule.verb).filter(|verb| !verb.takes_keys());
        Permissions { cluster: cluster.collect(), read: spans(Verb::Read), write: spans(Verb::Write) }
    }

    /// Returns true if `verb`, which does not apply to keys, is allowed.
    pub fn allows(&self, verb: Verb) -> bool {
        self.cluster.contains(&verb)
    }

    /// Returns true if `verb` is allowed on `key`, which is given in its stored form.
    pub fn allows_key(&self, verb: Verb, key: &[u8]) -> bool {
        self.spans(verb).is_some_and(|spans| {
            let span = spans.last_starting_at_or_before(key);
            span.is_some_and(|span| span.end.as_ref().is_none_or(|end| key < end.as_bytes()))
        })
    }

    /// Returns true if `verb` is allowed on all keys from `start` to `end`, both in stored form. An empty
    /// `end` means that the range is unbounded.
    pub fn allows_range(&self, verb: Verb, start: &[u8], end: &[u8]) -> bool {
        self.spans(verb).is_some_and(|spans| {
            let span = spans.last_starting_at_or_before(start);
            span.is_some_and(|span| match &span.end {
                None => true,
                Some(last) => !end.is_empty() && end <= last.as_bytes(),
            })
        })
    }

    /// Returns the ranges of the keys that can be read, ascending.
    pub fn readable(&self) -> &[KeyRange] {
        &self.read.0
    }

    fn spans(&self, verb: Verb) -> Option<&Spans> {
        match verb {
            Verb::Read => Some(&self.read),
            Verb::Write => Some(&self.write),
            Verb::Monitor | Verb::Operate | Verb::Config | Verb::Access => None,
        }
    }
}

impl Spans {
    fn from_rules<'a>(rules: impl Iterator<Item = &'a Rule>) -> Spans {
        // The prefix of a validated rule is always a valid key prefix.
        let mut all: Vec<KeyRange> =
            rules.filter_map(|rule| KeyRange::with_prefix(&rule.prefix).ok()).collect();
        all.sort_by(|a, b| a.start.cmp(&b.start));
        let mut spans: Vec<KeyRange> = Vec::new();
        for range in all {
            match spans.last_mut() {
                // The ranges overlap or touch: merge them, keeping the later end.
                Some(last) if last.end.as_ref().is_none_or(|end| range.start <= *end) => {
                    last.end = max_end(last.end.take(), range.end);
                }
                _ => spans.push(range),
            }
        }
        Spans(spans)
    }

    /// Returns the last range that starts at or before `key`.
    fn last_starting_at_or_before(&self, key: &[u8]) -> Option<&KeyRange> {
        let after = self.0.partition_point(|span| span.start.as_bytes() <= key);
        self.0.get(after.checked_sub(1)?)
    }
}

/// Returns the later of two range ends. `None` means unbounded.
fn max_end(a: Option<Key>, b: Option<Key>) -> Option<Key> {
    Some(a?.max(b?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn name() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(prop::sample::select(vec![b'a', b'b', 0xff]), 0..4)
    }

    proptest! {
        #[test]
        fn permissions_match_the_rules(prefixes in prop::collection::vec(name(), 0..6), start in name(),
                                         end in name()) {
            let rules = prefixes.iter().map(|prefix| Rule { verb: Verb::Read, prefix: prefix.clone() });
            let permissions = Permissions::from_rules(&rules.collect::<Vec<_>>());
            if let Ok(key) = Key::from_name(&start) {
                let expected = prefixes.iter().any(|prefix| start.starts_with(prefix));
                prop_assert_eq!(permissions.allows_key(Verb::Read, key.as_bytes()), expected);
                prop_assert!(!permissions.allows_key(Verb::Write, key.as_bytes()));
                // A range is allowed only if no key in it is forbidden.
                if let Ok(end) = Key::from_name(&end) && key < end
                    && permissions.allows_range(Verb::Read, key.as_bytes(), end.as_bytes()) {
                    let mut between = key;
                    while between < end {
                        prop_assert!(permissions.allows_key(Verb::Read, between.as_bytes()));
                        let Some(next) = next_short(&between) else { break };
                        between = next;
                    }
                }
            }
        }
    }

    /// Returns the next key of at most four letters.
    fn next_short(key: &Key) -> Option<Key> {
        let mut name = key.name().to_vec();
        if name.len() < 4 {
            name.push(b'a');
            return Key::from_name(&name).ok();
        }
        while let Some(last) = name.pop() {
            let next = match last {
                b'a' => b'b',
                b'b' => 0xff,
                _ => continue,
            };
            name.push(next);
            return Key::from_name(&name).ok();
        }
        None
    }

    #[test]
    fn adjacent_prefixes_merge_into_one_range() {
        let rule = |prefix: &[u8]| Rule { verb: Verb::Read, prefix: prefix.to_vec() };
        let permissions = Permissions::from_rules(&[rule(b"a/"), rule(b"a0"), rule(b"b/")]);
        let key = |name: &[u8]| Key::from_name(name).unwrap();
        // `0` follows `/`.
        let (start, end) = (key(b"a/x"), key(b"a0y"));
        assert!(permissions.allows_range(Verb::Read, start.as_bytes(), end.as_bytes()));
        assert!(!permissions.allows_range(Verb::Read, start.as_bytes(), key(b"b/").as_bytes()));
        assert!(!permissions.allows_range(Verb::Read, start.as_bytes(), b""));
        assert!(Permissions::from_rules(&[rule(b"")]).allows_range(
            Verb::Read,
            Key::FIRST_USER.as_bytes(),
            b""
        ));
    }
}
