//! Changes the result columns of a plan: expands `value.*`, and requests stored text instead of parsed values.

use std::sync::Arc;

use nodenomad_query::{Expr, Output, Value, json, verbatim};

use super::compile::{Order, Query};
use super::error::QueryError;
use super::index_lookup::Access;
use super::plan::Plan;
use super::select::COLUMNS_MAX;
use super::written::HidingWords;

/// Maximum length of a name that `value.*` expands to, in bytes.
const NAME_MAX_BYTES: usize = 1024;

impl Plan {
    /// Makes the columns that are not computed carry their stored text; see [`verbatim::text`].
    #[doc(hidden)]
    pub fn verbatim(self) -> Plan {
        Plan { is_verbatim: true, ..self }
    }

    /// Parses the sort keys that arrived as text. A text that would be lost is appended to the row, after its position.
    pub(super) fn parse_sort_keys(&self, row: &mut Vec<Value>) -> Result<(), QueryError> {
        let (true, Order::Sorted(keys)) = (self.is_verbatim, &self.query.order) else { return Ok(()) };
        for &(position, ..) in keys {
            let Some(text) = verbatim::text(&row[position]) else { continue };
            let parsed = Value::from_stored(text.as_bytes())?;
            let is_lost = parsed.to_string() != text;
            let stored = std::mem::replace(&mut row[position], parsed);
            if is_lost {
                row.extend([Value::Int(position as i64), stored]);
            }
        }
        Ok(())
    }

    /// Reverses [`Plan::parse_sort_keys`], and removes everything but the result columns.
    pub(super) fn finish_row(&self, row: &mut Vec<Value>) {
        if let Output::Rows(outputs) = &self.query.program.output {
            for text in (outputs.len() + 1..row.len()).step_by(2) {
                if let Value::Int(position) = row[text - 1] {
                    row.swap(position as usize, text);
                }
            }
        }
        row.truncate(self.query.columns.len());
    }

    /// Replaces the column at `position` by one for each field that the query does not already select.
    pub(super) async fn expand_fields(&mut self, position: usize) -> Result<(), QueryError> {
        let mut names = self.field_names().await?;
        let Query { columns, program, order, .. } = &mut self.query;
        let Output::Rows(outputs) = &mut program.output else { unreachable!("`value.*` excludes grouping") };
        let selected = &outputs[..columns.len()];
        names.retain(|name| !selected.iter().any(|it| matches!(it, Expr::Field(field) if field == name)));
        if let Some(name) = names.iter().find(|name| columns.contains(name)) {
            return Err(QueryError::Refused(format!("two columns are named {name}; rename one with AS")));
        }
        if let Order::Sorted(keys) = order {
            keys.iter_mut().filter(|key| key.0 > position).for_each(|key| key.0 = key.0 + names.len() - 1);
        }
        outputs.splice(position..=position, names.iter().cloned().map(Expr::Field));
        columns.splice(position..=position, names);
        Ok(())
    }

    /// Reads the matching rows, and returns their fields in the order of first occurrence.
    async fn field_names(&self) -> Result<Vec<String>, QueryError> {
        let mut query = self.query.clone();
        // The query itself is checked once it reads these fields.
        query.written.hiding = HidingWords::default();
        query.columns = vec![String::new(); 2];
        query.program.output = Output::Rows(vec![Expr::Key, Expr::Document]);
        if !self.is_streamed() {
            query.limit = None;
            query.offset = 0;
        }
        // In key order, the order of the columns does not depend on which shard responds first.
        query.order = Order::Key { descending: matches!(query.order, Order::Key { descending: true }) };
        let client = self.client.clone();
        let plan = Plan {
            client,
            query,
            access: Access::Scan,
            is_verbatim: true,
            observed: Arc::default(),
            options: self.options,
        };
        let mut rows = plan.run();
        let mut names = Vec::new();
        while let Some(batch) = rows.next_batch().await? {
            batch.iter().try_for_each(|row| add_names(&mut names, &row[0], &row[1]))?;
        }
        Ok(names)
    }
}

fn add_names(names: &mut Vec<String>, key: &Value, value: &Value) -> Result<(), QueryError> {
    let mut fits = true;
    let mut add = |name: &str| {
        if fits && !names.iter().any(|known| known == name) {
            names.push(name.to_owned());
            fits = names.len() <= COLUMNS_MAX && name.len() <= NAME_MAX_BYTES;
        }
    };
    match (value, verbatim::text(value)) {
        (Value::Object(fields), _) => fields.keys().for_each(|name| add(name)),
        (_, Some(text)) if text.trim_start().starts_with('{') => {
            json::for_each_field(text.as_bytes(), |name, _| add(name));
        }
        // An export would otherwise lose the value.
        _ => {
            return Err(QueryError::Refused(format!(
                "the value of {key} has no fields; select *, or add WHERE typeof(value) = 'object'"
            )));
        }
    }
    fits.then_some(()).ok_or_else(|| {
        QueryError::Refused(format!(
            "value.* allows {COLUMNS_MAX} fields with names of up to {NAME_MAX_BYTES} bytes; select *"
        ))
    })
}
