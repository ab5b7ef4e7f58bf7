//! The fuzz target of the backup reader: chunks, which also hold the log, and manifests.

use bytes::Bytes;
use nodenomad_client::StoredRow;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::row::RowKind;

use super::chunk::{ChunkReader, ChunkWriter};
use super::manifest::{self, Manifest};

/// Reads the input as a chunk, as the rows of a block with a valid checksum, and as a manifest. Any input
/// that is accepted must survive a round trip.
///
/// # Panics
///
/// If the reader has a bug.
pub fn files(input: &[u8]) {
    for chunk in [Bytes::copy_from_slice(input), ChunkWriter::from_raw_block(input)] {
        let rows: Vec<StoredRow> = read(chunk).collect();
        assert!(read(write(&rows)).eq(rows));
    }
    if let Ok(manifest) = Manifest::from_json(input) {
        let _ = (manifest.check(), manifest.rows(), manifest.bytes(), manifest.stored_bytes());
        assert_eq!(Manifest::from_json(&manifest.to_json()), Ok(manifest));
    }
}

pub fn samples() -> Vec<Vec<u8>> {
    let (first, end) = manifest::user_key_bounds();
    let row = StoredRow {
        key: first.clone(),
        value: Some(Bytes::from_static(b"value")),
        stamp: Timestamp(7),
        expires_at_ms: Some(300),
        kind: RowKind::from_number(0),
    };
    let chunks = vec![manifest::ChunkRef { id: "t".into(), bytes: 9, blake3: "00".into() }];
    let part = manifest::BackupPart { start: first, end, at: row.stamp, rows: 1, bytes: 6, tiles: chunks };
    let parts = serde_json::to_string(&[&part, &part]).expect("all keys are strings");
    let manifest = format!(
        r#"{{"form":1,"id":"i","cluster":"c","at":"7","complete":true,"began_at_ms":1,"ended_at_ms":2,
            "program":"p","written_bytes":3,"parts":{parts}}}"#
    );
    let rest = b"b\x07\0\0\0\0\0\0\0\x09\x01v\x01\x01\x01c\x08\0\0\0\0\0\0\0";
    let block = [&[0x0c, 0, 2, row.key.as_bytes()[0]], &rest[..]].concat();
    vec![write(&[row]).to_vec(), block, manifest.into_bytes()]
}

/// The rows before the first error.
fn read(chunk: Bytes) -> impl Iterator<Item = StoredRow> {
    ChunkReader::new(chunk, None).into_iter().flatten().map_while(Result::ok)
}

fn write(rows: &[StoredRow]) -> Bytes {
    let mut writer = ChunkWriter::new(None);
    rows.iter().for_each(|row| writer.push(row));
    writer.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_sample_is_accepted() {
        let [chunk, block, manifest] = samples().try_into().unwrap();
        assert_eq!((read(chunk.into()).count(), read(ChunkWriter::from_raw_block(&block)).count()), (1, 2));
        assert_eq!(Manifest::from_json(&manifest).unwrap().rows(), 2);
    }
}
