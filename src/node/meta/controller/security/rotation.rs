//! Online rotation of the certificate authority (CA): a new CA replaces the old one without downtime.
//!
//! | Stage | State | Ends when |
//! |---|---|---|
//! | `announced` | the new CA exists, and members start to trust it | all members report that they trust it |
//! | `renewing` | the new CA signs for members, which present a cross-certificate from the old CA | all members have certificates from the new CA |
//! | `replaced` | the new CA signs all certificates, and those from the old CA remain valid | the lifetime of a client certificate has passed, or an operator ends the stage |
//! | `settled` | there is only one CA | |
//!
//! Each stage is one write of the CA's record, which all members follow on their own. The rotation waits for
//! any member that is down. A peer that was offline during a rotation verifies members through the
//! cross-certificates between the CAs, and asks a member for a new certificate ([`nodenomad_net::renewal`]).
//!
//! ## Invariants and what guards each
//!
//! - No peer presents a certificate that the others do not trust yet: guarded by
//!   `certificates::writes_continue_during_ca_rotation`.

use std::sync::Arc;

use bytes::Bytes;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::id::NodeId;
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::wire::AuthorityRecord;
use nodenomad_net::identity::gateway_ca::GatewayCa;
use nodenomad_net::identity::{Authority, IdentityError, Validity, fingerprint};
use nodenomad_net::wire::{AccessReply, AuthorityRequestKind, AuthorityState, NodeStatus};

use super::credentials::no_authority;
use crate::meta::authority;
use crate::meta::controller::admin::AdminError;
use crate::meta::controller::{Controller, ControllerRound};
use crate::meta::metadata::MetaError;
use crate::metadata_view::ClusterMetadata;

/// Maximum number of cross-certificates kept. A client that was offline for more rotations needs a new
/// context.
const LINKS_MAX: usize = 4;

/// The stage of a CA rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RotationStage {
    Settled,
    Announced,
    Renewing,
    Replaced,
}

impl RotationStage {
    fn from_record(record: &AuthorityRecord) -> RotationStage {
        match (record.next_certificate_der.is_empty(), record.past_certificate_der.is_empty()) {
            (false, _) if record.next_signs => RotationStage::Renewing,
            (false, _) => RotationStage::Announced,
            (true, false) => RotationStage::Replaced,
            (true, true) => RotationStage::Settled,
        }
    }

    fn name(self) -> &'static str {
        match self {
            RotationStage::Settled => "settled",
            RotationStage::Announced => "announced",
            RotationStage::Renewing => "renewing",
            RotationStage::Replaced => "replaced",
        }
    }
}

impl Controller {
    pub(crate) async fn authority_order(
        &self,
        action: AuthorityRequestKind,
    ) -> Result<AccessReply, AdminError> {
        let (record, read_at) = authority::record(&self.metadata)?.ok_or_else(no_authority)?;
        let cluster = self.view.current();
        let record = match (action, RotationStage::from_record(&record)) {
            (AuthorityRequestKind::AuthorityGateway, _) => {
                let ca_der =
                    GatewayCa::of(&authority::for_members(&record, &cluster)?)?.ca_der().to_vec().into();
                return Ok(AccessReply { ca_der, ..AccessReply::default() });
            }
            (AuthorityRequestKind::AuthorityLook, _) => record,
            (AuthorityRequestKind::AuthorityReplace, RotationStage::Settled) => {
                // Members compare creation times to tell which CA is newer.
                let before_ms = Validity::of(&record.certificate_der)?.made_ms;
                let made_ms = self.clock.wall_ms().max(before_ms + 1_000);
                let next = Authority::create(cluster.map.cluster_id(), made_ms)?;
                let (certificate, key) = next.to_parts();
                let (next_certificate_der, next_key_der) = (certificate.into(), key.into());
                self.write_authority(
                    AuthorityRecord { next_certificate_der, next_key_der, ..record },
                    read_at,
                )
                .await?
            }
            (AuthorityRequestKind::AuthorityForget, RotationStage::Replaced) => {
                self.write_authority(without_past(record), read_at).await?
            }
            (AuthorityRequestKind::AuthorityReplace, stage) => {
                return Err(AdminError::Conflict(format!(
                    "the certificate authority is already being replaced (stage: {})",
                    stage.name()
                )));
            }
            (AuthorityRequestKind::AuthorityForget, stage) => {
                let message = format!(
                    "there is no previous certificate authority that can be removed now (stage: {})",
                    stage.name()
                );
                return Err(AdminError::Invalid(message));
            }
        };
        let term = self.metadata.leader_term().ok_or(MetaError::NoLocalReplica)?;
        let state = AuthorityState {
            stage: RotationStage::from_record(&record).name().to_owned(),
            fingerprint: fingerprint(&record.certificate_der),
            waiting_for: lagging_members(&record, &cluster, &self.reports.statuses(term))
                .iter()
                .map(|node| node.0)
                .collect(),
            past_until_ms: record.past_until_ms,
        };
        Ok(AccessReply { authority: Some(state.into()), ..AccessReply::default() })
    }

    /// Advances a CA rotation to its next stage when the current stage is complete.
    pub(crate) async fn advance_rotation(&self, round: &ControllerRound<'_>) {
        if let Err(error) = self.try_advance_rotation(round).await {
            tracing::debug!(%error, "cannot advance the CA rotation; retrying in the next round");
        }
    }

    async fn try_advance_rotation(&self, round: &ControllerRound<'_>) -> Result<(), MetaError> {
        let Some((record, read_at)) = authority::record(&self.metadata)? else { return Ok(()) };
        let (stage, now_ms) = (RotationStage::from_record(&record), self.clock.wall_ms());
        let is_ready = match stage {
            RotationStage::Settled => false,
            RotationStage::Announced | RotationStage::Renewing => {
                lagging_members(&record, round.cluster, round.statuses).is_empty()
            }
            RotationStage::Replaced => record.past_until_ms <= now_ms,
        };
        if !is_ready {
            return Ok(());
        }
        let next = match stage {
            RotationStage::Announced => with_link(record, round.cluster, now_ms)?,
            RotationStage::Renewing => {
                let lifetime_ms = authority::lifetimes(round.cluster).client.as_millis() as u64;
                AuthorityRecord {
                    certificate_der: record.next_certificate_der,
                    key_der: record.next_key_der,
                    past_certificate_der: record.certificate_der,
                    past_until_ms: now_ms + lifetime_ms,
                    links_der: record.links_der,
                    ..AuthorityRecord::default()
                }
            }
            RotationStage::Replaced | RotationStage::Settled => without_past(record),
        };
        self.write_authority(next, read_at).await.map(drop)
    }

    async fn write_authority(
        &self,
        record: AuthorityRecord,
        read_at: Timestamp,
    ) -> Result<AuthorityRecord, MetaError> {
        self.metadata.write(&SystemKey::SealedCa, &record, Some(read_at)).await?;
        tracing::info!(
            stage = RotationStage::from_record(&record).name(),
            "the certificate authority is being replaced"
        );
        Ok(record)
    }
}

/// Makes the new CA sign for members, and adds its cross-certificate from the old CA. The gateway CAs get one too,
/// which cannot be created later, because the old key is not kept.
fn with_link(
    record: AuthorityRecord,
    cluster: &ClusterMetadata,
    now_ms: u64,
) -> Result<AuthorityRecord, MetaError> {
    let before = authority::signer(&record.certificate_der, &record.key_der, cluster)?;
    let next = authority::signer(&record.next_certificate_der, &record.next_key_der, cluster)?;
    let sign = || -> Result<_, IdentityError> {
        Ok((before.link(&next, now_ms)?, GatewayCa::of(&before)?.link(&GatewayCa::of(&next)?, now_ms)?))
    };
    let (link, gateway_link) = sign().map_err(|error| MetaError::Damaged(error.to_string()))?;
    let links = std::iter::once(link).chain(authority::trust(&record).links).take(LINKS_MAX);
    let links_der = links.chain([gateway_link]).map(Bytes::from).collect();
    Ok(AuthorityRecord { next_signs: true, links_der, ..record })
}

fn without_past(record: AuthorityRecord) -> AuthorityRecord {
    AuthorityRecord { past_certificate_der: Bytes::new(), past_until_ms: 0, ..record }
}

/// Returns the members that have not yet reported reaching the record's stage.
fn lagging_members(
    record: &AuthorityRecord,
    cluster: &ClusterMetadata,
    statuses: &[Arc<NodeStatus>],
) -> Vec<NodeId> {
    if !matches!(RotationStage::from_record(record), RotationStage::Announced | RotationStage::Renewing) {
        return Vec::new();
    }
    let expected = authority::trust(record).hash(authority::member_ca_parts(record).0);
    let is_current = |node: &NodeId| {
        statuses.iter().any(|status| status.node == node.0 && status.authorities[..] == expected[..])
    };
    cluster.map.members().map(|member| member.id).filter(|node| !is_current(node)).collect()
}
