//! The node as a whole.
//!
//! [`start`] wires the components together, [`running`] stops them, and [`server`] runs a node on real hardware. [`worker`]
//! supervises background tasks such as the [`scrubber`], [`http`] serves the probes, and [`inspect`] checks the files of a
//! stopped node.

pub mod file_check;
pub mod early_reports;
pub mod http;
pub mod running;
pub mod worker;
pub mod scrubber;
pub(super) mod conversion;
pub mod start;
pub mod inspect;
pub mod server;
