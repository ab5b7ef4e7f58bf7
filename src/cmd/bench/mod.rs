//! # `nomad bench`: a load generator that measures throughput and latency
//!
//! | file | purpose |
//! |---|---|
//! | `workload` | the operation mix of each workload |
//! | `zipfian`, `key_chooser` | key distributions |
//! | `keys`, `value` | key names; checksummed values that identify the write that produced them |
//! | `pacer` | open-loop and closed-loop scheduling, and the start time of each latency measurement |
//! | `worker`, `transactions`, `watch` | one client: executes operations, transactions or watched writes, and checks the responses |
//! | `tally`, `report` | counts and histograms per client and in total; text and JSON output |
//! | `ledger`, `verify` | a record of acknowledged writes; the check that none was lost |
//! | `history` | a record of all requests and responses; the linearizability check |
//! | `available` | committed and accepted writes on a prefix with `writes=available`; the check of its counters |
//! | `load`, `status_line` | preloading of keys; the progress line shown during a run |
//! | `graph` | `nomad bench graph`, which has its own options and report |
//! | `options`, `run` | the command |
//! | `redis` | the same benchmark over the Redis protocol |
//!
//! Clients are tasks that share one [`Client`](nodenomad_client::Client), or a few. The benchmark often runs
//! on the same machine as the cluster, so it keeps its own overhead low. Each client has its own histograms
//! and random number generator. The clients share counters and, in verified runs, the ledger.
//!
//! Guarantees: keys outside the prefix are not touched. An operation reported as an error changed nothing;
//! unknown outcomes are counted separately. With a fixed rate, queueing time counts as latency. The command
//! does not compare or store results.

pub mod zipfian;
pub mod workload;
pub mod key_chooser;
pub mod keys;
pub mod value;
pub mod pacer;
pub mod tally;
pub mod ledger;
pub mod history;
pub mod available;
pub mod load;
pub mod worker;
pub mod transactions;
pub mod watch;
pub mod status_line;
pub mod verify;
pub mod report;
pub mod graph;
pub mod options;
pub mod run;
pub mod redis;

pub use options::Bench;
