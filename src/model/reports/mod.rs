//! Status reports and diagnostics: the present state and its explanation, past load and events, and the checkers of
//! client histories.

pub mod state;
pub mod can_stop;
pub mod why;
pub mod latency;
pub mod client_table;
pub mod load_history;
pub mod capacity;
pub mod timeline;
pub mod job_summary;
pub mod history_checker;
