//! Selection and sort order for lists whose rows appear, disappear and move.
//!
//! The selection follows its row. If the row disappears, the row that takes its position is selected.

use std::cmp::Ordering;

/// The selection in a list.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cursor {
    id: Option<u64>,
    at: usize,
}

impl Cursor {
    /// Whether a row has been selected explicitly.
    pub fn is_chosen(&self) -> bool {
        self.id.is_some()
    }

    /// Selects the row with this ID, unless a row has been selected explicitly.
    pub fn or(self, id: Option<u64>) -> Cursor {
        Cursor { id: self.id.or(id), ..self }
    }

    /// The index of the selected row in `ids`, or `None` if the list is empty.
    pub fn row(&self, ids: &[u64]) -> Option<usize> {
        let found = self.id.and_then(|id| ids.iter().position(|other| *other == id));
        found.or_else(|| ids.len().checked_sub(1).map(|last| self.at.min(last)))
    }

    /// The ID of the selected row.
    pub fn id(&self, ids: &[u64]) -> Option<u64> {
        self.row(ids).map(|row| ids[row])
    }

    /// Selects a row, or the last row if `row` is out of range.
    pub fn select(&mut self, ids: &[u64], row: usize) {
        self.at = row.min(ids.len().saturating_sub(1));
        self.id = ids.get(self.at).copied();
    }

    /// Moves the selection down by `by` rows, or up if `by` is negative.
    pub fn step(&mut self, ids: &[u64], by: isize) {
        let row = self.row(ids).unwrap_or(0);
        self.select(ids, row.saturating_add_signed(by));
    }
}

/// The sort column and direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sorting {
    pub column: usize,
    pub descending: bool,
}

impl Sorting {
    /// For a table that marks no column as sorted.
    pub const NONE: Sorting = Sorting { column: usize::MAX, descending: false };

    /// Sorts by this column in ascending order.
    pub fn by(column: usize) -> Sorting {
        Sorting { column, descending: false }
    }

    /// Sorts by the next column. All columns except the first are sorted in descending order.
    pub fn next(&mut self, columns: usize) {
        let column = (self.column + 1) % columns.max(1);
        *self = Sorting { column, descending: column != 0 };
    }

    /// Reverses the sort direction.
    pub fn reverse(&mut self) {
        self.descending = !self.descending;
    }

    /// Handles a click on a column header. A second click reverses the direction.
    pub fn choose(&mut self, column: usize) {
        match self.column == column {
            true => self.reverse(),
            false => *self = Sorting { column, descending: column != 0 },
        }
    }

    pub fn apply(self, order: Ordering) -> Ordering {
        if self.descending { order.reverse() } else { order }
    }
}

/// The first row to display, so that the selected row is visible and, if possible, centered.
pub fn first_visible_row(selected: usize, rows: usize, height: usize) -> usize {
    selected.saturating_sub(height / 2).min(rows.saturating_sub(height))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selection_follows_its_row() {
        let mut cursor = Cursor::default();
        assert_eq!((cursor.row(&[]), cursor.id(&[5, 6])), (None, Some(5)));
        cursor.step(&[5, 6, 7], 1);
        assert_eq!(cursor.row(&[9, 8, 7, 6]), Some(3));
        assert_eq!(cursor.id(&[9, 8]), Some(8), "the row is gone, so its replacement is selected");
        cursor.step(&[5, 6, 7], -9);
        assert_eq!(cursor.id(&[5, 6, 7]), Some(5));
        cursor.step(&[5, 6, 7], 9);
        assert_eq!(cursor.id(&[5, 6, 7]), Some(7));
        cursor.step(&[], 1);
        assert_eq!(cursor.row(&[]), None);
    }

    #[test]
    fn selected_row_is_always_visible() {
        for height in 0..7 {
            for selected in 0..20 {
                let first = first_visible_row(selected, 20, height);
                assert!(height == 0 || (first..first + height).contains(&selected), "{height} {selected}");
                assert!(first + height <= 20 || first == 0);
            }
        }
        assert_eq!(first_visible_row(3, 5, 10), 0);
    }
}
