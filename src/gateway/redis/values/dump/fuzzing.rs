//! The fuzz target for RDB files: the reader, and the writer that stores what was read.

use std::io::Cursor;

use bytes::Bytes;
use nodenomad_resp::reply::Reply;

use super::element;
use super::file::{Record, SAMPLES, read};
use crate::collections::view::{MemoryView, attempt};

/// Stores each element as soon as it is read, as the import of a snapshot does before it has seen the checksum.
pub fn file(bytes: &[u8]) {
    let key = Bytes::from_static(b"key");
    let mut view = MemoryView::default();
    _ = read(Box::new(Cursor::new(bytes.to_vec())), &mut |record| {
        let Record::Element(element) = record else {
            view.clear();
            return true;
        };
        let stored = attempt(&mut view, |keys| element::append(keys, &key, &[element]).map(|()| Reply::OK));
        stored.expect("the writer stores only valid collections") == Reply::OK
    });
}

pub fn samples() -> Vec<Vec<u8>> {
    SAMPLES.iter().map(|(_, file)| file.to_vec()).collect()
}
