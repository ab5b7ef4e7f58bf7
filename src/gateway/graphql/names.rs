//! Turns the names in a schema, which can be any text, into distinct GraphQL names.

use std::collections::{BTreeMap, BTreeSet};

/// Longer names are cut, because a response can repeat the name of a type for every object.
const NAME_MAX_BYTES: usize = 100;

/// The names of all types, or of the fields of one type.
#[derive(Clone, Default)]
pub struct Namespace {
    taken: BTreeSet<String>,
    /// The last suffix that each name got.
    suffixes: BTreeMap<String, usize>,
}

impl Namespace {
    pub fn reserving(names: &[&str]) -> Namespace {
        Namespace { taken: names.iter().map(|name| (*name).to_owned()).collect(), ..Namespace::default() }
    }

    /// Returns a valid and unused name that resembles `wanted`.
    pub fn claim(&mut self, wanted: &str) -> String {
        let stem = sanitize(wanted);
        let mut name = stem.clone();
        while !self.taken.insert(name.clone()) {
            let suffix = self.suffixes.entry(stem.clone()).or_insert(1);
            *suffix += 1;
            // Two leading underscores are reserved for introspection.
            name = format!("{}_{suffix}", stem.trim_end_matches('_'));
        }
        name
    }

    /// Claims several names, and returns them in the same order. Those that can stay unchanged have priority.
    pub fn claim_all<S: AsRef<str>>(&mut self, wanted: impl IntoIterator<Item = S>) -> Vec<String> {
        let wanted: Vec<S> = wanted.into_iter().collect();
        let wanted = || wanted.iter().map(S::as_ref);
        let is_kept: Vec<bool> =
            wanted().map(|name| sanitize(name) == name && self.taken.insert(name.to_owned())).collect();
        wanted()
            .zip(is_kept)
            .map(|(name, is_kept)| if is_kept { name.to_owned() } else { self.claim(name) })
            .collect()
    }
}

fn sanitize(text: &str) -> String {
    let mut name = String::new();
    for character in text.chars() {
        match character {
            _ if character.is_ascii_digit() && name.is_empty() => name.extend(['_', character]),
            _ if character.is_ascii_alphanumeric() => name.push(character),
            _ if !character.is_ascii() => name += &format!("u{:04x}", u32::from(character)),
            _ if name == "_" => {}
            _ => name.push('_'),
        }
    }
    name.truncate(NAME_MAX_BYTES);
    if name.is_empty() { "_".to_owned() } else { name }
}

/// Capitalizes each word and joins the words, as is usual for the names of types.
pub fn pascal_case(text: &str) -> String {
    let mut name = String::new();
    for word in text.split(|character: char| character.is_ascii() && !character.is_ascii_alphanumeric()) {
        let mut characters = word.chars();
        name.extend(characters.next().map(|first| first.to_ascii_uppercase()));
        name.extend(characters);
    }
    name
}
