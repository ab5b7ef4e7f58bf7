//! The state of decoding one value: where its bytes come from, and where its elements go.

use bytes::Bytes;
use nodenomad_model::data::collection::stream::Id;

use super::element::Element;
use super::rdb::Reader;
use crate::collections::view::CommandError;
use crate::values::budget::Budget;

/// A reader of [`super::packed`].
pub type Unpack = fn(Bytes, &mut Budget) -> Result<Vec<Bytes>, CommandError>;

pub struct Input<'a> {
    pub reader: &'a mut Reader,
    pub budget: Budget,
    /// An error ends the decoding.
    pub sink: &'a mut dyn FnMut(Element) -> Result<(), CommandError>,
}

impl Input<'_> {
    /// Passes an element on. Once a string has been skipped, the rest of the value is only read past.
    pub fn emit(&mut self, element: Element) -> Result<(), CommandError> {
        if self.reader.has_skipped { Ok(()) } else { (self.sink)(element) }
    }

    pub fn string(&mut self) -> Result<Bytes, CommandError> {
        self.reader.string(&mut self.budget)
    }

    /// Reads a string that packs a sequence. Returns `None` once a string has been skipped.
    pub fn packed(&mut self, unpack: Unpack) -> Result<Option<Vec<Bytes>>, CommandError> {
        let string = self.string()?;
        if self.reader.has_skipped { Ok(None) } else { unpack(string, &mut self.budget).map(Some) }
    }

    /// Reads a stream ID that is stored as two lengths.
    pub fn id(&mut self) -> Result<Id, CommandError> {
        Ok(Id { ms: self.reader.length()?, sequence: self.reader.length()? })
    }

    pub fn skip_numbers(&mut self, count: usize) -> Result<(), CommandError> {
        (0..count).try_for_each(|_| self.reader.length().map(drop))
    }
}
