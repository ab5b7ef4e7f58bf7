//! The meaning of a column, in the header syntax of Neo4j's and Gremlin's bulk loaders.
//!
//! `:ID(Person)` or `~from` is a part of the graph's structure, and `age:int` or `tags:string[]` is a typed property.
//! `--map` uses the same syntax to give a meaning to a column, a GraphML key or a JSON member.

use std::cell::Cell;

use serde_json::Value as Json;

use super::property::PropertyType;

/// A part of the graph's structure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    Id,
    Label,
    From,
    Type,
    To,
    Rank,
    ExpiresAtMs,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Column {
    Structure(Structure),
    Property(String, Option<ValueType>),
    Ignored,
    Unnamed,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Structure {
    pub role: Role,
    /// The text that precedes each value. An ID space becomes such a prefix.
    pub prefix: String,
    /// The property that also gets the value, as in `filmId:ID`.
    pub copy: Option<(String, PropertyType)>,
    /// A label for every vertex, as in `:ID{label:Film}`.
    pub label: Option<String>,
    /// A value can name several labels, separated by semicolons.
    pub is_list: bool,
}

/// The declared type of a property.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ValueType {
    pub item: PropertyType,
    /// The value is a list of items, separated by semicolons.
    pub is_array: bool,
}

/// One `--map NAME=MEANING`.
#[derive(Clone, Debug)]
pub struct MapRule {
    pub name: String,
    target: Column,
}

/// The rules of `--map`, in the order of the command line.
#[derive(Clone, Debug, Default)]
pub struct Mapping {
    rules: Vec<MapRule>,
    /// For each rule, whether it has applied to a record.
    is_used: Vec<Cell<bool>>,
}

impl Role {
    /// The role that a plain name such as `source` has in a header.
    pub fn named(name: &str) -> Option<Role> {
        match name.to_ascii_lowercase().as_str() {
            "id" => Some(Role::Id),
            "label" => Some(Role::Label),
            "from" | "source" | "src" => Some(Role::From),
            "type" => Some(Role::Type),
            "to" | "target" | "dst" => Some(Role::To),
            _ => None,
        }
    }

    pub fn is_of_edges(self) -> bool {
        !matches!(self, Role::Id | Role::Label)
    }

    pub fn is_end(self) -> bool {
        matches!(self, Role::From | Role::To)
    }
}

impl Structure {
    pub fn plain(role: Role) -> Structure {
        Structure { role, prefix: String::new(), copy: None, label: None, is_list: false }
    }
}

impl Column {
    /// Parses a column that is not a property, such as `:START_ID(Person)` or `~label`.
    pub fn explicit(header: &str) -> Option<Column> {
        let header = match header.trim() {
            "~id" => ":ID",
            "~label" => ":LABEL",
            "~from" => ":START_ID",
            "~to" => ":END_ID",
            other => other,
        };
        let (header, options) = enclosed(header, '{', '}');
        let (name, role) = header.rsplit_once(':')?;
        let (role, space) = enclosed(role, '(', ')');
        let role = match role {
            "ID" => Role::Id,
            "LABEL" => Role::Label,
            "START_ID" => Role::From,
            "TYPE" => Role::Type,
            "END_ID" => Role::To,
            "RANK" => Role::Rank,
            "EXPIRES_AT_MS" => Role::ExpiresAtMs,
            "IGNORE" => return Some(Column::Ignored),
            _ => return None,
        };
        let option = |wanted: &str| {
            let mut pairs = options.split(',').filter_map(|option| option.split_once(':'));
            let found = pairs.find(|(key, _)| key.trim() == wanted);
            found.map(|(_, value)| value.trim().trim_matches(['\'', '"']).to_owned())
        };
        let id_type = option("id-type").and_then(|kind| PropertyType::named(&kind));
        // Queries already read the ID as `id`.
        let is_copied = role == Role::Id && !["", "id"].contains(&name);
        Some(Column::Structure(Structure {
            role,
            prefix: if space.is_empty() { String::new() } else { format!("{space}/") },
            copy: is_copied.then(|| (name.to_owned(), id_type.unwrap_or(PropertyType::Text))),
            label: option("label"),
            is_list: role == Role::Label,
        }))
    }

    /// Parses a property with a type, such as `age:int`. The further types of the bulk loaders count only if
    /// `is_for_loader` is set, because `dc:date` or `start:time` is an ordinary name in other files.
    pub fn typed(header: &str, is_for_loader: bool) -> Option<Column> {
        let header = if is_for_loader { enclosed(header.trim_end(), '{', '}').0 } else { header };
        let (name, kind) = header.rsplit_once(':')?;
        let kind = kind.trim().to_ascii_lowercase();
        let (kind, is_array) = kind.strip_suffix("[]").map_or((kind.as_str(), false), |item| (item, true));
        // Gremlin's cardinality says how rows with the same ID are merged.
        let kind = kind.trim_end_matches("(single)").trim_end_matches("(set)");
        let item = PropertyType::named(kind).or(match kind {
            _ if !is_for_loader && !is_array => None,
            "byte" | "short" => Some(PropertyType::Integer),
            "char" | "date" | "time" | "localtime" | "datetime" | "localdatetime" | "duration" | "point" => {
                Some(PropertyType::Text)
            }
            _ => None,
        })?;
        Some(Column::Property(name.to_owned(), Some(ValueType { item, is_array })))
    }

    pub fn text(name: &str) -> Column {
        Column::Property(name.to_owned(), Some(PropertyType::Text.into()))
    }

    pub fn role(&self) -> Option<Role> {
        match self {
            Column::Structure(structure) => Some(structure.role),
            _ => None,
        }
    }

    /// Gives a type to a property that has none.
    pub fn or_type(&self, kind: Option<ValueType>) -> Column {
        match self {
            Column::Property(name, None) => Column::Property(name.clone(), kind),
            other => other.clone(),
        }
    }
}

/// Splits `a(b)` into `a` and `b`. Text that does not end with `close` has an empty second part.
fn enclosed(text: &str, open: char, close: char) -> (&str, &str) {
    text.strip_suffix(close).and_then(|rest| rest.split_once(open)).unwrap_or((text, ""))
}

impl From<PropertyType> for ValueType {
    fn from(item: PropertyType) -> ValueType {
        ValueType { item, is_array: false }
    }
}

impl ValueType {
    pub fn parse(self, name: &str, text: &str) -> Result<Json, String> {
        if !self.is_array {
            return self.item.parse(name, text);
        }
        list_items(text).iter().map(|item| self.item.parse(name, item)).collect()
    }
}

/// Splits a list at its semicolons. Gremlin writes a semicolon inside an item as `\;`.
pub fn list_items(text: &str) -> Vec<String> {
    let mut items: Vec<String> = Vec::new();
    for part in text.split(';') {
        match items.last_mut() {
            Some(last) if last.ends_with('\\') => {
                last.pop();
                last.push(';');
                last.push_str(part);
            }
            _ => items.push(part.to_owned()),
        }
    }
    items
}

impl MapRule {
    pub fn parse(text: &str) -> Result<MapRule, String> {
        let parts = text.rsplit_once('=').filter(|(name, target)| !name.is_empty() && !target.is_empty());
        let (name, target) = parts.ok_or("expected NAME=MEANING, such as user=:ID or Label=name")?;
        let target = match Column::explicit(target).or_else(|| Column::typed(target, true)) {
            Some(column) if !target.starts_with(':') || !matches!(column, Column::Property(..)) => column,
            None if !target.contains(':') => Column::Property(target.to_owned(), None),
            _ => {
                return Err("expected :ID, :LABEL, :START_ID, :END_ID, :TYPE, :IGNORE, or a property \
                            such as zip or zip:string"
                    .to_owned());
            }
        };
        Ok(MapRule { name: name.to_owned(), target })
    }
}

impl Mapping {
    pub fn new(rules: Vec<MapRule>) -> Mapping {
        Mapping { is_used: vec![Cell::new(false); rules.len()], rules }
    }

    pub fn rules(&self) -> &[MapRule] {
        &self.rules
    }

    /// The meaning that the first suitable rule gives to a name. `fits` says which roles the record can have.
    pub fn target(&self, name: &str, fits: &dyn Fn(Role) -> bool) -> Option<&Column> {
        let index =
            self.rules.iter().position(|rule| rule.name == name && rule.target.role().is_none_or(fits))?;
        self.is_used[index].set(true);
        Some(&self.rules[index].target)
    }

    /// Whether a rule gives this role to a name that the record has.
    pub fn provides(&self, role: Role, has: &dyn Fn(&str) -> bool) -> bool {
        self.rules.iter().any(|rule| rule.target.role() == Some(role) && has(&rule.name))
    }

    /// The names of the rules that have not applied to any record.
    pub fn unused(&self) -> Vec<&str> {
        let unused = self.rules.iter().zip(&self.is_used).filter(|(_, is_used)| !is_used.get());
        unused.map(|(rule, _)| rule.name.as_str()).collect()
    }
}
