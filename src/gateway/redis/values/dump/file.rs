//! A streaming reader and writer of RDB files, which are also the snapshots that Redis sends to its replicas.
//!
//! A file is a signature with a version, a sequence of records that each start with an opcode or a type byte, and a
//! CRC-64. The reader holds one string at a time, and skips those that are too long to be stored. It verifies the
//! checksum at the end, so a caller that must not act on damaged data reads the file twice.

use std::io::{self, Read, Seek, Write};

use bytes::Bytes;
use nodenomad_resp::number::parse_integer;
use nodenomad_resp::reply::Reply;

use super::decode;
use super::element::Element;
use super::rdb::{self, Reader, Writer, malformed};
use crate::collections::view::CommandError;
use crate::values::budget::Budget;

const SLOT_SIZES: u8 = 244;
const MODULE_DATA: u8 = 247;
const IDLE_TIME: u8 = 248;
const FREQUENCY: u8 = 249;
const PROPERTY: u8 = 250;
const DATABASE_SIZES: u8 = 251;
const EXPIRY_MS: u8 = 252;
const EXPIRY_SECONDS: u8 = 253;
const DATABASE: u8 = 254;
const END: u8 = 255;
/// The bytes from here on are reserved for opcodes.
const FIRST_OPCODE: u8 = 240;
/// The length of the random text after a snapshot that a primary has streamed. `redis-cli --rdb -` prints it too.
const END_MARK_BYTES: usize = 40;
/// The writer collects this much before it writes.
const BUFFER_BYTES: usize = 256 << 10;

/// What the reader finds, in order. The elements of a key come between its `Key` and its `End`.
#[derive(Debug, PartialEq)]
pub enum Record {
    Key {
        database: u64,
        name: Bytes,
    },
    Element(Element),
    End {
        expires_at_ms: Option<u64>,
    },
    /// Takes the place of `End` if the value was not read completely.
    Skipped(Skip),
    /// The code of a function library.
    Library(Bytes),
    /// The database that is selected in the replication stream that follows the file.
    StreamDatabase(u64),
    /// The file is the base of an append-only log, whose other files have the later writes.
    LogBase,
}

#[derive(Debug, PartialEq)]
pub enum Skip {
    Module,
    TooLarge,
}

/// Passes the records of a file to `sink`, until that returns `false`. The error says what is wrong with the file.
pub fn read(file: Box<dyn Read>, sink: &mut dyn FnMut(Record) -> bool) -> Result<(), String> {
    let mut emit =
        |record| if sink(record) { Ok(()) } else { Err(CommandError::reject("reading was stopped")) };
    read_records(&mut Reader::of_file(file), &mut emit).map_err(describe)
}

/// The text of a decoding error.
pub fn describe(error: CommandError) -> String {
    match error {
        CommandError::Rejected(Reply::Error(text)) => text.trim_start_matches("ERR ").to_owned(),
        other => format!("{other:?}"),
    }
}

fn read_records(
    reader: &mut Reader,
    emit: &mut dyn FnMut(Record) -> Result<(), CommandError>,
) -> Result<(), CommandError> {
    reader.version = read_version(reader).ok_or_else(|| CommandError::reject("it has no RDB signature"))?;
    let budget = &mut Budget::default();
    let mut database = 0;
    let mut expires_at_ms = None;
    loop {
        reader.has_skipped = false;
        match reader.byte()? {
            END => return verify_checksum(reader).and_then(|()| verify_end(reader)),
            DATABASE => database = reader.length()?,
            EXPIRY_SECONDS => expires_at_ms = Some(reader.little_endian(4)? * 1000),
            // A negative time has passed.
            EXPIRY_MS => expires_at_ms = Some((reader.little_endian(8)? as i64).max(0) as u64),
            IDLE_TIME => _ = reader.length()?,
            FREQUENCY => _ = reader.byte()?,
            DATABASE_SIZES => _ = (reader.length()?, reader.length()?),
            SLOT_SIZES => _ = (reader.length()?, reader.length()?, reader.length()?),
            MODULE_DATA => skip_module_data(reader, budget)?,
            PROPERTY => {
                let (name, value) = (reader.string(budget)?, reader.string(budget)?);
                let number = parse_integer(&value).and_then(|number| u64::try_from(number).ok());
                match (&name[..], number) {
                    (b"repl-stream-db", Some(number)) => emit(Record::StreamDatabase(number))?,
                    (b"aof-base", Some(1)) => emit(Record::LogBase)?,
                    _ => {}
                }
            }
            rdb::LIBRARY => emit(Record::Library(reader.string(budget)?))?,
            opcode @ FIRST_OPCODE.. => {
                let version = reader.version;
                return Err(CommandError::reject(format!(
                    "unsupported opcode {opcode} of RDB version {version}"
                )));
            }
            encoding => {
                let name = reader.string(budget)?;
                emit(Record::Key { database, name: name.clone() })?;
                let skip = read_value(encoding, reader, emit).map_err(|error| {
                    CommandError::reject(format!("key {}: {}", name.escape_ascii(), describe(error)))
                })?;
                let expires_at_ms = expires_at_ms.take();
                emit(skip.map_or(Record::End { expires_at_ms }, Record::Skipped))?;
            }
        }
    }
}

fn read_version(reader: &mut Reader) -> Option<u16> {
    let signature = reader.take(9).ok()?;
    let digits = signature.strip_prefix(b"REDIS").or_else(|| signature.strip_prefix(b"VALKEY"))?;
    std::str::from_utf8(digits).ok()?.parse().ok()
}

fn read_value(
    encoding: u8,
    reader: &mut Reader,
    emit: &mut dyn FnMut(Record) -> Result<(), CommandError>,
) -> Result<Option<Skip>, CommandError> {
    if encoding == rdb::MODULE {
        return skip_module_data(reader, &mut Budget::default()).map(|()| Some(Skip::Module));
    }
    decode::value(encoding, reader, &mut |element| emit(Record::Element(element)))?;
    Ok(reader.has_skipped.then_some(Skip::TooLarge))
}

/// A module writes its ID, and then values that each start with their kind: an integer, a float, a double or a string.
fn skip_module_data(reader: &mut Reader, budget: &mut Budget) -> Result<(), CommandError> {
    let _id = reader.length()?;
    loop {
        match reader.length()? {
            0 => return Ok(()),
            1 | 2 => _ = reader.length()?,
            3 => _ = reader.take(4)?,
            4 => _ = reader.take(8)?,
            5 => _ = reader.string(budget)?,
            _ => return Err(malformed()),
        }
    }
}

/// A server with `rdbchecksum no` stores 0.
fn verify_checksum(reader: &mut Reader) -> Result<(), CommandError> {
    let computed = reader.checksum;
    let stored = reader.little_endian(8)?;
    if stored == 0 || stored == computed {
        Ok(())
    } else {
        Err(CommandError::reject("its checksum is wrong"))
    }
}

/// An append-only file of Redis 6.2 starts as an RDB file, and continues with the later writes as lines of commands.
fn verify_end(reader: &mut Reader) -> Result<(), CommandError> {
    let left = reader.remainder(END_MARK_BYTES as u64 + 1)?;
    if left.is_empty() || left.len() == END_MARK_BYTES && left.iter().all(u8::is_ascii_graphic) {
        return Ok(());
    }
    Err(CommandError::reject("more data follows its snapshot, as in an append-only file"))
}

/// An empty file.
pub trait Output: Write + Seek {}

impl<T: Write + Seek> Output for T {}

/// Writes a file with the version of Redis 7.2, or with that of Redis 7.4 if a key needs it.
pub struct FileWriter<'a> {
    pub buffer: Writer,
    output: &'a mut dyn Output,
    progress: &'a mut dyn FnMut(u64),
    database: Option<u8>,
    /// The versions that are still possible, each with its checksum, which includes the signature.
    versions: Vec<(u16, u64)>,
}

impl<'a> FileWriter<'a> {
    pub fn new(output: &'a mut dyn Output, progress: &'a mut dyn FnMut(u64)) -> io::Result<FileWriter<'a>> {
        output.write_all(&signature_of(rdb::VERSION))?;
        let versions = [rdb::VERSION, rdb::VERSION_7_4].map(|it| (it, rdb::checksum(0, &signature_of(it))));
        Ok(FileWriter {
            buffer: Writer::default(),
            output,
            progress,
            database: None,
            versions: versions.into(),
        })
    }

    pub fn select(&mut self, database: u8) {
        if self.database.replace(database) != Some(database) {
            self.buffer.raw(&[DATABASE]);
            self.buffer.length(database.into());
        }
    }

    /// Writes what precedes a value.
    pub fn start_key(&mut self, encoding: u8, name: &[u8], expires_at_ms: Option<u64>) {
        if encoding == rdb::HASH_EXPIRING {
            self.versions.retain(|(version, _)| *version >= rdb::VERSION_7_4);
        }
        if let Some(at_ms) = expires_at_ms {
            self.buffer.raw(&[EXPIRY_MS]);
            self.buffer.raw(&i64::try_from(at_ms).unwrap_or(i64::MAX).to_le_bytes());
        }
        self.buffer.raw(&[encoding]);
        self.buffer.string(name);
    }

    pub fn flush_if_full(&mut self) -> io::Result<()> {
        if self.buffer.0.len() < BUFFER_BYTES { Ok(()) } else { self.flush() }
    }

    fn flush(&mut self) -> io::Result<()> {
        let bytes = std::mem::take(&mut self.buffer.0);
        self.versions.iter_mut().for_each(|(_, crc)| *crc = rdb::checksum(*crc, &bytes));
        self.output.write_all(&bytes)?;
        let written = self.output.stream_position()?;
        (self.progress)(written);
        Ok(())
    }

    /// Returns the version of the file.
    pub fn finish(mut self) -> io::Result<u16> {
        self.buffer.raw(&[END]);
        self.flush()?;
        let (version, crc) = self.versions[0];
        self.output.write_all(&crc.to_le_bytes())?;
        self.output.rewind()?;
        self.output.write_all(&signature_of(version)).map(|()| version)
    }
}

fn signature_of(version: u16) -> Vec<u8> {
    format!("REDIS{version:04}").into_bytes()
}

/// Files that real servers have saved after the same commands. Redis 6.2 lacks functions, and field expiry needs 7.4.
pub const SAMPLES: [(&str, &[u8]); 5] = [
    ("redis-6.2", include_bytes!("fixtures/redis-6.2.rdb")),
    ("redis-7.2", include_bytes!("fixtures/redis-7.2.rdb")),
    ("redis-7.4", include_bytes!("fixtures/redis-7.4.rdb")),
    ("redis-8.8", include_bytes!("fixtures/redis-8.8.rdb")),
    ("valkey-9.1", include_bytes!("fixtures/valkey-9.1.rdb")),
];

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::io::{Cursor, repeat};

    use super::*;

    fn records(file: impl Read + 'static) -> Result<Vec<Record>, String> {
        let mut records = Vec::new();
        read(Box::new(file), &mut |record| {
            records.push(record);
            true
        })?;
        Ok(records)
    }

    #[test]
    fn files_of_real_servers_have_the_same_keys() {
        const TIME: Option<u64> = Some(4_102_444_800_000);
        for (release, file) in SAMPLES {
            let all = records(file).unwrap();
            let mut values: BTreeMap<String, Vec<&Record>> = BTreeMap::new();
            let mut current = String::new();
            for record in &all {
                match record {
                    Record::Key { database, name } => current = format!("{database}/{}", name.escape_ascii()),
                    _ => values.entry(current.clone()).or_default().push(record),
                }
            }
            let has = |key: &str, element| values[key].contains(&&Record::Element(element));
            assert_eq!(values["0/string"][1], &Record::End { expires_at_ms: TIME }, "{release}");
            assert_eq!(values["1/other"][1], &Record::End { expires_at_ms: None }, "{release}");
            assert!(has("0/list", Element::Item("300".into())), "{release}");
            assert!(has("0/ints", Element::Member("2".into())), "{release}");
            assert!(has("0/set", Element::Member("a".into())), "{release}");
            assert!(has("0/zset", Element::Scored("a".into(), 1.5)), "{release}");
            let field_time = TIME.filter(|_| release >= "redis-7.4");
            for key in ["0/small", "0/large"] {
                assert!(has(key, Element::Field("a".into(), "1".into(), field_time)), "{release} {key}");
            }
            // Two entries, the counters, a group, a consumer, a pending entry and the end.
            assert_eq!(values["0/stream"].len(), 7, "{release}");
            let has_library = all.iter().any(|record| matches!(record, Record::Library(_)));
            assert_eq!(has_library, release != "redis-6.2");
        }
    }

    #[test]
    fn truncated_and_altered_files_are_refused() {
        let (_, file) = SAMPLES[3];
        for at in 0..file.len() {
            assert!(records(&file[..at]).is_err(), "truncated at {at}");
            let mut altered = file.to_vec();
            altered[at] ^= 0x10;
            assert!(records(Cursor::new(altered)).is_err(), "altered at {at}");
        }
    }

    #[test]
    fn oversized_strings_and_values_of_modules_are_skipped() {
        let start = &b"REDIS0011\x00\x01a\x80\x01\x20\x00\x00"[..];
        let rest = &b"\x07\x01m\x09\x02\x01\x05\x01x\x00\x00\x01b\x01c\xff\0\0\0\0\0\0\0\0"[..];
        let key = |name: &'static str| Record::Key { database: 0, name: name.into() };
        let expected = [
            key("a"),
            Record::Skipped(Skip::TooLarge),
            key("m"),
            Record::Skipped(Skip::Module),
            key("b"),
            Record::Element(Element::String("c".into())),
            Record::End { expires_at_ms: None },
        ];
        assert_eq!(records(start.chain(repeat(0).take(18 << 20)).chain(rest)).unwrap(), expected);
        let error = records(&b"REDIS0014\x1c\x01k"[..]).unwrap_err();
        assert_eq!(error, "key k: unsupported encoding: type 28 of RDB version 14");
    }
}
