//! Browsing of keys of every type, for the console, the command line, its completer and the monitor.

pub mod page;
pub mod content;
mod sizes;
pub mod folder;
pub mod text;
