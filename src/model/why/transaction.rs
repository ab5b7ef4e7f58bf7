//! Why a transaction is not committed, or not yet: what is known of it, as sentences.
//!
//! Pure. Promises: whoever waits or was refused is told for what, and what would help.

use crate::id::{NodeId, ShardId};
use crate::key::Key;
use crate::time::Timestamp;
use crate::txn::{LOCK_LIMIT_MS, TransactionName};

/// Keys that are named one by one.
const NAMED_MAX: usize = 4;
/// Bytes of a key that are shown.
const KEY_SHOWN_MAX: usize = 60;

/// What the home of a transaction says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    Committed(Timestamp),
    Aborted,
    Undecided,
    Forgotten,
    /// The shard that decides does not answer.
    NobodyTells {
        shard: Option<ShardId>,
    },
}

/// Why it was aborted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Because {
    /// This key had changed since it was read.
    Changed(Key),
    /// Somebody else was changing this key, or relied on it.
    Held(Key),
    Condition,
    Silent,
    Unreachable,
    Refused,
}

/// Keys that it has locked in a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lock {
    pub shard: ShardId,
    pub first: Key,
    pub keys: u64,
    pub held_ms: u64,
}

/// What is known of one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Facts {
    pub state: State,
    pub carried_out_by: Option<NodeId>,
    /// Keys whose shards have been told what to do, and have not answered.
    pub awaited: Vec<Key>,
    /// Keys that it waits for, and who has them.
    pub waits: Vec<(Key, TransactionName)>,
    pub locks: Vec<Lock>,
    /// `None`: it was not aborted, or nobody remembers.
    pub because: Option<Because>,
}

impl Facts {
    pub fn of(state: State) -> Facts {
        Facts {
            state,
            carried_out_by: None,
            awaited: Vec::new(),
            waits: Vec::new(),
            locks: Vec::new(),
            because: None,
        }
    }

    pub fn sentences(&self) -> Vec<String> {
        let mut told = match self.state {
            State::Committed(_) => vec!["It is committed: all that it wrote is there.".to_owned()],
            State::Aborted => vec![format!("It was aborted, and nothing changed: {}.", self.reason())],
            State::Forgotten => vec![
                "It is so old that nobody remembers what became of it: read what it would have written."
                    .to_owned(),
            ],
            State::Undecided => self.under_way(),
            State::NobodyTells { shard } => {
                let shard = shard.map_or("the shard".to_owned(), |shard| shard.to_string());
                let cure = format!("nomad why shard {shard}");
                let mut told = vec![format!("{shard} is to decide it, and does not answer: {cure}")];
                told.extend(self.under_way());
                told
            }
        };
        told.extend(self.locks.iter().map(Lock::sentence));
        told
    }

    fn reason(&self) -> String {
        match &self.because {
            Some(Because::Changed(key)) => {
                format!("{} had changed since it was read. The same again may work", shown(key))
            }
            Some(Because::Held(key)) => {
                format!("another transaction was at {} first. The same again may work", shown(key))
            }
            Some(Because::Condition) => "the condition of a write did not hold".to_owned(),
            Some(Because::Silent) => format!(
                "whoever carried it out had not been heard for {} s. The same again may work",
                LOCK_LIMIT_MS / 1000
            ),
            Some(Because::Unreachable) => {
                "a shard was not reached in time. nomad doctor looks why".to_owned()
            }
            Some(Because::Refused) => "something in it could not be done".to_owned(),
            None => "nobody remembers why".to_owned(),
        }
    }

    /// Of one that is not decided.
    fn under_way(&self) -> Vec<String> {
        let Some(node) = self.carried_out_by else {
            return vec![match self.locks.is_empty() {
                true => "Nothing is decided, and nobody carries it out: it has not come yet, or never will."
                    .to_owned(),
                false => format!(
                    "Nobody carries it out any more. What it has locked is free {} s after that at the latest.",
                    LOCK_LIMIT_MS / 1000 + 1
                ),
            }];
        };
        let mut told = vec![format!("{node} carries it out.")];
        told.extend(self.waits.iter().map(|(key, holder)| {
            format!("It waits for {}, which another one holds: nomad why txn {holder}", shown(key))
        }));
        if !self.awaited.is_empty() && self.waits.is_empty() {
            let mut keys: Vec<String> = self.awaited.iter().take(NAMED_MAX).map(shown).collect();
            if self.awaited.len() > NAMED_MAX {
                keys.push(format!("{} more", self.awaited.len() - NAMED_MAX));
            }
            told.push(format!("It waits for an answer from who has {}.", keys.join(" and ")));
        }
        told
    }
}

impl Lock {
    fn sentence(&self) -> String {
        let more = match self.keys {
            0 | 1 => String::new(),
            keys => format!(" and {} more", keys - 1),
        };
        format!("It has locked {}{more} in {}, for {} ms now.", shown(&self.first), self.shard, self.held_ms)
    }
}

/// A key as people call it, in printable characters, not too long.
fn shown(key: &Key) -> String {
    let text = key.name().escape_ascii().to_string();
    match text.len() > KEY_SHOWN_MAX {
        true => format!("{}...", &text[..KEY_SHOWN_MAX]),
        false => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::txn::TxnId;

    fn key(name: &str) -> Key {
        Key::from_name(name.as_bytes()).unwrap()
    }

    fn told(facts: &Facts) -> String {
        let sentences = facts.sentences();
        let ends_well = |sentence: &String| sentence.ends_with('.') || sentence.contains("nomad ");
        assert!(sentences.iter().all(ends_well), "{sentences:?}");
        sentences.join("\n")
    }

    #[test]
    fn whoever_waits_is_told_for_whom() {
        let holder = TransactionName::new(TxnId::default(), key("home"));
        let mut facts = Facts { carried_out_by: Some(NodeId(2)), ..Facts::of(State::Undecided) };
        facts.awaited = ["a", "b", "c", "d", "e", "f"].map(key).to_vec();
        assert!(told(&facts).ends_with("from who has a and b and c and d and 2 more."));
        facts.waits = vec![(key("k\n"), holder.clone())];
        facts.locks = vec![Lock { shard: ShardId(3), first: key("l"), keys: 3, held_ms: 70 }];
        assert_eq!(
            told(&facts),
            format!(
                "n2 carries it out.\nIt waits for k\\n, which another one holds: nomad why txn {holder}\nIt has locked l and 2 more in s3, for 70 ms now."
            )
        );
    }

    #[test]
    fn whatever_is_known_is_said() {
        let mut aborted = Facts::of(State::Aborted);
        assert!(told(&aborted).contains("nobody remembers why"));
        aborted.because = Some(Because::Changed(key(&"x".repeat(300))));
        assert!(told(&aborted).contains("xxx... had changed"));
        let mut left = Facts::of(State::Undecided);
        assert!(told(&left).contains("never will"));
        left.locks = vec![Lock { shard: ShardId(3), first: key("l"), keys: 1, held_ms: 70 }];
        assert!(told(&left).contains("free 5 s after"));
        assert!(
            told(&Facts::of(State::NobodyTells { shard: Some(ShardId(7)) })).contains("nomad why shard s7")
        );
        assert!(told(&Facts::of(State::Committed(Timestamp(1)))).contains("committed"));
    }
}
