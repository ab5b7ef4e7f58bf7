//! Issues, redeems and ends login tickets ([`crate::ticket`]).

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::Host;
use crate::caller::{Caller, OPERATION_TIMEOUT};
use crate::ticket::{TICKET_LIFETIME, Ticket};
use nodenomad_client::Error;
use nodenomad_net::wire::{AccessRequest, LoginEnd, access_request, admin_request};
use nodenomad_node::meta::authority;
use nodenomad_node::serve::GatewayCredential;

const LIFETIME_MS: u64 = TICKET_LIFETIME.as_millis() as u64;
/// How long a ticket waits for the metadata of a restarted node, and how often it checks. The time covers an election.
const CATCH_UP_WAIT: Duration = Duration::from_secs(3);
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Host {
    /// Issues a login ticket for a caller that has presented a password or token.
    pub fn issue_ticket(&self, caller: &Caller) -> Option<String> {
        let Some((user, GatewayCredential::Secret { id, created_at_ms, .. })) =
            caller.identity().user.clone()
        else {
            return None;
        };
        let expires_at_ms = self.now_ms() + LIFETIME_MS;
        Some(Ticket { user, credential: id, created_at_ms, expires_at_ms }.sign(&self.ticket_key()?))
    }

    /// Returns the caller of a login ticket, if the ticket and its credential are still valid.
    pub async fn redeem_ticket(&self, from: SocketAddr, text: &str) -> Option<Caller> {
        let Ticket { user, credential: id, created_at_ms, expires_at_ms } = self.verify_ticket(text)?;
        // A restarted node may have lost or missed the end of an earlier login. A new login needs no quorum.
        let deadline = Instant::now() + CATCH_UP_WAIT;
        while self.may_lack_credentials() && expires_at_ms < self.0.started_at_ms + LIFETIME_MS {
            if Instant::now() >= deadline {
                return None;
            }
            sleep(CATCH_UP_POLL_INTERVAL).await;
        }
        let credential = GatewayCredential::Secret { id, created_at_ms, login: Some(expires_at_ms) };
        Some(self.caller(Some((user, credential)), from).await).filter(Caller::is_authenticated)
    }

    /// Ends a login on all nodes, which needs a quorum. Returns a warning if some have not confirmed that.
    pub async fn end_login(&self, text: &str) -> Result<Vec<String>, Error> {
        let Some(Ticket { credential, expires_at_ms, .. }) = self.verify_ticket(text) else {
            return Ok(Vec::new());
        };
        let body = Some(access_request::Body::LoginEnd(LoginEnd { credential, expires_at_ms }));
        let client = self.client().await.with_timeout(OPERATION_TIMEOUT);
        Ok(client.admin(admin_request::Body::Access(AccessRequest { body })).await?.sentences)
    }

    fn verify_ticket(&self, text: &str) -> Option<Ticket> {
        Ticket::verify(text, &self.ticket_key()?, self.now_ms())
    }

    /// All nodes derive the same key from the cluster CA, so a ticket is valid at every node until the CA is replaced.
    fn ticket_key(&self) -> Option<[u8; 32]> {
        let (record, _) = authority::record(&self.0.node.requests.metadata).ok()??;
        Some(blake3::derive_key("nodenomad login ticket key", authority::member_ca_parts(&record).1))
    }
}
