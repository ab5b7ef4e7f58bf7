//! The table of the kinds of state. The fixture holds all of them, each under its own prefix, in key order.

use std::ops::Range;

use nodenomad_model::metadata::class;
use serde_json::{Value as Json, json};

/// One kind of state.
pub struct Kind {
    pub name: &'static str,
    pub database: u8,
    pub prefix: &'static str,
    /// Creates the state.
    pub setup: &'static [Step],
    /// Changes the state after a backup, so that a restore has something to undo.
    pub changes: &'static [Step],
}

/// One step in the creation or change of a kind of state.
pub enum Step {
    /// Makes this key under the prefix a shard boundary.
    Split(&'static str),
    /// Writes the [`ROWS`] documents.
    Rows,
    /// Runs the batch of [`edit`].
    Edit,
    /// Runs a Redis command. `{}` stands for the prefix, and `{big}` for a value that needs its own pages.
    Redis(&'static str),
    /// Loads a library with one function, which returns this number.
    Function(u32),
    Class(&'static str),
    /// Applies a schema with these properties.
    Schema(&'static str),
    /// Creates the view [`by_city`] of this source.
    View(&'static str),
    /// Creates a graph unless it exists, and writes a ring whose edges are ordered by this time.
    Graph(u64),
    /// Creates a feed of the prefix, which nothing consumes.
    Feed,
    /// Takes or renews a lock as this holder, or joins its queue.
    Contend(&'static str),
}

use Step::*;

/// Stands for the whole cluster, as the target of an operation.
pub const WHOLE: Kind = Kind { name: "everything", database: 0, prefix: "", setup: &[], changes: &[] };

pub const KINDS: &[Kind] = &[
    rows("plain keys", "/a/", &[Split("06"), Rows]),
    rows("keys with TTLs", "/b/", &[Rows, Redis("EXPIRE {}00 7200"), Redis("EXPIRE {}05 9000")]),
    Kind { database: 3, ..rows("another database", "/c/", &[Rows, Redis("SADD {}set a b")]) },
    Kind {
        changes: &[
            Redis("HSET {}00 b new"),
            Redis("HPERSIST {}10 FIELDS 1 a"),
            Redis("DEL {}01"),
            Redis("PERSIST {}03"),
            Redis("SADD {}20 a"),
        ],
        ..rows(
            "collections",
            "/d/",
            &[
                Split("02"),
                Redis("HSET {}00 a {big} b {big} c small"),
                Redis("SADD {}01 a b c"),
                Redis("RPUSH {}02 a {big} {big} b"),
                Redis("ZADD {}03 1 a 2 b"),
                Redis("EXPIRE {}03 7200"),
                Redis("HEXPIRE {}00 7200 FIELDS 2 a b"),
                Redis("HSETEX {}10 EX 9000 FIELDS 1 a 1"),
            ],
        )
    },
    Kind {
        changes: &[Redis("XACK {}10 workers 1-1"), Redis("XADD {}10 3-1 f v")],
        ..rows(
            "a consumer group",
            "/e/",
            &[
                Redis("XADD {}10 1-1 f v"),
                Redis("XADD {}10 2-1 f v"),
                Redis("XGROUP CREATE {}10 workers 0"),
                Redis("XREADGROUP GROUP workers ann COUNT 1 STREAMS {}10 >"),
            ],
        )
    },
    Kind { changes: &[Function(2)], ..rows("functions", "", &[Function(1)]) },
    rows("sessions", "/f/", &[Class("session ttl=10h"), Rows]),
    rows("computed keys", "/g/", &[Class("computational placement=balanced"), Rows]),
    rows("the memory tier", "/h/", &[Class("ephemeral ttl=10h"), Rows]),
    rows("an evicting class", "/i/", &[Class("persistent max=64KiB evict=lru"), Rows]),
    rows("available writes", "/j/", &[Rows, Schema(UNINDEXED), Class("persistent writes=available")]),
    rows("keys from before a default TTL", "/k/", &[Rows, Class("persistent ttl=10h")]),
    rows("an indexed schema", "/l/", &[Split("06"), Rows, Redis("EXPIRE {}05 7200"), Schema(INDEXED)]),
    Kind {
        changes: &[Contend("ann"), Contend("cat")],
        ..rows("a lock with a queue", "/locks/", &[Contend("ann"), Contend("bob")])
    },
    rows("a view's source", "/m/", &[Rows]),
    Kind { changes: &[], ..rows("a view", "/n/", &[View("/m/")]) },
    Kind { changes: &[Graph(2)], ..rows("a graph", "/o/", &[Split("Vv2"), Graph(1)]) },
    rows("an empty prefix", "/p/", &[]),
    rows("the keys of a feed", "/w/", &[Feed, Rows]),
];

/// The number of documents of a kind. They fill three pages.
pub const ROWS: u64 = 12;
const UNINDEXED: &str = r#""n": {"type": "integer"}"#;
const INDEXED: &str =
    r#""email": {"type": "string", "x-unique": true}, "n": {"type": "integer", "x-index": true}"#;

const fn rows(name: &'static str, prefix: &'static str, setup: &'static [Step]) -> Kind {
    Kind { name, database: 0, prefix, setup, changes: &[Edit] }
}

impl Kind {
    pub fn is_whole(&self) -> bool {
        self.name == WHOLE.name
    }

    pub fn has_keys(&self) -> bool {
        !self.prefix.is_empty()
    }

    /// Whether definitions can cover the kind. They cover only database 0.
    pub fn is_definable(&self) -> bool {
        self.has_keys() && self.database == 0
    }

    pub fn has_schema(&self) -> bool {
        self.setup.iter().any(|step| matches!(step, Schema(_) | Graph(_)))
    }

    pub fn has_class(&self) -> bool {
        self.setup.iter().any(|step| matches!(step, Class(_)))
    }

    pub fn is_graph(&self) -> bool {
        self.setup.iter().any(|step| matches!(step, Graph(_)))
    }

    pub fn has_feed(&self) -> bool {
        self.setup.iter().any(|step| matches!(step, Feed))
    }

    pub fn is_view(&self) -> bool {
        self.setup.iter().any(|step| matches!(step, View(_)))
    }

    /// The shard boundaries of the kind. Those of a class with its own shards are created in advance, which is faster.
    pub fn boundaries(&self) -> Vec<Vec<u8>> {
        let has_own_shards = self.setup.iter().any(|step| match step {
            Class(arguments) => parse_class(arguments).needs_own_shards(),
            _ => false,
        });
        let ends = has_own_shards
            .then(|| [self.prefix.to_owned(), format!("{}0", self.prefix.trim_end_matches('/'))]);
        let mut boundaries: Vec<_> =
            ends.into_iter().flatten().chain(self.boundary()).map(String::into_bytes).collect();
        boundaries.sort();
        boundaries
    }

    /// The key at which the fixture splits the kind.
    pub fn boundary(&self) -> Option<String> {
        self.setup.iter().find_map(|step| match step {
            Split(rest) => Some(format!("{}{rest}", self.prefix)),
            _ => None,
        })
    }
}

/// Returns documents with their keys. Their `email` is unique among all prefixes, numbers and versions.
pub fn documents(prefix: &str, numbers: Range<u64>, version: u64) -> Vec<(String, Option<Json>)> {
    let document = |n: u64| json!({"email": format!("{prefix}{n}@{version}"), "city": format!("c{}", n * version % 5), "n": n});
    numbers.map(|n| (format!("{prefix}{n:02}"), Some(document(n)))).collect()
}

/// Returns a batch that deletes, replaces and creates documents, and leaves others alone.
pub fn edit(prefix: &str) -> Vec<(String, Option<Json>)> {
    let deleted = documents(prefix, 0..3, 1).into_iter().map(|(key, _)| (key, None));
    deleted.chain(documents(prefix, 3..7, 2)).chain(documents(prefix, ROWS - 1..ROWS + 2, 2)).collect()
}

pub fn parse_class(arguments: &str) -> class::Class {
    let words: Vec<&str> = arguments.split(' ').collect();
    class::Class::parse(words[0], &words[1..]).unwrap()
}

/// The name of the schema or view at a prefix.
pub fn name_of(prefix: &str) -> String {
    prefix.trim_matches('/').replace('/', "-")
}

/// A schema with the fields `n` and `email` also has a unique index on both.
pub fn schema(prefix: &str, properties: &str) -> String {
    let has_both = properties.contains(r#""n":"#) && properties.contains(r#""email":"#);
    let indexes =
        if has_both { r#", "x-indexes": [{"fields": ["n", "email"], "unique": true}]"# } else { "" };
    let name = name_of(prefix);
    format!(r#"{{"title": "{name}", "x-prefix": "{prefix}", "properties": {{{properties}}}{indexes}}}"#)
}

/// The query of all views.
pub fn by_city(source: &str) -> String {
    format!("SELECT city, count(*) AS n FROM '{source}' GROUP BY city")
}
