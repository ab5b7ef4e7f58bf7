//! Serves the catalog: the definitions as of a timestamp, or their versions between two timestamps, as far as the user
//! may see them.
//!
//! Definitions are MVCC rows of the meta shard, so their history lasts as long as that of any other key. A backup also
//! gets these rows:
//!
//! | rows | condition |
//! |---|---|
//! | the ID, the keys and the start time of each unfinished data job | the permission to read its keys |
//! | users, roles and settings | `monitor`, as for a read of these keys |
//! | passwords and tokens, with their hashes | `access`, and an encrypted backup location |
//!
//! A version that the sender may not see is returned as a deletion. A log without hashes therefore still revokes the
//! credentials of the backup that it follows.
//!
//! Any other request also gets the guards of the graphs and views in which the user is allowed to read or write some key.
//! Such a user may not see the definition, but a bulk operation must know what its keys are.

use bytes::Bytes;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::feed::{VersionPage, VersionQuery};
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::Version;
use nodenomad_model::id::ShardId;
use nodenomad_model::jobs::bulk::needs;
use nodenomad_model::jobs::data_job::{DataJob, grants};
use nodenomad_model::metadata::access::{Directory, Rule, Verb};
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::shard::fence::prefixes_overlap;
use nodenomad_model::wire::{CredentialKind, CredentialRecord, FenceRecord, Owner, SchemaRecord};
use nodenomad_net::wire::{CatalogReply, CatalogRequest, CatalogRow, Consistency, Failure, ViewRecord};
use nodenomad_replication::replica::{PageRequest, ReadError, ReadRequest};
use nodenomad_store::Projection;
use prost::Message;

use super::reads::{PAGE_MAX_BYTES, PAGE_MAX_ROWS};
use crate::features::change_feed::ChangeFeedServer;
use crate::meta::controller::records::data_jobs::may_read;
use crate::meta::controller::records::schemas::is_visible;
use crate::metadata_view::ClusterMetadata;
use crate::serve::NodeRequestHandler;
use crate::serve::failures::{forbidden, invalid};

/// The system keys that hold definitions, in key order.
const DEFINITIONS: &[&str] = &["_/classes/", "_/fence", "_/schema/", "_/views/"];
/// The system key that holds the guards.
const GUARDS: &[&str] = &["_/fence"];
/// The system keys that a backup stores, in key order.
const BACKED_UP: &[&str] = &[
    "_/classes/",
    "_/cluster/config/",
    "_/roles/",
    "_/schema/",
    "_/sealed/credentials/",
    "_/sealed/data_jobs/",
    "_/users/",
    "_/views/",
];
/// A response ends once its rows have this many bytes.
const REPLY_BYTES: usize = 4 << 20;

/// The sender of a request.
struct Reader<'a> {
    cluster: &'a ClusterMetadata,
    /// `None` for a member.
    user: Option<&'a str>,
    sees_users: bool,
    sees_hashes: bool,
}

impl Reader<'_> {
    /// Whether the sender has a permission, for all keys if it takes any.
    fn has(&self, verb: Verb) -> bool {
        grants(&self.cluster.access, self.user, &needs(&[verb], &KeyRange::user())).is_ok()
    }
}

impl NodeRequestHandler {
    /// Reading the definitions as of a timestamp needs no permission, because the response is filtered.
    pub(crate) async fn authorize_catalog(
        &self,
        request: &CatalogRequest,
        user: Option<&str>,
    ) -> Result<(), Failure> {
        self.confirm_meta_leader().await?;
        let cluster = self.view.current();
        let reader = Reader { cluster: &cluster, user, sees_users: false, sees_hashes: false };
        // A deleted row no longer shows which keys it concerned.
        if request.after != 0 && !reader.has(Verb::Read) {
            return Err(forbidden(format!("{} may not read all keys", user.unwrap_or_default())));
        }
        Ok(())
    }

    /// `user` is `None` for a member.
    pub(crate) async fn serve_catalog(
        &self,
        request: &CatalogRequest,
        user: Option<&str>,
    ) -> Result<CatalogReply, Failure> {
        let upto = match request.at {
            0 => self.clock.snapshot_time().ok_or_else(|| self.read_failure(ReadError::Busy))?,
            at => Timestamp(at),
        };
        let after = Timestamp(request.after);
        let cluster = self.view.current();
        let mut reader = Reader { cluster: &cluster, user, sees_users: false, sees_hashes: false };
        reader.sees_users = request.for_backup && reader.has(Verb::Monitor);
        reader.sees_hashes = reader.sees_users
            && !request.encrypted_location.is_empty()
            && match user {
                Some(_) => reader.has(Verb::Access),
                None => request.from_context || self.controller.may_copy_hashes(&request.encrypted_location),
            };
        let first = match request.start.is_empty() {
            true => Key::FIRST,
            false => Key::from_internal(request.start.clone()).map_err(invalid)?,
        };
        let prefixes = match request {
            CatalogRequest { guards_only: true, .. } => GUARDS,
            CatalogRequest { for_backup: true, .. } => BACKED_UP,
            _ => DEFINITIONS,
        };
        let mut reply = CatalogReply { at: upto.0, has_users: reader.sees_users, ..CatalogReply::default() };
        let recovered_at = self.metadata.stamp(&SystemKey::LastRecovery);
        reply.recovered_at =
            recovered_at.map_err(|error| self.admin_failure(error.into()))?.unwrap_or_default().0;
        if let Some(user) = user.filter(|_| request.guards_only && !reader.has(Verb::Read)) {
            reply.readable_prefixes = cluster.access.prefixes(user, Verb::Read);
        }
        if request.guards_only {
            let graphs = self.controller.incomplete_graphs(user);
            reply.incomplete_graphs = graphs.map_err(|error| self.admin_failure(error.into()))?;
        }
        let mut bytes = 0;
        for prefix in prefixes {
            let all = KeyRange::with_prefix(prefix.as_bytes()).expect("the prefix is a valid key");
            let resumed = (first.clone(), Timestamp(request.start_stamp));
            let mut next = Some(resumed.max((all.start.clone(), Timestamp::ZERO)));
            while let Some((start, start_stamp)) = next.take_if(|(start, _)| all.contains(start)) {
                if bytes >= REPLY_BYTES {
                    return Ok(CatalogReply { next: start.to_bytes(), next_stamp: start_stamp.0, ..reply });
                }
                let range = KeyRange::new(start, all.end.clone());
                let page = self.metadata_page(VersionQuery { range, start_stamp, after, upto }).await?;
                for (key, version) in page.versions {
                    let row = self.visible_row(&reader, &key, version);
                    let Some(row) = row.filter(|row| request.after != 0 || !row.is_deleted) else { continue };
                    bytes += row.encoded_len();
                    reply.rows.push(row);
                }
                next = page.next;
            }
        }
        Ok(reply)
    }

    /// Reads versions, or the rows as of `upto` if `after` is zero.
    async fn metadata_page(&self, query: VersionQuery) -> Result<VersionPage, Failure> {
        let meta = self.shard(ShardId::META.0)?;
        if query.after != Timestamp::ZERO {
            let feeds = ChangeFeedServer { transactions: &self.transactions, clock: &self.clock };
            return feeds.versions(&meta, query).await.map_err(|error| self.read_failure(error));
        }
        let at = Some(query.upto);
        let request = ReadRequest { consistency: Consistency::Linearizable, at, seen: Timestamp::ZERO };
        let page = PageRequest {
            range: query.range,
            limit: PAGE_MAX_ROWS,
            max_bytes: PAGE_MAX_BYTES,
            reverse: false,
            projection: Projection::ALL,
            is_background: false,
        };
        let (page, _) = meta.range(page, request).await.map_err(|error| self.read_failure(error))?;
        Ok(VersionPage { versions: page.rows, next: page.next.map(|key| (key, Timestamp::ZERO)) })
    }

    fn visible_row(&self, reader: &Reader<'_>, key: &Key, version: Version) -> Option<CatalogRow> {
        let Reader { cluster, user, sees_users, sees_hashes } = *reader;
        let value = match (SystemKey::parse(key), version.value) {
            // Every client gets the classes with the shard map.
            (Some(SystemKey::Class(_)), value) => value,
            (Some(SystemKey::Fence), value) => {
                value.and_then(|record| visible_guards(&cluster.access, user, record))
            }
            (Some(SystemKey::Schema(_)), value) => value.filter(|value| {
                SchemaRecord::decode(value.clone())
                    .is_ok_and(|record| user.is_none_or(|user| is_visible(cluster, user, &record)))
            }),
            (Some(SystemKey::View(_)), value) => value.filter(|value| {
                ViewRecord::decode(value.clone()).is_ok_and(|view| self.controller.is_visible(&view, user))
            }),
            (Some(SystemKey::Config(_) | SystemKey::Role(_) | SystemKey::User(_)), value) if sees_users => {
                value
            }
            (Some(SystemKey::Credential(_)), value)
                if reader.has(Verb::Access) && value.as_ref().is_none_or(is_password_or_token) =>
            {
                value.filter(|_| sees_hashes)
            }
            (Some(SystemKey::DataJob(_)), value) => value
                .and_then(unfinished_job)
                .filter(|job| may_read(cluster, job, user))
                .map(|job| Bytes::from(job.encode_to_vec())),
            _ => return None,
        };
        let is_deleted = value.is_none();
        Some(CatalogRow {
            key: key.to_bytes(),
            value: value.unwrap_or_default(),
            stamp: version.stamp.0,
            is_deleted,
        })
    }
}

/// Returns what a backup that is recovered from a node's files stores of a row of the cluster metadata.
pub fn recovered_value(key: &Key, value: Bytes) -> Option<Bytes> {
    match SystemKey::parse(key) {
        Some(SystemKey::Class(_) | SystemKey::Schema(_) | SystemKey::View(_)) => Some(value),
        Some(SystemKey::Config(_) | SystemKey::Role(_) | SystemKey::User(_)) => Some(value),
        Some(SystemKey::DataJob(_)) => unfinished_job(value).map(|job| Bytes::from(job.encode_to_vec())),
        _ => None,
    }
}

/// Reduces the record of the fence to the guards of the graphs and views that overlap a user's keys.
fn visible_guards(access: &Directory, user: Option<&str>, record: Bytes) -> Option<Bytes> {
    let mut guards = FenceRecord::decode(record).ok()?.guards;
    guards.retain(|guard| matches!(guard.owner(), Owner::Graph | Owner::View));
    if let Some(name) = user.filter(|_| access.is_enforced()) {
        let roles = &access.user(name)?.record.roles;
        let rules: Vec<Rule> = roles.iter().filter_map(|role| access.rules(role)).flatten().collect();
        guards.retain(|guard| {
            rules.iter().any(|rule| rule.verb.takes_keys() && prefixes_overlap(&rule.prefix, &guard.prefix))
        });
    }
    Some(Bytes::from(FenceRecord { guards, ..FenceRecord::default() }.encode_to_vec()))
}

fn is_password_or_token(record: &Bytes) -> bool {
    CredentialRecord::decode(record.clone()).is_ok_and(|it| {
        matches!(it.kind(), CredentialKind::CredentialPassword | CredentialKind::CredentialToken)
    })
}

/// Omits the request and the errors, which can quote values.
fn unfinished_job(record: Bytes) -> Option<DataJob> {
    let DataJob { id, range, started_at, .. } =
        DataJob::decode(record).ok().filter(DataJob::is_unfinished)?;
    Some(DataJob { id, range, started_at, ..DataJob::default() })
}
