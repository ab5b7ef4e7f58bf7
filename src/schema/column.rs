//! The fields of an index, and the values that a row has for them.

use nodenomad_query::Value;

use super::shape::Violation;

/// Maximum number of fields in one index. With more, an entry might not fit in a key.
pub const INDEX_FIELDS_MAX: usize = 4;
/// Maximum number of array items of one row, added up over all indexes. A transaction can then still rewrite a whole
/// page of a migration.
pub const INDEXED_ITEMS_MAX: usize = 128;

static NULL: Value = Value::Null;

/// One field of an index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Column {
    /// The name of a top-level field, followed by those of nested fields.
    pub path: Vec<String>,
    /// Whether the field is an array, and each of its items has an entry.
    pub is_array: bool,
}

impl Column {
    /// Returns the values that are indexed: the items of the array, or else the field's value. A missing field is null.
    pub(crate) fn values<'v>(&self, document: &'v Value) -> &'v [Value] {
        match self.path.iter().try_fold(document, |value, name| value.get(name)).unwrap_or(&NULL) {
            Value::List(items) if self.is_array => items,
            _ if self.is_array => &[],
            value => std::slice::from_ref(value),
        }
    }
}

/// Fails if the arrays among `columns` have more than [`INDEXED_ITEMS_MAX`] items.
pub(crate) fn check_items<'c>(
    columns: impl Iterator<Item = &'c Column>,
    document: &Value,
) -> Result<(), Violation> {
    let mut items = 0;
    for column in columns.filter(|column| column.is_array) {
        items += column.values(document).len();
        if items > INDEXED_ITEMS_MAX {
            let problem = format!("exceeds the limit of {INDEXED_ITEMS_MAX} indexed array items per row");
            return Err(Violation::new(problem).inside(&column.path.join(".")));
        }
    }
    Ok(())
}
