//! # The command-line interface
//!
//! Each command has its own file, and the doc comments on its arguments are its help text. This is the only
//! crate that accesses the home directory. Apart from the credentials of a bucket, which `backup` reads, it is also
//! the only one that reads the environment. It sets up nodes and clients and displays their results.
//!
//! A command parses its arguments into types, connects (only [`cluster::session`] knows how), calls the client
//! library, and prints through [`output::ui`]: results go to stdout, everything else to stderr. It ends with an
//! [`output::exit::Exit`], or with a [`output::failure::Failure`] that states what failed, the cause and a hint. Flags
//! override the environment (`NODENOMAD_*`), the environment overrides files, and files override defaults.
//!
//! Guarantees: exit codes 2, 3, 4 and 5 mean that nothing changed, and 6 means that the outcome is unknown.
//! JSON field names are stable; human-readable output is not. Input from files, lines and arguments is
//! bounded in size. Output to a terminal is escaped, so data cannot inject control sequences.
//!
//! Relies on `client` for outcomes and retries, and on `node` for serving. Does not retry or route requests. Its
//! only state is the context files and the open transactions of `nomad txn`.

pub mod output;
pub mod input;
pub mod cluster;
pub mod job;
pub mod range;
pub mod kv;
pub mod collections;
pub mod query;
pub mod view;
pub mod feed;
pub mod txn;
pub mod lock;
pub mod meta;
pub mod config;
pub mod upgrade;
pub mod backup;
pub mod schema;
pub mod graph;
pub mod restore;
pub mod outbox;
pub mod recover;
pub mod status;
pub mod shard;
pub mod migrate;
pub mod undo;
pub mod class;
pub mod node;
pub mod ring;
pub mod why;
pub mod token;
pub mod rescue;
pub mod access;
pub mod user;
pub mod role;
pub mod clients;
pub mod cert;
pub mod encryption;
pub mod redis;
pub mod audit;
pub mod events;
pub mod login;
pub mod context;
pub mod debug;
pub mod completions;
pub mod doctor;
pub mod help;
pub mod man;
pub mod version;
mod usage;
pub mod tab_completion;
pub mod shell;
pub mod top;
pub mod serve;
pub mod health;
pub mod up;
pub mod demo;
pub mod console;
pub mod bench;
pub mod cli;
pub mod decoders;
pub mod entry;

pub use cli::command;
pub use entry::main;
