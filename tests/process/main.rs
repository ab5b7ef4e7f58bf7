//! Tests that start the `nomad` executable: real processes, sockets and files.
//!
//! Each topic is a module of this one program, so `support` is compiled once and the library is linked once.
//! To run one topic, name its module: `cargo test --test process durability::`.

mod support;

mod available_writes;
mod backup_mistakes;
mod certificates;
mod chaos;
mod cli;
mod cli_access;
mod cli_backup;
mod cli_browse;
mod cli_cluster;
mod cli_console;
mod cli_demo;
mod cli_export;
mod cli_import;
mod cli_jobs;
mod cli_language;
mod cli_lock;
mod cli_login;
mod cli_mistakes;
mod cli_migrate;
mod cli_scrub;
mod cli_sizes;
mod cli_temporary;
mod cli_terminal;
mod cli_top;
mod cli_txn;
mod cli_undo;
mod cli_up;
mod diagnostics;
mod documentation;
mod durability;
mod encryption;
mod examples;
mod findings;
mod formation;
mod full_disk;
mod gateway_interface;
mod gateway_tls;
mod graph;
mod history;
mod hostile;
mod idle_cost;
mod membership_mistakes;
mod migration_crashes;
mod node_names;
mod partial_backup;
mod probes;
mod read_backup;
mod redis;
mod redis_types;
mod revocation;
mod salvage;
mod saved_files;
mod secrecy;
mod soak;
#[cfg(target_os = "linux")]
mod tcp_tunnel;
mod travel;
mod upgrade;
mod upgrade_power_cuts;
