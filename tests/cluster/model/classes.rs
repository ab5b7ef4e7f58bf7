//! Data classes in the model: default TTLs and exclusion from backups, for nested prefixes that change over time.

use std::collections::BTreeMap;

use super::{LETTERS, Run, TTLS_MS};

/// The options that the model knows.
#[derive(Clone, Copy, Debug)]
struct Options {
    ttl_ms: Option<u64>,
    backup: bool,
}

/// The options of each prefix. The lookup is independent of that in the product.
#[derive(Clone, Debug, Default)]
pub struct ClassModel(BTreeMap<String, Options>);

impl ClassModel {
    fn of(&self, name: &str) -> Option<&Options> {
        (0..=name.len()).rev().find_map(|length| self.0.get(&name[..length]))
    }

    /// The TTL of a key that is written with `requested`.
    pub fn ttl_ms(&self, name: &str, requested: Option<u64>) -> Option<u64> {
        requested.or_else(|| self.of(name)?.ttl_ms)
    }

    pub fn is_backed_up(&self, name: &str) -> bool {
        self.of(name).is_none_or(|options| options.backup)
    }
}

impl Run {
    /// Sets or removes the class of all keys, of one letter, or of one key.
    pub async fn change_class(&mut self) {
        let letter = char::from(self.pick(LETTERS));
        let prefix = self.pick(&[String::new(), letter.to_string(), format!("{letter}h"), self.name()]);
        if self.classes.0.contains_key(&prefix) && self.one_in(2) {
            self.client.unset_class(prefix.as_bytes()).await.unwrap();
            self.classes.0.remove(&prefix);
            return;
        }
        let options =
            Options { ttl_ms: (!self.one_in(3)).then(|| self.pick(&TTLS_MS)), backup: self.one_in(2) };
        let ttl = options.ttl_ms.map_or("ttl=none".to_owned(), |ms| format!("ttl={ms}ms"));
        let backup = if options.backup { "backup=yes" } else { "backup=no" };
        self.client.set_class(prefix.as_bytes(), "persistent", &[&ttl, backup]).await.unwrap();
        println!("the class of `{prefix}` is {options:?}");
        self.classes.0.insert(prefix, options);
    }
}
