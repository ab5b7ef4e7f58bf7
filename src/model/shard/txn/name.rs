//! The textual name of a transaction whose commit was attempted, with which any client can later query its
//! status.
//!
//! Guarantees: the name is a single word that needs no shell quoting. It is self-contained, so querying by
//! name needs no local file. This module does not perform the query.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;

use super::TxnId;
use crate::clock::time::Timestamp;
use crate::data::key::Key;

/// The name of a transaction: `t`, followed by its client id, sequence number, start timestamp and primary
/// key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransactionName {
    id: TxnId,
    primary: Key,
}

/// The error for a string that is not a valid transaction name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid transaction name; expected a name like t00000000deadbeef-1-116000000000000-EC9h")]
pub struct ParseTransactionNameError;

impl TransactionName {
    #[doc(hidden)]
    pub fn new(id: TxnId, primary: Key) -> TransactionName {
        TransactionName { id, primary }
    }

    #[doc(hidden)]
    pub fn id(&self) -> TxnId {
        self.id
    }

    /// Returns the primary key, whose shard decides the outcome.
    #[doc(hidden)]
    pub fn primary(&self) -> &Key {
        &self.primary
    }
}

impl fmt::Display for TransactionName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let primary = BASE64_URL_SAFE_NO_PAD.encode(self.primary.as_bytes());
        let TxnId { client, sequence, begin } = self.id;
        write!(f, "t{client:016x}-{sequence}-{}-{primary}", begin.0)
    }
}

impl FromStr for TransactionName {
    type Err = ParseTransactionNameError;

    fn from_str(text: &str) -> Result<TransactionName, ParseTransactionNameError> {
        // The last part may itself contain a `-`.
        let mut parts = text.strip_prefix('t').ok_or(ParseTransactionNameError)?.splitn(4, '-');
        let mut next = || parts.next().ok_or(ParseTransactionNameError);
        let (client, sequence, begin, primary) = (next()?, next()?, next()?, next()?);
        let number = |text: &str| text.parse().map_err(|_| ParseTransactionNameError);
        let primary = BASE64_URL_SAFE_NO_PAD.decode(primary).map_err(|_| ParseTransactionNameError)?;
        let id = TxnId {
            client: u64::from_str_radix(client, 16).map_err(|_| ParseTransactionNameError)?,
            sequence: number(sequence)?,
            begin: Timestamp(number(begin)?),
        };
        Ok(TransactionName {
            id,
            primary: Key::from_internal(primary.into()).map_err(|_| ParseTransactionNameError)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_round_trips() {
        for name in ["a", "/orders/1", "\u{3e}\u{3f}\u{fb}~~~"] {
            let id = TxnId { client: 0xbeef, sequence: 3, begin: Timestamp(77) };
            let name = TransactionName::new(id, Key::from_name(name.as_bytes()).unwrap());
            assert!(name.to_string().bytes().all(|b| b.is_ascii_alphanumeric() || b"-_".contains(&b)));
            assert_eq!(name.to_string().parse(), Ok(name));
        }
        for wrong in ["", "t", "t1-2-3", "t1-2-x-EC9h", "t1-2-3-", "t1-2-3-!", "x1-2-3-EC9h"] {
            assert_eq!(wrong.parse::<TransactionName>(), Err(ParseTransactionNameError), "{wrong}");
        }
    }
}
