//! Scheduling decisions: where replicas and leaders belong, and when shards are split and merged.
//!
//! | decision | modules |
//! |---|---|
//! | what starts in a round, by the rules below | [`planner`]; [`ledger`] has the shards that it leaves alone |
//! | the target placement of replicas | [`ring`] and [`assign`]; [`voters`] is their number |
//! | the next change of replicas | [`placement`], and [`balance`] for load and size; [`forecast`] predicts the effects |
//! | leaders | [`leadership`], [`fitness`] and [`workload`] |
//! | splits and merges | [`sizing`]; [`shard_size`] and [`log_retention`] have the limits of large shards |
//! | the tier of idle shards | [`tiering`] |
//! | whether a node has failed | [`silence`] |
//! | which nodes can join or leave | [`formation`] and [`membership`] |
//! | the CPU time of a node's background work | [`background`] |

pub mod silence;
pub mod ring;
pub mod assign;
pub mod voters;
pub mod shard_size;
pub mod log_retention;
pub mod placement;
pub mod ledger;
pub mod fitness;
pub mod leadership;
pub mod workload;
pub mod sizing;
pub mod tiering;
pub mod membership;
pub mod formation;
pub mod forecast;
pub mod balance;
pub mod planner;
pub mod background;
