//! Translates the definitions of a backup into those that belong in the target of a restore.
//!
//! | definition | inside the selected prefix | enclosing it |
//! |---|---|---|
//! | class | gets the new prefix | The innermost one is narrowed to the target. |
//! | schema of rows | gets the new prefix, and the name `NAME-2` if its own is taken | is narrowed to the target |
//! | graph | the same | stays behind |
//! | view | returns if its source returns too, under the same names | stays behind |
//!
//! Nothing is narrowed where the cluster has its own enclosing definition.

use std::mem::discriminant;

use nodenomad_client::schema::Schema;
use nodenomad_model::metadata::class::PrefixClass;
use nodenomad_model::metadata::system::NAME_MAX_BYTES;
use nodenomad_model::shard::fence::{prefix_range, prefixes_overlap};
use serde_json::{Map, Value};

use crate::catalog::{Catalog, Definition};
use crate::manifest::StoredView;

pub(super) struct Translation<'t> {
    /// The selected prefix, and its replacement. Both are empty for all keys.
    pub from: &'t [u8],
    pub to: &'t [u8],
    pub current: &'t Catalog,
    /// The current definitions that the restore does not replace.
    pub staying: &'t Catalog,
    /// Whether an enclosing definition may be narrowed.
    pub narrows: bool,
    /// False if the catalog is older than the rows. A view may then have been dropped, and its target reused.
    pub is_current: bool,
}

impl Translation<'_> {
    /// Returns the wanted definitions, and warns of those that stay behind.
    pub fn apply(&self, saved: &Catalog, warnings: &mut Vec<String>) -> Catalog {
        let innermost = saved.classes().filter(|it| self.from.starts_with(&it.prefix)).last();
        let mut wanted = Catalog::default();
        for definition in saved.0.iter().filter(|it| prefixes_overlap(it.prefix(), self.from)) {
            let prefix = match definition.prefix().strip_prefix(self.from) {
                Some(rest) => Some([self.to, rest].concat()),
                None if definition.as_class().is_some_and(|class| Some(class) != innermost) => continue,
                None => match self.enclosing(definition) {
                    Some(own) if has_same_rules(own, definition) => continue,
                    None if self.narrows && can_narrow(definition) => Some(self.to.to_vec()),
                    _ => None,
                },
            };
            let translated = prefix.as_ref().and_then(|prefix| self.with_prefix(definition, prefix, &wanted));
            match (translated, definition) {
                (Some(translated), _) => wanted.0.push(translated),
                (None, Definition::View(StoredView { name, query, target, .. })) => warnings.push(format!(
                    "the rows that the view {name} had under {target} are restored as ordinary keys; to keep them \
                     current, delete them and create the view again with: {query}"
                )),
                (None, _) if prefix.is_some() => {
                    warnings.push(format!("{definition} is not restored, because it is invalid for the new prefix"));
                }
                (None, _) => {
                    warnings.push(format!("{definition} is not restored, because it also covers other keys"));
                }
            }
        }
        wanted
    }

    /// The cluster's innermost definition of the same kind that covers the whole target.
    fn enclosing(&self, saved: &Definition) -> Option<&Definition> {
        let is_alike = |it: &&Definition| discriminant(*it) == discriminant(saved);
        self.staying.0.iter().filter(is_alike).rfind(|it| self.to.starts_with(it.prefix()))
    }

    fn with_prefix(&self, saved: &Definition, prefix: &[u8], wanted: &Catalog) -> Option<Definition> {
        match saved {
            Definition::Class(it) => PrefixClass::new(prefix, it.class.clone()).ok().map(Definition::Class),
            Definition::Schema { name, text, .. } => {
                // An interrupted restore may have created it, under any name.
                let own = self.staying.0.iter().find(|it| it.prefix() == prefix && has_same_rules(it, saved));
                own.cloned().or_else(|| {
                    let prefix = std::str::from_utf8(prefix).ok()?;
                    moved_schema(text, self.free_name(name, prefix, wanted), prefix)
                })
            }
            Definition::View(view) => {
                let has_source = self.is_current && view.source.as_bytes().starts_with(self.from);
                (self.from == self.to && (has_source || self.current.0.contains(saved)))
                    .then(|| saved.clone())
            }
        }
    }

    /// Returns the first of `name`, `name-2`, `name-3` and so on that no schema with another prefix has.
    fn free_name(&self, name: &str, own_prefix: &str, wanted: &Catalog) -> String {
        let is_taken = |candidate: &String| {
            self.staying.0.iter().chain(&wanted.0).any(|other| {
                matches!(other, Definition::Schema { name, prefix, .. } if name == candidate && prefix != own_prefix)
            })
        };
        let stem = &name[..name.floor_char_boundary(NAME_MAX_BYTES - 4)];
        let mut names =
            [name.to_owned()].into_iter().chain((2_u32..).map(|number| format!("{stem}-{number}")));
        names.find(|candidate| !is_taken(candidate)).expect("the names do not end")
    }
}

/// Whether two definitions do the same to their keys, whatever their names and prefixes are.
pub(super) fn has_same_rules(one: &Definition, other: &Definition) -> bool {
    let rules = |text: &str| Schema::parse(text).ok().map(|schema| (schema.layout, schema.indexes));
    match (one, other) {
        (Definition::Class(one), Definition::Class(other)) => one.class == other.class,
        (Definition::Schema { text: one, .. }, Definition::Schema { text: other, .. }) => {
            rules(one) == rules(other)
        }
        _ => one == other,
    }
}

pub(super) fn is_graph(definition: &Definition) -> bool {
    let Definition::Schema { text, .. } = definition else { return false };
    Schema::parse(text).is_ok_and(|schema| schema.graph().is_some())
}

fn can_narrow(definition: &Definition) -> bool {
    !matches!(definition, Definition::View(_)) && !is_graph(definition)
}

fn moved_schema(text: &str, name: String, prefix: &str) -> Option<Definition> {
    prefix_range(prefix.as_bytes()).ok()?;
    let schema = Schema::parse(text).ok()?;
    let mut text = text.to_owned();
    if schema.name != name || schema.prefix != prefix {
        let mut json: Map<String, Value> = serde_json::from_str(&text).ok()?;
        json.insert("title".to_owned(), Value::from(name.as_str()));
        json.insert("x-prefix".to_owned(), Value::from(prefix));
        text = Value::Object(json).to_string();
        Schema::parse(&text).ok()?;
    }
    Some(Definition::Schema { name, prefix: prefix.to_owned(), text })
}

#[cfg(test)]
mod tests {
    use nodenomad_model::metadata::class::Class;

    use super::*;

    fn class(prefix: &str, ttl: &str) -> Definition {
        Definition::Class(
            PrefixClass::new(prefix.as_bytes(), Class::parse("persistent", &[ttl]).unwrap()).unwrap(),
        )
    }

    fn schema(name: &str, prefix: &str) -> Definition {
        let text = r#"{"title": "other", "x-prefix": "/other/", "properties": {"n": {"type": "integer"}}}"#;
        moved_schema(text, name.to_owned(), prefix).unwrap()
    }

    fn translate(
        saved: &[Definition],
        current: &[Definition],
        from: &str,
        to: &str,
    ) -> (Vec<Definition>, usize) {
        let current = Catalog(current.to_vec());
        let translation = Translation {
            from: from.as_bytes(),
            to: to.as_bytes(),
            current: &current,
            staying: &current,
            narrows: true,
            is_current: true,
        };
        let mut warnings = Vec::new();
        let wanted = translation.apply(&Catalog(saved.to_vec()), &mut warnings);
        (wanted.0, warnings.len())
    }

    #[test]
    fn a_moved_schema_gets_a_free_name_and_keeps_it() {
        let saved = [class("/a/b/", "ttl=1h"), class("/c/", "ttl=1h"), schema("p", "/a/p/")];
        let moved = vec![class("/x/b/", "ttl=1h"), schema("p-2", "/x/p/")];
        assert_eq!(translate(&saved, &saved, "/a/", "/x/"), (moved.clone(), 0));
        assert_eq!(translate(&saved, &moved, "/a/", "/x/"), (moved, 0));
    }

    #[test]
    fn enclosing_definitions_are_narrowed_unless_the_cluster_has_its_own() {
        let saved = [class("/", "ttl=2h"), class("/a/", "ttl=1h"), schema("p", "/a/")];
        let narrowed = vec![class("/a/b/", "ttl=1h"), schema("p", "/a/b/")];
        assert_eq!(translate(&saved, &[], "/a/b/", "/a/b/"), (narrowed, 0));
        assert_eq!(translate(&saved, &saved, "/a/b/", "/a/b/"), (vec![], 0));
        assert_eq!(translate(&saved[..2], &saved[..1], "/a/b/", "/a/b/"), (vec![], 1));
    }

    #[test]
    fn a_view_returns_only_with_its_source() {
        let view = StoredView {
            name: "v".into(),
            query: String::new(),
            source: "/a/s/".into(),
            target: "/a/v/".into(),
        };
        let saved = [Definition::View(view)];
        assert_eq!(translate(&saved, &[], "/a/", "/a/"), (saved.to_vec(), 0));
        assert_eq!(translate(&saved, &[], "/a/", "/x/"), (vec![], 1));
        assert_eq!(translate(&saved, &[], "/a/v/", "/a/v/"), (vec![], 1));
    }
}
