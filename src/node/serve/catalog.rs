//! Serves the catalog: the definitions as of a timestamp, as far as the user may see them.
//!
//! Definitions are MVCC rows of the meta shard, so their history lasts as long as that of any other key.

use bytes::Bytes;
use prost::Message;

use super::NodeRequestHandler;
use super::failures::failure;
use crate::meta::controller::schemas::is_visible;
use crate::meta::view::ClusterMetadata;
use nodenomad_model::id::ShardId;
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::system::SystemKey;
use nodenomad_model::wire::SchemaRecord;
use nodenomad_net::trailer::{CatalogReply, CatalogRequest, CatalogRow};
use nodenomad_net::wire::{self, Failure, FailureCode, ViewRecord, reply};

/// The system keys that hold definitions.
const PREFIXES: [&str; 3] = ["_/classes/", "_/schema/", "_/views/"];

impl NodeRequestHandler {
    /// `user` is `None` for a member.
    pub(super) async fn serve_catalog(
        &self,
        request: CatalogRequest,
        user: Option<&str>,
    ) -> Result<CatalogReply, Failure> {
        self.confirm_meta_leader().await?;
        let at = if request.at == 0 { self.clock.now().0 } else { request.at };
        let cluster = self.view.current();
        let mut rows = Vec::new();
        for prefix in PREFIXES {
            let range = KeyRange::with_prefix(prefix.as_bytes()).expect("the prefix is a valid key");
            let found = self.metadata_rows(&range, at).await?.into_iter();
            let visible = found.filter(|row| self.may_see(&cluster, user, row));
            rows.extend(visible.map(|row| CatalogRow { key: row.key, value: row.value }));
        }
        Ok(CatalogReply { at, rows })
    }

    async fn metadata_rows(&self, range: &KeyRange, at: u64) -> Result<Vec<wire::Row>, Failure> {
        let mut start: Bytes = range.start.to_bytes();
        let mut rows = Vec::new();
        while !start.is_empty() {
            let options = Some(wire::ReadOptions { at, ..wire::ReadOptions::default() });
            let request = wire::Range {
                shard: ShardId::META.0,
                start,
                end: range.end_to_wire(),
                options,
                ..wire::Range::default()
            };
            let reply::Body::Range(page) = self.range(request).await? else {
                return Err(failure(FailureCode::FailureInternal, "a scan has returned no rows"));
            };
            rows.extend(page.rows);
            start = page.next;
        }
        Ok(rows)
    }

    fn may_see(&self, cluster: &ClusterMetadata, user: Option<&str>, row: &wire::Row) -> bool {
        match Key::from_internal(row.key.clone()).ok().as_ref().and_then(SystemKey::parse) {
            // Every client gets the classes with the shard map.
            Some(SystemKey::Class(_)) => true,
            Some(SystemKey::Schema(_)) => SchemaRecord::decode(row.value.clone())
                .is_ok_and(|record| user.is_none_or(|user| is_visible(cluster, user, &record))),
            Some(SystemKey::View(_)) => ViewRecord::decode(row.value.clone())
                .is_ok_and(|view| self.controller.is_visible(&view, user)),
            _ => false,
        }
    }
}
