//! Administrative operations.
