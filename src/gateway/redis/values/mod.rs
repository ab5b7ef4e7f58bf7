//! Commands that interpret or convert whole values: bitmaps and HyperLogLogs in strings, locations in sorted
//! sets, sorting, and serialization. They add no stored format.
//!
//! Like [`crate::collections`], they run on a write buffer, never wait for I/O, and are restarted when they
//! need rows that are not in memory.

pub mod budget;
mod bitmaps;
mod bitfield;
pub(crate) mod hyperloglog;
pub mod lcs;
mod geo;
pub mod sort;
pub(crate) mod dump;
mod stored_size;

use std::sync::LazyLock;

use Command::*;
use bytes::Bytes;
use nodenomad_resp::reply::Reply;

use crate::collections::view::{AttemptError, KeyView, attempt};
use crate::collections::{self, CommandContext};
use crate::command_table::{
    ALL, Command, CommandEntry, CommandIndex, KeyAccess, KeyPositions, NONE, ONE, TWO, entry,
};

/// The commands of this module, sorted by name.
pub const TABLE: &[CommandEntry] = &[
    entry("bitcount", Bitcount, -2, ONE, KeyAccess::Read),
    entry("bitfield", Bitfield, -2, ONE, KeyAccess::ReadWrite),
    entry("bitfield_ro", BitfieldRo, -2, ONE, KeyAccess::Read),
    entry("bitop", Bitop, -4, KeyPositions(2, -1, 1), KeyAccess::ReadWrite),
    entry("bitpos", Bitpos, -3, ONE, KeyAccess::Read),
    entry("dump", Dump, 2, ONE, KeyAccess::Read),
    entry("geoadd", Geoadd, -5, ONE, KeyAccess::Write),
    entry("geodist", Geodist, -4, ONE, KeyAccess::Read),
    entry("geohash", Geohash, -2, ONE, KeyAccess::Read),
    entry("geopos", Geopos, -2, ONE, KeyAccess::Read),
    entry("georadius", Georadius, -6, ONE, KeyAccess::ReadWrite),
    entry("georadius_ro", GeoradiusRo, -6, ONE, KeyAccess::Read),
    entry("georadiusbymember", Georadiusbymember, -5, ONE, KeyAccess::ReadWrite),
    entry("georadiusbymember_ro", GeoradiusbymemberRo, -5, ONE, KeyAccess::Read),
    entry("geosearch", Geosearch, -7, ONE, KeyAccess::Read),
    entry("geosearchstore", Geosearchstore, -8, TWO, KeyAccess::ReadWrite),
    entry("getbit", Getbit, 3, ONE, KeyAccess::Read),
    entry("lcs", Lcs, -3, TWO, KeyAccess::Read),
    entry("memory", Memory, -2, NONE, KeyAccess::Read),
    entry("pfadd", Pfadd, -2, ONE, KeyAccess::Write),
    entry("pfcount", Pfcount, -2, ALL, KeyAccess::Read),
    entry("pfmerge", Pfmerge, -2, ALL, KeyAccess::ReadWrite),
    entry("restore", Restore, -4, ONE, KeyAccess::Write),
    entry("setbit", Setbit, 4, ONE, KeyAccess::ReadWrite),
    entry("sort", Sort, -2, ONE, KeyAccess::ReadWrite),
    entry("sort_ro", SortRo, -2, ONE, KeyAccess::Read),
];

/// Looks up a command by name, ignoring case.
pub fn find(name: &[u8]) -> Option<&'static CommandEntry> {
    static INDEX: LazyLock<CommandIndex> = LazyLock::new(|| CommandIndex::new(TABLE));
    INDEX.find(name)
}

/// Whether the command accesses a single key and stores nothing but a string, as the memory tier requires.
pub fn fits_one_string(command: Command, args: &[Bytes]) -> bool {
    matches!(command, Bitcount | Bitfield | BitfieldRo | Bitpos | Dump | Getbit | Pfadd | Setbit)
        || command == Pfcount && args.len() == 2
}

/// Executes a command whose arity has been validated.
///
/// # Errors
///
/// If rows must be read first. The caller reads them and repeats the call.
pub fn run(
    entry: &CommandEntry,
    args: &[Bytes],
    view: &mut dyn KeyView,
    context: CommandContext,
) -> Result<Reply, AttemptError> {
    attempt(view, |keys| {
        keys.prefetch(collections::keys(entry, args))?;
        match entry.command {
            Setbit => bitmaps::set(args, keys),
            Getbit => bitmaps::get(args, keys),
            Bitcount => bitmaps::count(args, keys),
            Bitpos => bitmaps::position(args, keys),
            Bitop => bitmaps::combine(args, keys),
            Bitfield | BitfieldRo => bitfield::run(entry.command, args, keys),
            Pfadd => hyperloglog::add(args, keys),
            Pfcount => hyperloglog::count(args, keys),
            Pfmerge => hyperloglog::merge(args, keys),
            Lcs => lcs::run(args, keys),
            Sort | SortRo => sort::run(entry.command, args, keys),
            Dump => dump::dump(args, keys),
            Restore => dump::restore(args, keys, context.now_ms, context.step),
            Memory => stored_size::run(args, keys),
            command => geo::run(command, args, keys),
        }
    })
}
