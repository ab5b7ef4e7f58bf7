//! Human-readable diagnostics for `nomad why txn`: why a transaction was aborted, or has not committed yet.
//!
//! The functions are pure. Guarantees: the explanation of a waiting or aborted transaction states the cause
//! and what would help.

use crate::clock::time::Timestamp;
use crate::data::key::Key;
use crate::id::{NodeId, ShardId};
use crate::shard::txn::{LOCK_LIMIT_MS, TransactionName};

/// Maximum number of keys that are listed individually.
const NAMED_MAX: usize = 4;
/// Maximum number of bytes of a key that are displayed.
const KEY_SHOWN_MAX: usize = 60;

/// The status of a transaction, as its primary shard reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TxnState {
    /// The transaction committed at this timestamp.
    Committed(Timestamp),
    /// The transaction was aborted.
    Aborted,
    /// The transaction has neither committed nor aborted.
    Undecided,
    /// The transaction is so old that its outcome is no longer recorded.
    Forgotten,
    /// The primary shard does not respond.
    NobodyTells {
        /// The primary shard, if it is known.
        shard: Option<ShardId>,
    },
}

/// The reason why a transaction was aborted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AbortReason {
    /// This key changed after the transaction read it.
    Changed(Key),
    /// Another transaction was writing this key, or had it in its read set.
    Held(Key),
    /// The condition of a write did not hold.
    Condition,
    /// The coordinator was unresponsive for longer than the lock timeout.
    Silent,
    /// A participating shard could not be reached in time.
    Unreachable,
    /// A shard rejected one of the transaction's operations.
    Refused,
}

/// The locks that a transaction holds in one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockSummary {
    /// The shard that holds the locks.
    pub shard: ShardId,
    /// The first locked key.
    pub first: Key,
    /// The number of locked keys.
    pub keys: u64,
    /// How long the locks have been held, in milliseconds.
    pub held_ms: u64,
}

/// All that is known about a transaction, from which its explanation is generated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TxnFacts {
    /// The transaction's status.
    pub state: TxnState,
    /// The node that coordinates the transaction, if any.
    pub carried_out_by: Option<NodeId>,
    /// The keys whose shards have been sent a request and have not responded yet.
    pub awaited: Vec<Key>,
    /// The keys that the transaction is waiting for, each with the transaction that holds its lock.
    pub waits: Vec<(Key, TransactionName)>,
    /// The locks that the transaction holds, by shard.
    pub locks: Vec<LockSummary>,
    /// Why the transaction was aborted; `None` if it was not aborted or the reason is no longer recorded.
    pub because: Option<AbortReason>,
}

impl TxnFacts {
    /// Creates the facts for a transaction of which only the status is known.
    pub fn new(state: TxnState) -> TxnFacts {
        TxnFacts {
            state,
            carried_out_by: None,
            awaited: Vec::new(),
            waits: Vec::new(),
            locks: Vec::new(),
            because: None,
        }
    }

    /// Returns the explanation as a list of sentences.
    pub fn sentences(&self) -> Vec<String> {
        let mut sentences = match self.state {
            TxnState::Committed(_) => {
                vec!["The transaction is committed: all its writes were applied.".to_owned()]
            }
            TxnState::Aborted => {
                vec![format!("The transaction was aborted, and nothing changed: {}.", self.reason())]
            }
            TxnState::Forgotten => vec![
                "The transaction is so old that its outcome is no longer recorded: read the keys that it \
                 would have written."
                    .to_owned(),
            ],
            TxnState::Undecided => self.describe_undecided(),
            TxnState::NobodyTells { shard } => {
                let mut sentences = vec![describe_unresponsive_primary(shard)];
                sentences.extend(self.describe_undecided());
                sentences
            }
        };
        sentences.extend(self.locks.iter().map(LockSummary::sentence));
        sentences
    }

    fn reason(&self) -> String {
        match &self.because {
            Some(AbortReason::Changed(key)) => {
                format!("{} had changed since it was read. A retry may succeed", display_key(key))
            }
            Some(AbortReason::Held(key)) => {
                format!("another transaction held {} first. A retry may succeed", display_key(key))
            }
            Some(AbortReason::Condition) => "the condition of a write did not hold".to_owned(),
            Some(AbortReason::Silent) => format!(
                "its coordinator had failed, or had not responded for {} s. A retry may succeed",
                LOCK_LIMIT_MS / 1000
            ),
            Some(AbortReason::Unreachable) => {
                "a shard was not reached in time. Run nomad doctor to find the cause".to_owned()
            }
            Some(AbortReason::Refused) => "one of its operations was rejected".to_owned(),
            None => "the reason is no longer recorded".to_owned(),
        }
    }

    /// Explains the state of an undecided transaction.
    fn describe_undecided(&self) -> Vec<String> {
        let Some(node) = self.carried_out_by else {
            return vec![match self.locks.is_empty() {
                true => {
                    "The transaction is undecided and has no coordinator: it has not arrived yet, or never \
                     will."
                        .to_owned()
                }
                false => format!(
                    "The transaction has lost its coordinator. Its locks are released at most {} s after that.",
                    LOCK_LIMIT_MS / 1000 + 1
                ),
            }];
        };
        let mut sentences = vec![format!("{node} coordinates the transaction.")];
        sentences.extend(self.waits.iter().map(|(key, holder)| {
            format!(
                "It is waiting for {}, which another transaction holds: nomad why txn {holder}",
                display_key(key)
            )
        }));
        if !self.awaited.is_empty() && self.waits.is_empty() {
            let mut keys: Vec<String> = self.awaited.iter().take(NAMED_MAX).map(display_key).collect();
            if self.awaited.len() > NAMED_MAX {
                keys.push(format!("{} more", self.awaited.len() - NAMED_MAX));
            }
            sentences.push(format!(
                "It is waiting for a response from the shards that own {}.",
                keys.join(" and ")
            ));
        }
        sentences
    }
}

impl LockSummary {
    fn sentence(&self) -> String {
        let more = match self.keys {
            0 | 1 => String::new(),
            keys => format!(" and {} more", keys - 1),
        };
        format!(
            "It has locked {}{more} in {}, for {} ms now.",
            display_key(&self.first),
            self.shard,
            self.held_ms
        )
    }
}

/// Reports that the primary shard does not respond, with a command that shows why.
fn describe_unresponsive_primary(shard: Option<ShardId>) -> String {
    let subject = "The primary shard of the transaction";
    match shard {
        Some(shard) => format!("{subject} ({shard}) does not respond: nomad why shard {shard}"),
        None => format!("{subject} could not be identified. Check the cluster: nomad doctor"),
    }
}

/// Formats a key's name for display, with unprintable bytes escaped and long names truncated.
fn display_key(key: &Key) -> String {
    let text = key.name().escape_ascii().to_string();
    match text.len() > KEY_SHOWN_MAX {
        true => format!("{}...", &text[..KEY_SHOWN_MAX]),
        false => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::txn::TxnId;

    fn key(name: &str) -> Key {
        Key::from_name(name.as_bytes()).unwrap()
    }

    fn explain(facts: &TxnFacts) -> String {
        let sentences = facts.sentences();
        let ends_well = |sentence: &String| sentence.ends_with('.') || sentence.contains("nomad ");
        assert!(sentences.iter().all(ends_well), "{sentences:?}");
        sentences.join("\n")
    }

    #[test]
    fn waiting_transaction_names_the_lock_holder() {
        let holder = TransactionName::new(TxnId::default(), key("home"));
        let mut facts = TxnFacts { carried_out_by: Some(NodeId(2)), ..TxnFacts::new(TxnState::Undecided) };
        facts.awaited = ["a", "b", "c", "d", "e", "f"].map(key).to_vec();
        assert!(explain(&facts).ends_with("from the shards that own a and b and c and d and 2 more."));
        facts.waits = vec![(key("k\n"), holder.clone())];
        facts.locks = vec![LockSummary { shard: ShardId(3), first: key("l"), keys: 3, held_ms: 70 }];
        assert_eq!(
            explain(&facts),
            format!(
                "n2 coordinates the transaction.\nIt is waiting for k\\n, which another transaction holds: \
                 nomad why txn {holder}\nIt has locked l and 2 more in s3, for 70 ms now."
            )
        );
    }

    #[test]
    fn unknown_primary_shard_gets_a_runnable_hint() {
        let sentences = TxnFacts::new(TxnState::NobodyTells { shard: None }).sentences();
        assert_eq!(
            sentences[0],
            "The primary shard of the transaction could not be identified. Check the cluster: nomad doctor"
        );
    }

    #[test]
    fn every_status_is_explained() {
        let mut aborted = TxnFacts::new(TxnState::Aborted);
        assert!(explain(&aborted).contains("the reason is no longer recorded"));
        aborted.because = Some(AbortReason::Changed(key(&"x".repeat(300))));
        assert!(explain(&aborted).contains("xxx... had changed"));
        let mut left = TxnFacts::new(TxnState::Undecided);
        assert!(explain(&left).contains("never will"));
        left.locks = vec![LockSummary { shard: ShardId(3), first: key("l"), keys: 1, held_ms: 70 }];
        assert!(explain(&left).contains("released at most 5 s after"));
        assert!(
            explain(&TxnFacts::new(TxnState::NobodyTells { shard: Some(ShardId(7)) }))
                .contains("nomad why shard s7")
        );
        assert!(explain(&TxnFacts::new(TxnState::Committed(Timestamp(1)))).contains("committed"));
    }
}
