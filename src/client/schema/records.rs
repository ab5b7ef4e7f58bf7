//! Reads schemas from the meta leader, and looks up keys in an index.

use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::wire::SchemaRecord;
use nodenomad_net::compile_once;
use nodenomad_net::wire::{SchemaGet, SchemaRequest, admin_request, schema_request};
use nodenomad_schema::{Schema, StoredSchema};

use crate::data::range::RangeQuery;
use crate::error::{Cause, Error};
use crate::kv::Client;

/// The schemas in a response.
pub(super) struct Records {
    pub schemas: Vec<StoredSchema>,
    /// Whether a change of one of them is not in force yet.
    pub is_pending: bool,
}

impl Client {
    /// Returns the schemas whose keys the user is allowed to read or write, ordered by prefix. The list includes a schema
    /// whose drop was interrupted.
    pub async fn schemas(&self) -> Result<Vec<StoredSchema>, Error> {
        Ok(self.get_schemas(SchemaGet::default()).await?.schemas)
    }

    /// Returns the schema with this name.
    pub async fn schema(&self, name: &str) -> Result<Option<StoredSchema>, Error> {
        Ok(self.get_named(name, false).await?.schemas.pop().filter(|stored| !stored.record.dropped))
    }

    /// Returns the schema that describes a key, or all keys with a prefix.
    pub async fn schema_of(&self, key: &[u8]) -> Result<Option<StoredSchema>, Error> {
        if key.is_empty() || self.1.number() != 0 {
            return Ok(None);
        }
        let get = SchemaGet { key: Bytes::copy_from_slice(key), ..SchemaGet::default() };
        Ok(self.get_schemas(get).await?.schemas.pop().filter(|stored| !stored.record.dropped))
    }

    /// Returns the stored versions of a schema, oldest first.
    pub async fn schema_versions(&self, name: &str) -> Result<Vec<StoredSchema>, Error> {
        Ok(self.get_named(name, true).await?.schemas)
    }

    /// Returns the keys of the rows that have an entry in `entries` ([`nodenomad_schema::Index::range`]) as of `at`, in
    /// the order of their values. Read the schema after choosing `at`, so that it does not list a dropped index.
    pub fn index_keys(&self, entries: KeyRange, at: Timestamp) -> BoxStream<'static, Result<Bytes, Error>> {
        self.snapshot(at).range(RangeQuery::new(entries)).map_ok(|entry| entry.value).boxed()
    }

    pub(super) async fn get_named(&self, name: &str, history: bool) -> Result<Records, Error> {
        if name.is_empty() {
            return Ok(Records { schemas: Vec::new(), is_pending: false });
        }
        self.get_schemas(SchemaGet { name: name.to_ascii_lowercase(), history, ..SchemaGet::default() }).await
    }

    async fn get_schemas(&self, get: SchemaGet) -> Result<Records, Error> {
        self.schema_request(schema_request::Body::Get(get)).await
    }

    #[compile_once]
    pub(super) async fn schema_request(&self, body: schema_request::Body) -> Result<Records, Error> {
        let is_list =
            matches!(&body, schema_request::Body::Get(get) if get.name.is_empty() && get.key.is_empty());
        let reply = self.admin(admin_request::Body::Schema(SchemaRequest { body: Some(body) })).await?;
        let reply = *reply.schema.unwrap_or_default();
        let parse = |record: SchemaRecord| {
            // A meta leader of release 0.5.0 puts placeholders into a list.
            let text = if is_list { Schema::real_text(&record.text) } else { record.text.clone() };
            StoredSchema::from_record(SchemaRecord { text, ..record })
        };
        let schemas = reply.schemas.into_iter().map(parse).collect::<Result<_, _>>();
        let what = "a schema uses a keyword that this release does not support";
        Ok(Records {
            schemas: schemas.map_err(|_| Error::Internal(Cause::Senseless { what }))?,
            is_pending: reply.pending,
        })
    }
}
