//! The catalog: the definitions that decide what keys mean, and the changes that lead from one catalog to another.
//!
//! Restores and undos compare the catalog that belongs to their rows with the current one ([`compare`]), and apply the
//! difference in two steps around their writes:
//!
//! | step | changes | reason |
//! |---|---|---|
//! | [`DefinitionChanges::apply_before_rows`] | removals, classes, new versions of schemas | The rules that do not belong to the rows must not refuse or evict them. |
//! | [`DefinitionChanges::apply_after_rows`] | missing schemas, indexes, views, and classes with a `max` or available writes | These are derived from the rows, or would refuse their writer. |
//!
//! Both steps can be repeated after an interruption.

use std::fmt;
use std::slice::from_ref;

use bytes::Bytes;
use nodenomad_client::schema::{Impact, OnProgress, Schema, SchemaError};
use nodenomad_client::{Cause, Client, Error};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Database, Key, KeyRange};
use nodenomad_model::jobs::data_job::DataJob;
use nodenomad_model::metadata::class::{Classes, Conflict, PrefixClass, Storage, Writes};
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::schedule::placement::{Derived, Problem, leaks};
use nodenomad_model::shard::fence::prefix_range;
use nodenomad_model::wire::{ClassRecord, SchemaRecord};
use nodenomad_net::compile_once;
use nodenomad_net::wire::{ClassChange, ViewRecord};
use nodenomad_sql::QueryError;
use nodenomad_sql::views::View;
use prost::Message;

use super::catalog_rows::CatalogRows;
use super::manifest::StoredView;

/// One definition, without its version and its state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Definition {
    Class(PrefixClass),
    /// The schema of rows or of a graph.
    Schema {
        name: String,
        prefix: String,
        text: String,
    },
    View(StoredView),
}

/// The definitions at one time. Classes come first, and views last, from the oldest.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Catalog(pub Vec<Definition>);

/// How the definitions in a range must change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DefinitionChanges {
    /// The current definitions that go.
    pub remove: Vec<Definition>,
    /// The wanted definitions that are missing, or that replace another version of themselves.
    pub create: Vec<Definition>,
    /// The wanted definitions that are not created, because they would replace a current one or could remove keys.
    pub kept_back: Vec<Definition>,
    /// The wanted definitions that are not created, because they also cover keys outside the range.
    pub outside: Vec<Definition>,
}

impl Catalog {
    /// Reads the definitions that the user may see, as of `at` or now.
    pub async fn read(client: &Client, at: Option<Timestamp>) -> Result<Catalog, Error> {
        let reply = client.catalog_rows(at).await?;
        let mut rows = CatalogRows::default();
        for row in reply.rows {
            rows.rows.insert(Key::from_internal(row.key)?, row.value);
        }
        match Catalog::from_rows(&rows) {
            (catalog, 0) => Ok(catalog),
            _ => Err(Error::Internal(Cause::Senseless { what: "a definition cannot be decoded" })),
        }
    }

    /// Like [`Catalog::from_rows`], for the fields of a manifest without a catalog.
    pub fn from_lists(classes: &Classes, schemas: &[String], views: &[StoredView]) -> (Catalog, usize) {
        let classes = classes.iter().map(|class| Some(Definition::Class(PrefixClass::clone(class))));
        let schemas = schemas.iter().map(|text| {
            let text = Schema::real_text(text);
            let Schema { name, prefix, .. } = Schema::parse(&text).ok()?;
            prefix_range(prefix.as_bytes()).ok()?;
            Some(Definition::Schema { name, prefix, text })
        });
        let views = views.iter().map(|view| view.rows().map(|_| Definition::View(view.clone())));
        let parsed: Vec<Option<Definition>> = classes.chain(schemas).chain(views).collect();
        let damaged = parsed.iter().filter(|it| it.is_none()).count();
        (Catalog(parsed.into_iter().flatten().collect()), damaged)
    }

    /// Returns the definitions in `rows`, and the number of rows that cannot be decoded.
    pub fn from_rows(rows: &CatalogRows) -> (Catalog, usize) {
        let parsed: Vec<_> = rows.rows.iter().map(|(key, value)| parse_row(key, value)).collect();
        let damaged = parsed.iter().filter(|it| it.is_none()).count();
        let mut numbered: Vec<_> = parsed.into_iter().flatten().flatten().collect();
        // A view can read only older views.
        numbered.sort_by_key(|(age, _)| *age);
        (Catalog(numbered.into_iter().map(|(_, definition)| definition).collect()), damaged)
    }

    /// Returns the classes, the enclosing ones first.
    pub fn classes(&self) -> impl Iterator<Item = &PrefixClass> {
        self.0.iter().filter_map(Definition::as_class)
    }

    /// Returns the names of the merge functions that the classes use.
    pub fn merge_functions(&self) -> Vec<String> {
        let names = self.classes().filter_map(|it| match &it.class.conflict {
            Conflict::Merge(name) => Some(name.clone()),
            _ => None,
        });
        names.collect()
    }

    /// Returns the copies of rows that the classes confine, but cannot place.
    fn leaks(&self) -> Vec<Problem> {
        let derived = self.0.iter().filter_map(|definition| match definition {
            Definition::Schema { name, prefix, text } => Schema::parse(text)
                .is_ok_and(|schema| !schema.indexes.is_empty())
                .then_some(Derived::Indexes { name, prefix: prefix.as_bytes() }),
            Definition::View(view) => {
                Some(Derived::View { name: &view.name, source: view.source.as_bytes() })
            }
            Definition::Class(_) => None,
        });
        leaks(&self.classes().cloned().collect(), derived)
    }

    /// Returns the definitions that cover a key of `range`.
    pub fn overlapping<'a>(&'a self, range: &'a KeyRange) -> impl Iterator<Item = &'a Definition> {
        self.0.iter().filter(|it| !it.range().intersection(range).is_empty())
    }
}

impl CatalogRows {
    /// Keeps only the definitions and the jobs that concern a key of `range`.
    pub fn limit_to(&mut self, range: &KeyRange) {
        self.has_users = false;
        self.rows.retain(|key, value| {
            let keys = match parse_row(key, value).flatten() {
                Some((_, definition)) => Some(definition.range()),
                None => parse_job(key, value).map(|job| job.keys()),
            };
            keys.is_some_and(|keys| !keys.intersection(range).is_empty())
        });
    }

    /// Returns the data jobs that were unfinished. Each has only its ID, its keys and its start time.
    pub fn unfinished_jobs(&self) -> Vec<DataJob> {
        self.rows.iter().filter_map(|(key, value)| parse_job(key, value)).collect()
    }
}

fn parse_job(key: &Key, value: &Bytes) -> Option<DataJob> {
    let SystemKey::DataJob(_) = SystemKey::parse(key)? else { return None };
    DataJob::decode(value.clone()).ok()
}

/// Returns `None` if the row is damaged, and `Some(None)` if it is no definition or is being dropped.
fn parse_row(key: &Key, value: &Bytes) -> Option<Option<(u64, Definition)>> {
    Some(match SystemKey::parse(key) {
        Some(SystemKey::Class(_)) => {
            let record = ClassRecord::decode(value.clone()).ok()?;
            Some((0, Definition::Class(PrefixClass::from_record(&record).ok()?)))
        }
        Some(SystemKey::Schema(_)) => {
            let SchemaRecord { name, prefix, text, dropped, .. } =
                SchemaRecord::decode(value.clone()).ok()?;
            prefix_range(&prefix).ok()?;
            let prefix = String::from_utf8(prefix.to_vec()).ok()?;
            (!dropped).then_some((0, Definition::Schema { name, prefix, text }))
        }
        Some(SystemKey::View(_)) => {
            let ViewRecord { name, query, source, target, since, dropping, .. } =
                ViewRecord::decode(value.clone()).ok()?;
            prefix_range(target.as_bytes()).ok()?;
            (!dropping).then_some((since, Definition::View(StoredView { name, query, source, target })))
        }
        _ => None,
    })
}

impl Definition {
    /// The keys that the definition covers. Those of a view are its rows.
    pub fn range(&self) -> KeyRange {
        Database::default().with_prefix(self.prefix()).expect("the cluster has accepted the prefix")
    }

    /// The prefix of [`Definition::range`].
    pub fn prefix(&self) -> &[u8] {
        match self {
            Definition::Class(class) => &class.prefix[..],
            Definition::Schema { prefix, .. } => prefix.as_bytes(),
            Definition::View(view) => view.target.as_bytes(),
        }
    }

    pub fn as_class(&self) -> Option<&PrefixClass> {
        if let Definition::Class(class) = self { Some(class) } else { None }
    }

    pub fn is_inside(&self, range: &KeyRange) -> bool {
        self.range().intersection(range) == self.range()
    }

    /// Whether creating this definition replaces `other` without removing it first.
    fn is_version_of(&self, other: &Definition) -> bool {
        match (self, other) {
            (Definition::Class(one), Definition::Class(other)) => one.prefix == other.prefix,
            (
                Definition::Schema { name, prefix, .. },
                Definition::Schema { name: other_name, prefix: other_prefix, .. },
            ) => (name, prefix) == (other_name, other_prefix),
            _ => false,
        }
    }

    /// Whether the two cannot exist together.
    fn excludes(&self, other: &Definition) -> bool {
        match (self, other) {
            (Definition::Class(_), _) | (_, Definition::Class(_)) => self.is_version_of(other),
            (Definition::Schema { name, .. }, Definition::Schema { name: other, .. })
            | (Definition::View(StoredView { name, .. }), Definition::View(StoredView { name: other, .. }))
                if name == other =>
            {
                true
            }
            _ => !self.range().intersection(&other.range()).is_empty(),
        }
    }

    pub fn can_remove_keys(&self) -> bool {
        self.as_class().is_some_and(can_remove_keys)
    }
}

impl fmt::Display for Definition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Definition::Class(class) => write!(f, "the class of `{}`", class.prefix.escape_ascii()),
            Definition::Schema { name, .. } => write!(f, "the schema {name}"),
            Definition::View(view) => write!(f, "the view {}", view.name),
        }
    }
}

/// Returns the changes that give `range` the `wanted` definitions. Without `replaces`, only missing ones are created.
pub fn compare(wanted: &Catalog, current: &Catalog, range: &KeyRange, replaces: bool) -> DefinitionChanges {
    let mut changes = DefinitionChanges::default();
    let is_obsolete = |it: &Definition| replaces && it.is_inside(range) && !wanted.0.contains(it);
    for definition in wanted.overlapping(range).filter(|it| !current.0.contains(it)) {
        let is_blocked = current.0.iter().any(|other| definition.excludes(other) && !is_obsolete(other));
        let list = match definition.is_inside(range) {
            false => &mut changes.outside,
            true if is_blocked || definition.can_remove_keys() && !replaces => &mut changes.kept_back,
            true => &mut changes.create,
        };
        list.push(definition.clone());
    }
    let is_replaced = |old: &Definition| changes.create.iter().any(|new| new.is_version_of(old));
    changes.remove = current.0.iter().filter(|it| is_obsolete(it) && !is_replaced(it)).cloned().collect();
    changes
}

impl DefinitionChanges {
    pub fn is_empty(&self) -> bool {
        self.create.is_empty() && self.remove.is_empty()
    }

    /// Describes each change, as in "create the schema person".
    pub fn describe(&self) -> Vec<String> {
        let removals = self.remove.iter().map(|it| format!("remove {it}"));
        removals.chain(self.create.iter().map(|it| format!("restore {it}"))).collect()
    }

    /// Describes the wanted definitions that are not created.
    pub fn warnings(&self) -> Vec<String> {
        let kept = self
            .kept_back
            .iter()
            .map(|it| format!("{it} has changed, and is not restored; --replace-definitions restores it"));
        let outside = self
            .outside
            .iter()
            .map(|it| format!("{it} has changed, and is not restored, because it also covers other keys"));
        kept.chain(outside).collect()
    }

    /// Fails if the changes would let confined rows reach other nodes. The cluster would refuse that only after the rows.
    pub fn require_confinement(&self, client: &Client, current: &Catalog) -> Result<(), Error> {
        let stays = |old: &&Definition| {
            !self.remove.contains(old) && !self.create.iter().any(|new| new.is_version_of(old))
        };
        let after = Catalog(current.0.iter().filter(stays).chain(&self.create).cloned().collect());
        let known = current.leaks();
        match after.leaks().into_iter().find(|leak| !known.contains(leak)) {
            Some(leak) => {
                Err(client.refusal(format!("{}; {}, and repeat the command", leak.text, leak.hint)))
            }
            None => Ok(()),
        }
    }

    /// Makes the changes that must precede the rows.
    #[compile_once]
    pub async fn apply_before_rows(
        &self,
        client: &Client,
        progress: OnProgress<'_>,
    ) -> Result<(), SchemaError> {
        // The newest view goes first, because it can read the older ones.
        for definition in self.remove.iter().rev() {
            match definition {
                Definition::View(view) => drop_view(client, &view.name).await?,
                Definition::Schema { name, .. } => drop_schema(client, name).await?,
                Definition::Class(_) => {}
            }
        }
        if self.classes().next().is_some() {
            let current = client.newest_map().await?.classes().clone();
            for class in self.early_classes(client, current).await? {
                set_class(client, &class).await?;
            }
        }
        for definition in &self.remove {
            let Definition::Class(class) = definition else { continue };
            match client.unset_class(&class.prefix).await {
                Ok(()) | Err(Error::NotFound(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        for definition in &self.create {
            let Definition::Schema { name, text, .. } = definition else { continue };
            let plan = client.plan_schema(text).await?;
            if plan.current.is_none() || plan.changes.iter().any(|change| change.impact == Impact::Refused) {
                // This also finishes a drop that was interrupted.
                drop_schema(client, name).await?;
            } else {
                client.store_plan(&plan).await?;
                client.schema_in_force(name, progress).await?;
            }
        }
        Ok(())
    }

    /// Makes the remaining changes, and finishes the unfinished schemas in `range`. A schema that its rows violate stays
    /// unverified, and is described in the result.
    #[compile_once]
    pub async fn apply_after_rows(
        &self,
        client: &Client,
        range: &KeyRange,
        progress: OnProgress<'_>,
    ) -> Result<Vec<String>, SchemaError> {
        for definition in &self.create {
            let Definition::Schema { text, .. } = definition else { continue };
            client.store_plan(&client.plan_schema(text).await?).await?;
        }
        let warnings = finish_schemas(client, range, progress).await?;
        for class in self.classes().rev() {
            if client
                .newest_map()
                .await?
                .classes()
                .get(&class.prefix)
                .is_none_or(|own| own.class != class.class)
            {
                set_class(client, class).await?;
            }
        }
        for definition in &self.create {
            let Definition::View(view) = definition else { continue };
            if View::list(client).await?.iter().any(|it| it.name == view.name && it.dropping) {
                drop_view(client, &view.name).await?;
            }
            view.create(client).await.map_err(|error| match error {
                QueryError::Cluster(error) => error,
                other => client.refusal(format!("cannot create the view {}: {other}", view.name)),
            })?;
        }
        Ok(warnings)
    }

    /// Returns the classes that can precede the rows. The inner ones come first, because an enclosing class could evict or
    /// expire their keys meanwhile.
    ///
    /// A plan does not keep the result, because it depends on which prefixes have keys when the classes are set.
    async fn early_classes(&self, client: &Client, mut current: Classes) -> Result<Vec<PrefixClass>, Error> {
        // Once the prefix has keys, a repeated run would not create a class that evicts, so that class cannot wait.
        for class in self.late_classes(&current, &[]) {
            if class.class.evicts_from_disk() && !client.has_any_key(from_ref(&class.range)).await? {
                current.insert(class);
            }
        }
        let late = self.late_classes(&current, &[]);
        let is_early = |it: &&PrefixClass| it.class.writes != Writes::Available && !late.contains(*it);
        Ok(self.classes().rev().filter(is_early).cloned().collect())
    }

    /// Returns the missing classes that must follow the rows, the inner ones first: those that would hinder the rows, and
    /// those that are `refused`. A class that encloses one of them waits too, because it would apply to that one's keys.
    ///
    /// A class that protects its keys from an enclosing one precedes the rows even if it hinders them.
    pub fn late_classes(&self, current: &Classes, refused: &[PrefixClass]) -> Vec<PrefixClass> {
        let mut staying = current.clone();
        for removed in self.remove.iter().filter_map(Definition::as_class) {
            staying.remove(&removed.prefix);
        }
        let missing = self.missing_classes(current);
        let is_late = |owner: &&PrefixClass| {
            let is_inside = |inner: &PrefixClass| inner.prefix.starts_with(&owner.prefix);
            let protects = staying.enclosing(&owner.range).is_some_and(|it| can_remove_keys(it));
            owner.class.writes == Writes::Available
                || refused.iter().any(is_inside)
                || !protects && missing.iter().any(|it| is_inside(it) && hinders_rows(it))
        };
        missing.iter().filter(is_late).cloned().collect()
    }

    /// Returns the wanted classes whose prefix has none yet, the inner ones first.
    pub fn missing_classes(&self, current: &Classes) -> Vec<PrefixClass> {
        self.classes().rev().filter(|it| current.get(&it.prefix).is_none()).cloned().collect()
    }

    fn classes(&self) -> impl DoubleEndedIterator<Item = &PrefixClass> {
        self.create.iter().filter_map(Definition::as_class)
    }
}

/// Validates the rows and builds the indexes of the unfinished schemas inside `range`. Describes those that stay
/// unverified.
pub async fn finish_schemas(
    client: &Client,
    range: &KeyRange,
    progress: OnProgress<'_>,
) -> Result<Vec<String>, SchemaError> {
    let mut warnings = Vec::new();
    for stored in client.schemas().await? {
        if !stored.has_work_left() || stored.range().intersection(range) != stored.range() {
            continue;
        }
        let name = &stored.record.name;
        match client.finish_schema(name, progress).await {
            Ok(_) | Err(SchemaError::NotFound(_)) => {}
            Err(error @ SchemaError::Rows { .. }) => {
                warnings.push(format!(
                    "the schema {name} is unverified, because {error}; see nomad schema check {name}"
                ));
            }
            Err(error) => return Err(error),
        }
    }
    Ok(warnings)
}

fn can_remove_keys(owner: &PrefixClass) -> bool {
    owner.class.evicts_from_disk() || owner.class.storage == Storage::Memory
}

/// Whether a class could refuse, evict or change restored rows.
fn hinders_rows(owner: &PrefixClass) -> bool {
    owner.class.writes == Writes::Available || owner.class.disk_limit().is_some()
}

/// Gives a prefix its class, and waits until that is in force.
pub async fn set_class(client: &Client, class: &PrefixClass) -> Result<(), Error> {
    client.change_class_and_wait(class_change(class)).await.map(drop)
}

/// Returns the request that sets a class.
pub fn class_change(class: &PrefixClass) -> ClassChange {
    let ClassRecord { prefix, class, options } = class.to_record();
    ClassChange { prefix, class, options, ..ClassChange::default() }
}

/// Removes a schema, if it exists.
pub async fn drop_schema(client: &Client, name: &str) -> Result<(), SchemaError> {
    match client.drop_schema(name).await {
        Err(SchemaError::NotFound(_)) => Ok(()),
        dropped => dropped,
    }
}

/// Removes a view and its rows, if it exists.
pub async fn drop_view(client: &Client, name: &str) -> Result<(), Error> {
    match View::list(client).await?.iter().find(|view| view.name == name) {
        Some(view) => view.delete(client).await,
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use nodenomad_model::metadata::class::Class;

    use super::*;

    fn class(prefix: &str, options: &[&str]) -> Definition {
        Definition::Class(
            PrefixClass::new(prefix.as_bytes(), Class::parse("persistent", options).unwrap()).unwrap(),
        )
    }

    fn schema(name: &str, prefix: &str, text: &str) -> Definition {
        Definition::Schema { name: name.into(), prefix: prefix.into(), text: text.into() }
    }

    fn view(target: &str) -> Definition {
        Definition::View(StoredView {
            name: "v".into(),
            query: String::new(),
            source: "/s/".into(),
            target: target.into(),
        })
    }

    fn changes(wanted: &[&Definition], current: &[&Definition], replaces: bool) -> DefinitionChanges {
        let [wanted, current] =
            [wanted, current].map(|all| Catalog(all.iter().map(|it| (*it).clone()).collect()));
        compare(&wanted, &current, &KeyRange::with_prefix(b"/a/").unwrap(), replaces)
    }

    #[test]
    fn only_missing_definitions_inside_the_range_are_created() {
        let [inner, outer, other] = ["/a/b/", "/", "/b/"].map(|prefix| class(prefix, &["ttl=1h"]));
        let evicting = class("/a/c/", &["max=1MiB", "evict=lru"]);
        let [old, new] = ["1", "2"].map(|text| schema("p", "/a/p/", text));
        let found = changes(&[&inner, &outer, &other, &evicting, &old], &[&new, &view("/a/v/")], false);
        let expected = DefinitionChanges {
            remove: vec![],
            create: vec![inner],
            kept_back: vec![evicting, old],
            outside: vec![outer],
        };
        assert_eq!(found, expected);
    }

    #[test]
    fn replacing_makes_the_range_as_it_was() {
        let [old, new] = ["1", "2"].map(|text| schema("p", "/a/p/", text));
        let (under_view, elsewhere) = (schema("q", "/a/v/", "1"), class("/b/", &[]));
        let found = changes(&[&old, &under_view], &[&new, &view("/a/v/"), &elsewhere], true);
        assert_eq!(
            found,
            DefinitionChanges {
                remove: vec![view("/a/v/")],
                create: vec![old, under_view],
                ..Default::default()
            }
        );
    }

    #[test]
    fn a_class_follows_the_rows_unless_it_protects_them() {
        let evicting = class("/a/", &["max=64KiB", "evict=lru"]);
        let limited = class("/a/b/c/", &["max=1GiB"]);
        let available = class("/a/b/d/", &["writes=available"]);
        let [outer, other] = ["/a/b/", "/a/e/"].map(|prefix| class(prefix, &["ttl=1h"]));
        let late = |current: &[&Definition], refused: &[&Definition], replaces: bool| -> Vec<Bytes> {
            let found = changes(&[&outer, &limited, &available, &other], current, replaces);
            let [current, refused]: [Vec<PrefixClass>; 2] =
                [current, refused].map(|all| all.iter().filter_map(|it| it.as_class()).cloned().collect());
            let late = found.late_classes(&Classes::from_iter(current), &refused);
            late.into_iter().map(|it| it.prefix).collect()
        };
        let all_but_other = ["/a/b/d/", "/a/b/c/", "/a/b/"];
        assert_eq!(late(&[], &[], false), all_but_other);
        assert_eq!(late(&[&limited, &available], &[&other], false), ["/a/e/"]);
        assert_eq!(late(&[&evicting], &[], false), ["/a/b/d/"]);
        assert_eq!(late(&[&evicting], &[&limited], false), all_but_other);
        assert_eq!(late(&[&evicting], &[], true), all_but_other, "the evicting class is removed first");
    }

    #[test]
    fn a_name_that_is_in_use_outside_the_range_is_not_taken() {
        let wanted = schema("p", "/a/p/", "1");
        let found = changes(&[&wanted], &[&schema("p", "/b/", "1")], true);
        assert_eq!(found, DefinitionChanges { kept_back: vec![wanted], ..Default::default() });
    }
}
