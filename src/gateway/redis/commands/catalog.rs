//! Command lookup across the four command tables.

use std::sync::LazyLock;

use crate::collections;
use crate::command_table::{CommandEntry, CommandIndex, TABLE};
use crate::commands::blocking;
use crate::values;

/// Looks up a command by name, ignoring case.
pub fn find(name: &[u8]) -> Option<&'static CommandEntry> {
    static INDEX: LazyLock<CommandIndex> = LazyLock::new(|| CommandIndex::new(all()));
    INDEX.find(name)
}

/// All supported commands.
pub fn all() -> impl Iterator<Item = &'static CommandEntry> {
    TABLE.iter().chain(collections::TABLE).chain(blocking::TABLE).chain(values::TABLE)
}
