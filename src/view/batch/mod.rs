//! The input records of a batch, which `nomad kv batch` and the REST API read in the same way.

pub mod change;
pub mod json;
