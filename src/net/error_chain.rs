//! The chain of an error and its sources.

use std::error::Error;

/// Iterates over an error and then its sources, outermost first.
pub fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |error| (*error).source())
}

/// Formats an error and its sources on one line.
pub fn one_line(error: &dyn Error) -> String {
    let sources = error.source().into_iter().flat_map(causes);
    sources.fold(error.to_string(), |text, source| format!("{text}: {source}"))
}
