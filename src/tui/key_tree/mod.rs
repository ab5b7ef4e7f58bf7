//! The key browser: one folder at a time, next to the content of the selected key or to the largest folders.
//!
//! [`KeyTree`] is pure, and states which data it needs. The [`Loader`] fetches that data. Each response repeats its
//! request, so the response to an abandoned request is ignored. The tree holds only a window of entries around the
//! selection and one value, whatever the size of the folder.
//!
//! The loader polls the window for changes. A watch would skip the memory tier, and would transfer every write below
//! the folder.

mod requests;
mod edit;
mod ranking;
mod state;
mod render;
mod loader;

pub use loader::Loader;
pub use requests::Update;
pub use state::KeyTree;

#[cfg(test)]
pub(crate) mod tests;
