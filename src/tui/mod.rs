//! # The terminal user interface
//!
//! This crate implements the monitor, `nomad top`. It re-exports the view models of [`nodenomad_view`] that
//! it displays.
//!
//! The monitor is a model-update-view loop, whose update and view steps are pure:
//!
//! ```text
//!   keys, mouse, sizes ─┐                      ┌─> effect: quit, copy, run a command
//!   poller responses ───┴─> app.update(event) ─┤
//!                                              └─> draw(app, area) ─> terminal
//! ```
//!
//! - [`poller`] queries the meta leader once per second, because that node receives the heartbeats of all
//!   members. If the meta leader fails, the client library finds its successor. [`nodenomad_view::view_model`] prepares one
//!   response for display, and [`nodenomad_view::history`] keeps earlier samples.
//! - [`app`] holds the monitor's state. An event changes the state and can request an effect. [`keys`] is the
//!   single table of key bindings, which drives key handling, the bottom line and the `?` help.
//! - [`draw`] renders a frame into a buffer. [`screen`] has one file for each screen, except for
//!   [`heat_map`] and [`key_tree`], which have their own state. [`timeline`] holds the events and the stored history.
//! - The [`command_line`] and the [`dialog`] of an operating key request commands, which [`tasks`] runs through
//!   the [`host`].
//! - [`terminal`] is the only module that accesses the terminal. It restores the terminal on exit, even after
//!   a panic.
//!
//! ## Invariants and what guards each
//!
//! - No terminal size or sequence of events causes a panic, and the selection always stays within its list:
//!   guarded by
//!   `tests::random_events_and_sizes_never_panic`.
//! - Stale data is never shown as current: guarded by `tests::live_frozen_and_stale_look_different`.
//! - An outage is red on every screen, and unknown figures are never shown as zero: guarded by
//!   `tests::incidents::a_lost_quorum_is_red_and_names_the_next_step`.
//! - Every displayed key has an action, and every action is displayed: guarded by
//!   `keys::tests::no_key_has_two_actions_on_one_screen`, `tests::every_key_is_explained`.
//! - The monitor changes nothing unless it was started with `--allow-changes`, and an operating key then asks
//!   for confirmation: guarded by
//!   `tests::changes_need_allow_changes_and_confirmation`.
//! - Every state that a colour indicates is also indicated by a symbol: guarded by
//!   `tests::screens_render_in_ascii_without_colour`.
//!
//! This crate relies on the client library for routing. It does not read the environment, files or arguments
//! (`cmd` does that), and it persists nothing.

#![forbid(unsafe_code)]

pub mod host;
pub mod component;
pub mod effect;
pub mod theme;
pub mod list;
pub mod columns;
pub mod widgets;
pub mod grid;
pub mod tabs;
pub mod keys;
pub mod heat_map;
mod slot;
pub mod key_tree;
pub mod timeline;
pub mod transcript;
pub mod line_editor;
pub mod command_line;
pub mod dialog;
pub mod operations;
pub mod app;
mod header;
pub mod screen;
pub mod draw;
pub mod poller;
pub mod tasks;
pub mod terminal;

#[cfg(test)]
mod tests;
