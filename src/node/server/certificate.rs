//! This node's certificate, which it renews itself.
//!
//! Every member has the authority's key in its replica of the meta shard, and signs its new certificate with it:
//! for the same key, by which the others know it. So nobody is asked and nothing is recorded, and it works as well
//! where all nodes were off until the certificates of all had ended: each signs its own before it hears of the
//! others. Only a node that has lost its replica asks another one, as clients do.
//!
//! Whom it believes and who signs follows the record of the authority, while another one takes its place.
//!
//! Promises: it is renewed from two thirds of its life on, at each node at another time; open connections stay; the
//! file is replaced whole; what fails is logged and tried again. Does not: make a new key.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use crate::disk::Disk;
use crate::meta::authority;
use crate::meta::records::MetaError;
use crate::running::Node;
use crate::serve::Requests;
use nodenomad_model::wire::AuthorityRecord;
use nodenomad_net::chance::Chance;
use nodenomad_net::exec::Exec;
use nodenomad_net::identity::{Identity, IdentityError, Trust, Validity, key_hash};
use nodenomad_net::renewal::{self, RenewalError};
use nodenomad_net::transport::quic::{BindError, QuicTransport};
use nodenomad_net::transport::{Address, Transport};

use super::data_dir::save_identity;

/// How often it is looked at, at least: the machine's clock may be put right.
const LOOK_EVERY: Duration = Duration::from_secs(60);
/// How soon what failed is tried again.
const AGAIN_AFTER: Duration = Duration::from_secs(1);
/// Nodes that were made together are spread over this part of a certificate's life.
const SPREAD_PART: u64 = 20;

/// It, and whatever has to know of a newer one.
pub(super) struct OwnCertificate {
    identity: Identity,
    validity: Validity,
    trust: Trust,
    transport: Arc<QuicTransport>,
    disk: Arc<dyn Disk>,
    requests: Arc<Requests>,
    exec: Exec,
    stop: watch::Receiver<bool>,
    /// When in its part of the spread this node has its turn, in thousandths.
    turn: u64,
    /// The authority is in the file of the meta shard's replica here.
    is_prepared: bool,
}

/// Why there is no newer one yet.
#[derive(Debug, thiserror::Error)]
enum Trouble {
    #[error("the cluster's authority cannot be read here")]
    Meta(#[from] MetaError),
    #[error("this node has no record of the cluster's authority, and no other gave it a certificate")]
    NoAuthority,
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Transport(#[from] BindError),
}

impl OwnCertificate {
    pub fn new(
        identity: Identity,
        transport: Arc<QuicTransport>,
        disk: Arc<dyn Disk>,
        node: &Node,
    ) -> Result<OwnCertificate, IdentityError> {
        let validity = Validity::of(&identity.cert_der)?;
        let trust = Trust::default();
        let key_hash = key_hash(&identity.cert_der)?;
        node.reports.set_certificate(validity, key_hash, trust.hash(&identity.ca_der));
        Ok(OwnCertificate {
            identity,
            validity,
            trust,
            transport,
            disk,
            requests: node.requests.clone(),
            exec: node.exec,
            stop: node.stop.subscribe(),
            turn: Chance::system().between(0, 1000),
            is_prepared: false,
        })
    }

    /// Renews it if that is due, and goes on doing so until the node stops.
    pub async fn keep(mut self) {
        let mut wait = self.look().await;
        let exec = self.exec;
        exec.spawn(async move {
            let (mut stop, mut views) = (self.stop.clone(), self.requests.view.watch());
            loop {
                tokio::select! {
                    biased;
                    _ = stop.wait_for(|stop| *stop) => return,
                    // How long certificates last may be another now.
                    Ok(()) = views.changed() => {}
                    () = tokio::time::sleep(wait) => {}
                }
                wait = self.look().await;
            }
        });
    }

    /// Renews it if that is due; returns when to look again.
    async fn look(&mut self) -> Duration {
        if let Err(error) = self.prepare().await {
            tracing::debug!(%error, "the authority is not in a file yet");
        }
        let record = self.record();
        let has_other_signer = record.as_ref().is_some_and(|record| self.follow(record));
        let (now_ms, due_ms) = (self.requests.clock.wall_ms(), self.due_ms());
        if now_ms < due_ms && !self.validity.is_early(now_ms) && !has_other_signer {
            return LOOK_EVERY.min(Duration::from_millis(due_ms - now_ms));
        }
        if let Err(error) = self.renew(record, now_ms).await {
            let until_ms = self.validity.until_ms;
            tracing::warn!(%error, until_ms, "this node's certificate could not be renewed yet");
        }
        AGAIN_AFTER
    }

    /// The record of the authority; none while the replica here is so far behind that it has an older one than ours.
    fn record(&self) -> Option<AuthorityRecord> {
        let (record, _) = authority::record(&self.requests.records).ok()??;
        let made_ms = |ca_der: &[u8]| Validity::of(ca_der).map_or(0, |validity| validity.made_ms);
        let is_behind = made_ms(authority::signs_for_members(&record).0) < made_ms(&self.identity.ca_der);
        (!is_behind).then_some(record)
    }

    /// Believes whom the record says. True if another authority signs for members than has signed ours.
    fn follow(&mut self, record: &AuthorityRecord) -> bool {
        let trust = authority::trust(record);
        if trust != self.trust {
            let before = std::mem::replace(&mut self.trust, trust);
            if let Err(error) = self.show() {
                tracing::warn!(%error, "the cluster's authorities cannot be believed");
                self.trust = before;
            }
        }
        authority::signs_for_members(record).0[..] != self.identity.ca_der[..]
    }

    fn show(&self) -> Result<(), Trouble> {
        self.transport.show(&self.identity, &self.trust)?;
        let (key_hash, authorities) =
            (key_hash(&self.identity.cert_der)?, self.trust.hash(&self.identity.ca_der));
        self.requests.reports.set_certificate(self.validity, key_hash, authorities);
        Ok(())
    }

    /// From when on it is to be renewed. Where certificates are to last less long than this one, it is treated as
    /// one of those.
    fn due_ms(&self) -> u64 {
        let usual_ms = authority::lives(&self.requests.view.now()).member.as_millis() as u64;
        let life_ms = self.validity.life_ms().min(usual_ms);
        self.validity.made_ms + life_ms / 3 * 2 + life_ms / SPREAD_PART * self.turn / 1000
    }

    async fn renew(&mut self, record: Option<AuthorityRecord>, now_ms: u64) -> Result<(), Trouble> {
        let Some(record) = record else {
            let identity = self.ask_others().await.ok_or(Trouble::NoAuthority)?;
            return self.take(identity).await;
        };
        let authority = authority::for_members(&record, &self.requests.view.now())?;
        let newer = authority.renew(&self.identity, now_ms)?;
        // The record of another authority must not be lost with the power either.
        self.is_prepared &= newer.ca_der == self.identity.ca_der;
        self.take(newer).await
    }

    /// Shows a newer one from now on, and keeps it.
    async fn take(&mut self, identity: Identity) -> Result<(), Trouble> {
        let validity = Validity::of(&identity.cert_der)?;
        let (disk, stored) = (self.disk.clone(), identity.clone());
        // Before others hear of it: they may stop believing the old one. Else the next start can do without.
        if let Err(error) = self.exec.blocking(move || save_identity(&*disk, &stored)).await {
            tracing::warn!(%error, "this node's new certificate could not be written");
        }
        let before = std::mem::replace(&mut self.identity, identity);
        let before = (before, std::mem::replace(&mut self.validity, validity));
        if let Err(error) = self.show() {
            (self.identity, self.validity) = before;
            return Err(error);
        }
        tracing::info!(until_ms = validity.until_ms, "this node has renewed its certificate");
        Ok(())
    }

    async fn ask_others(&self) -> Option<Identity> {
        let members = self.requests.addresses.known(&self.requests.view.now());
        let own = self.requests.reports.node().0;
        for member in members.into_iter().filter(|member| member.node != own) {
            let transport: &dyn Transport = &*self.transport;
            match renewal::ask(transport, self.exec, &Address(member.quic), &self.identity).await {
                Ok(identity) => return Some(identity),
                Err(error @ RenewalError::Refused(_)) => {
                    tracing::warn!(member = member.node, %error, "no new certificate for this node");
                }
                Err(error) => tracing::debug!(member = member.node, %error, "no new certificate from there"),
            }
        }
        None
    }

    /// Has the authority in the file of the meta shard's replica. What is only in its log is not read at a start
    /// before somebody leads; where the certificates of all have ended, nobody would.
    async fn prepare(&mut self) -> Result<(), MetaError> {
        if self.is_prepared {
            return Ok(());
        }
        if authority::record(&self.requests.records)?.is_some() {
            self.requests.records.replica()?.flush().await?;
            self.is_prepared = true;
        }
        Ok(())
    }
}
