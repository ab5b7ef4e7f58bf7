//! Refuses a statement in which `key`, `value` or an alias without `AS` hides a field of the rows.
//!
//! Rows need no schema, so only they show which fields exist. A query checks each page before it returns any of its rows.
//! For rows with the field `Value`, `ORDER BY Value` fails, while `ORDER BY "Value"` and `ORDER BY value()` do not.

use futures_util::TryStreamExt;

use nodenomad_client::{Client, Error, RangeQuery};
use nodenomad_query::{Observations, describe_hidden, json};

use super::compile::{Query, uses_field};
use super::error::QueryError;
use super::key_ranges::{narrow, with_prefix};
use super::written::HidingWords;

impl Query {
    /// Fails if the statement hides a field that the shards have seen.
    pub(super) fn check_observed(&self, observed: &Observations) -> Result<(), QueryError> {
        let mut fields = observed.present.iter().filter(|path| path.len() == 1);
        fields.try_for_each(|path| self.check_field(&path[0]))
    }

    /// Fails if the statement hides a field of the first row under its prefix, if the user can read that row.
    pub(super) async fn check_first_row(&self, client: &Client) -> Result<(), QueryError> {
        if self.written.hiding.columns.is_empty() && self.written.hiding.aliases.is_empty() {
            return Ok(());
        }
        let first = RangeQuery { limit: Some(1), ..RangeQuery::new(with_prefix(self.prefix.as_bytes())) };
        let row = match client.range(first).try_next().await {
            Err(Error::Forbidden(_)) => None,
            row => row?,
        };
        let mut fields = Vec::new();
        json::for_each_field(&row.map(|row| row.value).unwrap_or_default(), |name, _| {
            fields.push(name.to_owned())
        });
        fields.iter().try_for_each(|field| self.check_field(field))
    }

    fn check_field(&self, field: &str) -> Result<(), QueryError> {
        let HidingWords { columns, aliases } = &self.written.hiding;
        // A statement that returns both the column and the field distinguishes them.
        let is_read = || self.program.exprs().into_iter().any(|expr| uses_field(expr, field));
        for (word, is_computed) in columns.iter().filter(|(word, _)| word.eq_ignore_ascii_case(field)) {
            if (*is_computed || !is_read()) && !(word == "key" && self.selects_keys()) {
                return Err(QueryError::Refused(describe_hidden(field)));
            }
        }
        if aliases.iter().any(|alias| alias == field) && !is_read() {
            return Err(QueryError::Refused(format!(
                "{field} is ambiguous: write a comma before it for the field, or AS for an alias"
            )));
        }
        Ok(())
    }

    /// A condition that selects a part of the prefix shows that `key` means the row's key.
    fn selects_keys(&self) -> bool {
        let ranges = narrow(&self.prefix, self.program.filter.as_ref());
        !ranges.is_empty() && ranges != narrow(&self.prefix, None)
    }
}
