//! Who has come to the door: from where, and by what he is known.

use std::net::SocketAddr;

use nodenomad_gateway::tls::Certified;
use nodenomad_model::access::Directory;
use nodenomad_model::access::directory::key_id;

/// Whoever has come, before he has said anything.
#[derive(Clone, Debug)]
pub struct Visitor {
    pub from: SocketAddr,
    /// Which address of ours he has reached.
    pub to: SocketAddr,
    /// What he has shown.
    pub certificate: Option<Certified>,
}

/// Somebody who is known.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Who {
    pub user: String,
    pub by: By,
}

/// By what.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum By {
    /// By nothing: he is whom the door takes guests for.
    Being,
    /// A token or password. A new password keeps the ID of the old one, so only its creation time differs.
    Secret { id: String, created_at_ms: u64 },
    /// The id of a certificate's key.
    Certificate(String),
}

impl Visitor {
    /// Whether he is on this machine. Nobody else reaches a loopback address.
    pub fn is_here(&self) -> bool {
        self.to.ip().to_canonical().is_loopback()
    }

    /// Who he is without saying more; `guest`: whom those on this machine are taken for.
    pub fn who(&self, guest: Option<&String>) -> Option<Who> {
        match &self.certificate {
            Some(Certified { user, key_hash }) => {
                Some(Who { user: user.clone(), by: By::Certificate(key_id(key_hash)) })
            }
            None => guest.filter(|_| self.is_here()).map(|user| Who { user: user.clone(), by: By::Being }),
        }
    }
}

impl Who {
    /// The id of what he is known by.
    pub fn credential(&self) -> Option<&str> {
        match &self.by {
            By::Being => None,
            By::Secret { id, .. } | By::Certificate(id) => Some(id),
        }
    }

    /// Whether that is good still.
    pub fn is_known(&self, access: &Directory, now_ms: u64) -> bool {
        match &self.by {
            By::Being => true,
            // Whoever has a certificate may come, until rights are enforced.
            By::Certificate(_) if !access.is_enforced() => true,
            By::Certificate(id) => access.credential(id).is_some_and(|known| !known.has_ended(now_ms)),
            By::Secret { id, created_at_ms } => access
                .credential(id)
                .is_some_and(|known| !known.has_ended(now_ms) && known.created_at_ms == *created_at_ms),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guests_are_on_this_machine() {
        let guest = "ann".to_owned();
        let come = |to: &str, certificate| {
            let from = "10.0.0.9:1".parse().unwrap();
            Visitor { from, to: to.parse().unwrap(), certificate }.who(Some(&guest)).map(|who| who.user)
        };
        for here in ["127.0.0.1:7379", "[::1]:7379", "[::ffff:127.0.0.1]:7379"] {
            assert_eq!(come(here, None), Some(guest.clone()), "{here}");
        }
        assert_eq!(come("10.0.0.1:7379", None), None);
        let bob = Certified { user: "bob".to_owned(), key_hash: [1; 32] };
        assert_eq!(come("127.0.0.1:7379", Some(bob)), Some("bob".to_owned()));
    }
}
