//! The cluster's certificate authority (CA), which every member loads from the metadata, and the lifetimes of
//! the certificates that it signs.
//!
//! The CA can be rotated ([`super::controller::security::rotation`]). This module does not decide who receives a
//! certificate.

use std::time::Duration;

use bytes::Bytes;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::wire::AuthorityRecord;
use nodenomad_net::identity::gateway_ca::is_gateway_link;
use nodenomad_net::identity::{Authority, CertificateLifetimes, Trust};

use super::metadata::{MetaError, MetadataStore};
use crate::metadata_view::ClusterMetadata;

/// Identifies the record in errors.
const NAME: &str = "the certificate authority";

/// Returns the CA's record and its timestamp for a compare-and-set, or `None` if the cluster is insecure and
/// has no CA.
pub fn record(records: &MetadataStore) -> Result<Option<(AuthorityRecord, Timestamp)>, MetaError> {
    records.record(&SystemKey::SealedCa, NAME)
}

/// Returns the CA that signs the certificates of clients and of joining nodes.
pub fn load(records: &MetadataStore, cluster: &ClusterMetadata) -> Result<Option<Authority>, MetaError> {
    let Some((record, _)) = record(records)? else { return Ok(None) };
    signer(&record.certificate_der, &record.key_der, cluster).map(Some)
}

/// Returns the CA that signs the certificates of members. During a rotation, this can already be the next CA.
pub fn for_members(record: &AuthorityRecord, cluster: &ClusterMetadata) -> Result<Authority, MetaError> {
    let (ca_der, key_der) = member_ca_parts(record);
    signer(ca_der, key_der, cluster)
}

/// Returns the certificate and the private key of the CA that signs for members.
pub fn member_ca_parts(record: &AuthorityRecord) -> (&Bytes, &Bytes) {
    match record.next_signs {
        true => (&record.next_certificate_der, &record.next_key_der),
        false => (&record.certificate_der, &record.key_der),
    }
}

/// Builds a CA from its certificate and private key.
pub fn signer(ca_der: &[u8], key_der: &[u8], cluster: &ClusterMetadata) -> Result<Authority, MetaError> {
    let authority =
        Authority::from_parts(ca_der, key_der).map_err(|_| MetaError::Damaged(NAME.to_owned()))?;
    Ok(authority.with_lifetimes(lifetimes(cluster)))
}

/// Returns the CA certificates that members trust, and the cross-certificates that link them.
pub fn trust(record: &AuthorityRecord) -> Trust {
    let all = [&record.certificate_der, &record.next_certificate_der, &record.past_certificate_der];
    Trust {
        believed: all.into_iter().filter(|ca_der| !ca_der.is_empty()).map(|ca_der| ca_der.to_vec()).collect(),
        links: record
            .links_der
            .iter()
            .filter(|link| !is_gateway_link(link))
            .map(|link| link.to_vec())
            .collect(),
    }
}

/// Returns the certificate in which the previous gateway CA signs the current one, until the previous CA is retired.
///
/// It is stored among the links of the cluster CA.
pub fn gateway_link(record: &AuthorityRecord) -> Option<Vec<u8>> {
    let has_previous = record.next_signs || !record.past_certificate_der.is_empty();
    record.links_der.iter().find(|link| has_previous && is_gateway_link(link)).map(|link| link.to_vec())
}

/// Returns the cluster's certificate lifetimes.
pub fn lifetimes(cluster: &ClusterMetadata) -> CertificateLifetimes {
    let (settings, ms) = (&cluster.settings, Duration::from_millis);
    CertificateLifetimes {
        member: ms(settings.member_certificate_ms),
        client: ms(settings.client_certificate_ms),
    }
}
