//! # What people see on a terminal
//!
//! `nomad top`, the monitor, and below it what it shares with all commands: numbers, bytes, shards, nodes and
//! migrations as people read them.
//!
//! The monitor is a loop of four parts, three of them pure:
//!
//! ```text
//! keys, mouse, sizes ─┐                      ┌─> effect: quit, copy, order
//! answers of the feed ┴─> app.update(event) ─┤
//!                                            └─> draw(app, area) ─> terminal
//! ```
//!
//! - [`feed`] asks the leader of the meta shard once a second, who has heard everybody; if that node dies,
//!   the client library finds its successor. [`picture`] is one answer made ready to be shown, [`trend`] what
//!   came before.
//! - [`app`] is all that the monitor knows; an event changes it and may ask for an effect. [`keys`] is the
//!   one table of keys: it is what is obeyed, what the bottom line shows and what `?` explains.
//! - [`draw`] puts a frame into a buffer; [`screen`] has a file for each of the six.
//! - [`terminal`] alone touches the terminal, and puts it back, also after a panic.
//!
//! ## Invariants and what guards each
//!
//! - No size and no order of events makes it panic, and a selection never leaves its list: guarded by
//!   `tests::whatever_is_typed_at_whatever_size_nothing_breaks`.
//! - What is old is not shown as the present: guarded by `tests::live_frozen_and_stale_look_different`.
//! - Every key that is shown does something, and everything it does is shown: guarded by
//!   `keys::tests::no_key_means_two_things_at_once`, `tests::every_key_is_explained`.
//! - It changes nothing unless it was started with `--allow-changes`, and then asks first: guarded by
//!   `tests::orders_need_leave_and_a_yes`.
//! - Colour says nothing that a sign does not say, too: guarded by
//!   `tests::without_colours_and_letters_beyond_ascii`.
//!
//! Relies on the client library to find whoever can answer. Does not: know the environment, files or
//! arguments (`cmd` does), keep anything after it ends.

// One test reads the processor time through libc.
#![cfg_attr(not(test), forbid(unsafe_code))]

pub mod escape;
pub mod spell;
pub mod view;
pub mod migration;
pub mod look;
pub mod trend;
mod backups;
pub mod picture;
pub mod list;
pub mod columns;
pub mod pen;
pub mod grid;
pub mod graph;
pub mod tabs;
pub mod keys;
pub mod app;
pub mod screen;
pub mod draw;
pub mod feed;
pub mod terminal;

#[cfg(test)]
mod tests;
