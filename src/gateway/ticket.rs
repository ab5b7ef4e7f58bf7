//! Login tickets: signed, stateless proofs that a user has presented a password or token.
//!
//! A ticket names the credential and its creation time, and the node looks the credential up for every request. A
//! revocation, a new password or a logout ([`nodenomad_model::metadata::access::logout`]) therefore ends the login. Verification
//! needs no quorum.

use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;

/// How long a login lasts.
pub const TICKET_LIFETIME: Duration = Duration::from_secs(12 * 3600);

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Ticket {
    pub user: String,
    pub credential: String,
    pub created_at_ms: u64,
    pub expires_at_ms: u64,
}

impl Ticket {
    /// Encodes the ticket, with a message authentication code, as text that a cookie can hold.
    pub fn sign(&self, key: &[u8; 32]) -> String {
        let Ticket { user, credential, created_at_ms, expires_at_ms } = self;
        let claims = format!("{expires_at_ms}\n{created_at_ms}\n{credential}\n{user}");
        let code = blake3::keyed_hash(key, claims.as_bytes());
        BASE64_URL_SAFE_NO_PAD.encode([code.as_bytes(), claims.as_bytes()].concat())
    }

    /// Decodes a ticket. Returns `None` if it was not signed with `key`, or has expired.
    pub fn verify(text: &str, key: &[u8; 32], now_ms: u64) -> Option<Ticket> {
        let bytes = BASE64_URL_SAFE_NO_PAD.decode(text).ok()?;
        let (code, claims) = bytes.split_first_chunk::<{ blake3::OUT_LEN }>()?;
        // This comparison takes constant time.
        if blake3::keyed_hash(key, claims) != *code {
            return None;
        }
        let mut claims = std::str::from_utf8(claims).ok()?.splitn(4, '\n');
        let (expires_at_ms, created_at_ms) = (claims.next()?.parse().ok()?, claims.next()?.parse().ok()?);
        let (credential, user) = (claims.next()?.to_owned(), claims.next()?.to_owned());
        (now_ms < expires_at_ms).then_some(Ticket { user, credential, created_at_ms, expires_at_ms })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ticket_is_valid_only_unchanged_and_until_it_expires() {
        let ticket =
            Ticket { user: "ann".into(), credential: "p-ann".into(), created_at_ms: 5, expires_at_ms: 100 };
        let text = ticket.sign(&[1; 32]);
        assert_eq!(Ticket::verify(&text, &[1; 32], 99), Some(ticket));
        assert_eq!(Ticket::verify(&text, &[1; 32], 100), None);
        assert_eq!(Ticket::verify(&text, &[2; 32], 99), None);
        for at in 0..text.len() {
            let other = if text[at..].starts_with('A') { "B" } else { "A" };
            let changed = [&text[..at], other, &text[at + 1..]].concat();
            assert_eq!(Ticket::verify(&changed, &[1; 32], 99), None);
            assert_eq!(Ticket::verify(&text[..at], &[1; 32], 99), None);
        }
    }
}
