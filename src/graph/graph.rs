//! The handle of a graph: its creation and removal, and the schema that its writes rely on.
//!
//! A graph exists while a graph schema covers its prefix. Every write names the version of that schema, and the fence
//! refuses an outdated one. The handle then reloads the schema and repeats the write, so all writers agree on which edge
//! types are ordered, and none can write to a graph that has been dropped.
//!
//! The clones of a handle share their concurrent requests for a timestamp, for the header and for the schema. They
//! also share commits ([`crate::blind_write`]) and scans of single lists ([`crate::shared_scan`]).

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::Arc;

use futures_util::{FutureExt, TryStreamExt};
use nodenomad_client::schema::{ApplyOptions, GraphSchema, SchemaError, StoredSchema, Violation};
use nodenomad_client::{BatchOperation, Client, Effects, Error, RangeQuery, Snapshot, Txn};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::reason::violation_in;
use nodenomad_model::wire::Owner;
use nodenomad_net::compile_once;
use nodenomad_net::rounds::{Rounds, SharedFuture};
use nodenomad_query::Value;
use parking_lot::Mutex;
use serde_json::{Value as Json, json};

use crate::blind_write::{BlindWrite, GroupCommit};
use crate::element::{Edge, EdgeId, GraphOptions, Properties, Vertex, validate_name};
use crate::error::GraphError;
use crate::layout::{Layout, RowKey};
use crate::shared_scan::SharedScans;

/// How often a write reloads the schema before it gives up.
const RELOADS_MAX: u32 = 5;
/// The value of the `C` row. It tells an unfinished drop from a user's key of the same name.
const DROPPED: &str = "dropped graph";

/// A graph in a cluster. It is cheap to clone.
#[derive(Clone)]
pub struct Graph(Arc<Handle>);

struct Handle {
    client: Client,
    layout: Layout,
    definition: Mutex<Arc<Definition>>,
    timestamps: Rounds<Result<Present, Error>>,
    reloads: Rounds<Result<Option<Arc<Definition>>, Error>>,
    commits: GroupCommit,
    scans: SharedScans,
}

/// What the `C` and `D` rows say at one timestamp.
#[derive(Clone)]
pub(crate) enum Header {
    Dropped,
    /// The vertices that are deleted, but whose edges may still be stored.
    Deletions(Arc<BTreeSet<String>>),
}

/// A fresh timestamp of the graph.
#[derive(Clone)]
pub(crate) struct Present {
    pub at: Timestamp,
    /// The header at that timestamp. It is read once, and only if a caller awaits it.
    pub header: SharedFuture<Result<Header, Error>>,
}

/// One version of a graph's schema.
pub(crate) struct Definition {
    pub schema: Arc<StoredSchema>,
    pub options: GraphOptions,
    /// A client whose writes name this version.
    pub writer: Client,
}

impl Graph {
    /// Creates a graph that accepts all labels, edge types and properties. This needs the `config` permission. The
    /// prefix must be empty, or hold the restored rows of a graph. A graph schema that is applied with
    /// [`Client::apply_schema`] also creates a graph.
    pub async fn create(client: &Client, prefix: &str, options: &GraphOptions) -> Result<Graph, GraphError> {
        let layout = Layout::new(prefix)?;
        let mut edges = Properties::new();
        for (edge_type, property) in &options.order {
            validate_name("an edge type", edge_type)?;
            validate_name("the name of a property", property)?;
            edges.insert(edge_type.clone(), json!({ "x-order-by": property }));
        }
        let schema = json!({ "title": schema_name(prefix), "x-prefix": prefix, "x-graph": { "open": true, "edges": edges } });
        let text = format!("{schema:#}\n");
        let existing = client.schema_of(prefix.as_bytes()).await?.map(|it| (it.is_complete(), it.record));
        // An interrupted call has left the same schema unverified.
        if existing.as_ref().is_some_and(|(is_complete, it)| *is_complete || it.dropped || it.text != text) {
            return Err(GraphError::Invalid(format!("{prefix} already belongs to a graph or a schema")));
        }
        for reverse in [false, true] {
            let query = RangeQuery { reverse, ..RangeQuery::new(layout.all()) };
            let Some(found) = client.keys(query).try_next().await? else { break };
            return Err(GraphError::Invalid(match layout.parse(&found.key) {
                Some(RowKey::Dropped) => {
                    format!("the graph at {prefix} has not been dropped completely; drop it again")
                }
                None => format!("{prefix} holds other keys, such as {}", found.key.escape_ascii()),
                Some(_) => continue,
            }));
        }
        let expected_version = Some(existing.map_or(0, |(_, it)| it.version));
        let options = ApplyOptions { expected_version, ..ApplyOptions::default() };
        let applied = client.apply_schema_with(&text, &options).await?;
        Ok(Graph::new(client, layout, Definition::new(client, Arc::new(applied.schema))))
    }

    /// Opens an existing graph.
    pub async fn open(client: &Client, prefix: &str) -> Result<Graph, GraphError> {
        let lookup =
            async move { client.schema_of(prefix.as_bytes()).await.map(|found| found.map(Arc::new)) };
        Graph::open_with(client, prefix, Box::pin(lookup)).await
    }

    /// Like [`Graph::open`]. `lookup` must return what [`Client::schema_of`] would return for the prefix.
    #[doc(hidden)]
    pub async fn open_with(
        client: &Client,
        prefix: &str,
        lookup: impl Future<Output = Result<Option<Arc<StoredSchema>>, Error>>,
    ) -> Result<Graph, GraphError> {
        let layout = Layout::new(prefix)?;
        if let Some(schema) = lookup.await?.filter(|found| is_graph_at(found, prefix)) {
            return Ok(Graph::new(client, layout, Definition::new(client, schema)));
        }
        // The cluster hides a schema from a user who is not allowed to use its keys.
        match Box::pin(client.peeking().get(prefix.as_bytes())).await {
            Err(denied @ Error::Forbidden(_)) => Err(denied.into()),
            _ => Err(GraphError::NoGraph(prefix.to_owned())),
        }
    }

    fn new(client: &Client, layout: Layout, definition: Definition) -> Graph {
        Graph(Arc::new(Handle {
            client: client.clone(),
            layout,
            definition: Mutex::new(Arc::new(definition)),
            timestamps: Rounds::default(),
            reloads: Rounds::default(),
            commits: GroupCommit::default(),
            scans: SharedScans::default(),
        }))
    }

    /// Removes a graph with all its vertices and edges. Other keys under the prefix stay. This needs the `config`
    /// permission, and `read` and `write` on the prefix. The graph stops existing first, and its rows are then deleted in
    /// batches. `progress` receives the number of rows deleted so far. If the call is interrupted, repeat it.
    pub async fn drop_all(
        client: &Client,
        prefix: &str,
        progress: impl FnMut(u64),
    ) -> Result<(), GraphError> {
        let layout = Layout::new(prefix)?;
        client.require_permissions(&[Verb::Config, Verb::Read, Verb::Write], &layout.all()).await?;
        let marker = layout.dropped().to_name();
        let is_marked = client.get(&marker).await?.map(|row| row.value == DROPPED);
        // Unlike a definition, the list has a schema whose drop was interrupted.
        let schema = client.schemas().await?.into_iter().find(|schema| is_graph_at(schema, prefix));
        if schema.is_none() && is_marked != Some(true) {
            return Err(GraphError::NoGraph(prefix.to_owned()));
        }
        // A user's key with the marker's name must survive, at the price of a drop that cannot be resumed.
        let can_mark = is_marked != Some(false);
        let effects = Effects::default();
        // The marker precedes the removal of the schema, so that a repeated call always finds one of the two.
        if is_marked.is_none() {
            effects.record(1, client.with_claim(Owner::Graph, 0).put(&marker, DROPPED).await)?;
        }
        if let Some(schema) = schema {
            let dropped = client.drop_schema(&schema.record.name).await.map_err(|error| match error {
                SchemaError::Request(error) => GraphError::Client(effects.error(error)),
                other => other.into(),
            });
            dropped.map_err(|error| error.after(!effects.is_empty()))?;
            effects.commit(1);
        }
        let delete = async {
            effects.commit(effects.record(0, delete_rows(client, &layout, progress).await)?);
            if can_mark {
                effects.record(1, client.delete(&marker).await)?;
            }
            Ok(())
        };
        delete.await.map_err(|error| GraphError::Client(effects.error(error)).after(!effects.is_empty()))
    }

    /// Whether a drop of the graph with this prefix deletes the key with this name.
    #[doc(hidden)]
    pub fn has_row(prefix: &str, name: &[u8]) -> bool {
        Layout::new(prefix).is_ok_and(|layout| layout.parse(name).is_some_and(|row| row != RowKey::Dropped))
    }

    /// Whether [`Graph::drop_all`] was interrupted for this prefix, and must be called again.
    #[doc(hidden)]
    pub async fn is_half_dropped(client: &Client, prefix: &str) -> Result<bool, GraphError> {
        let marker = client.get(Layout::new(prefix)?.dropped().name()).await?;
        Ok(marker.is_some_and(|row| row.value == DROPPED))
    }

    /// The key prefix under which the graph is stored.
    pub fn prefix(&self) -> &str {
        self.0.layout.prefix()
    }

    /// The ordered edge types, according to the schema that was loaded last.
    pub fn options(&self) -> GraphOptions {
        self.definition().options.clone()
    }

    #[doc(hidden)]
    pub fn client(&self) -> &Client {
        &self.0.client
    }

    pub(crate) fn layout(&self) -> &Layout {
        &self.0.layout
    }

    pub(crate) fn shared_scans(&self) -> &SharedScans {
        &self.0.scans
    }

    pub(crate) fn definition(&self) -> Arc<Definition> {
        self.0.definition.lock().clone()
    }

    #[compile_once]
    pub(crate) async fn reload(&self) -> Result<Arc<Definition>, GraphError> {
        let round = self.0.reloads.join(|| {
            let graph = self.clone();
            async move { Ok(Definition::find(graph.client(), graph.prefix()).await?.map(Arc::new)) }.boxed()
        });
        let definition = round.await?.ok_or_else(|| GraphError::NoGraph(self.prefix().to_owned()))?;
        *self.0.definition.lock() = definition.clone();
        Ok(definition)
    }

    /// Returns a timestamp that covers every write to the graph that was acknowledged before this call.
    pub(crate) fn present(&self) -> SharedFuture<Result<Present, Error>> {
        self.0.timestamps.join(|| {
            let graph = self.clone();
            async move {
                let at = graph.client().fresh_snapshot_of(&[graph.layout().all()]).await?.at();
                Ok(Present { at, header: async move { graph.header_at(at).await }.boxed().shared() })
            }
            .boxed()
        })
    }

    /// Returns the snapshot of a transaction that may read any row of the graph.
    pub(crate) async fn snapshot_for(&self, txn: &Txn) -> Result<Snapshot, Error> {
        txn.snapshot_from(|| async { Ok(self.present().await?.at) }).await
    }

    pub(crate) async fn header_at(&self, at: Timestamp) -> Result<Header, Error> {
        let mut rows = self.client().snapshot(at).range(RangeQuery::new(self.layout().header()));
        let mut deleted = BTreeSet::new();
        while let Some(row) = rows.try_next().await? {
            match self.layout().parse(&row.key) {
                Some(RowKey::Deletion(id)) => _ = deleted.insert(id.to_owned()),
                Some(RowKey::Dropped) => return Ok(Header::Dropped),
                // Only a check reports foreign rows.
                _ => {}
            }
        }
        Ok(Header::Deletions(Arc::new(deleted)))
    }

    /// Commits the write of one vertex or edge together with concurrent ones. See [`BlindWrite::commit`].
    pub(crate) async fn commit_in_group(
        &self,
        write: BlindWrite,
        definition: &Definition,
    ) -> Result<bool, Error> {
        self.0.commits.commit(write, &definition.writer, definition.schema.record.since).await
    }

    /// Runs a write, and repeats it if the schema has changed.
    pub(crate) async fn with_definition<T, W>(
        &self,
        write: impl Fn(Arc<Definition>) -> W,
    ) -> Result<T, GraphError>
    where
        W: Future<Output = Result<T, GraphError>>,
    {
        let mut definition = self.definition();
        for _ in 0..RELOADS_MAX {
            match write(definition.clone()).await {
                Err(GraphError::Client(error)) if error.is_stale_claim() => {
                    definition = self.reload().await?
                }
                // A newer schema may allow what this one refuses.
                Err(GraphError::Invalid(reason)) => {
                    let refused_by = definition.schema.record.since;
                    definition = self.reload().await?;
                    if definition.schema.record.since == refused_by {
                        return Err(GraphError::Invalid(reason));
                    }
                }
                outcome => return outcome,
            }
        }
        write(definition).await
    }

    /// Runs a transaction on the graph. `work` also receives the number of conflicts so far.
    pub(crate) async fn transact<T, W>(
        &self,
        work: impl Fn(Txn, Arc<Definition>, u32) -> W,
    ) -> Result<T, GraphError>
    where
        W: Future<Output = Result<T, GraphError>>,
    {
        let work = &work;
        self.with_definition(|definition| async move {
            let mut attempts = 0;
            let attempt = |txn| {
                attempts += 1;
                work(txn, definition.clone(), attempts - 1)
            };
            definition.writer.txn(attempt).await
        })
        .await
    }
}

/// Deletes the rows of a dropped graph, except for its marker. Returns their number.
async fn delete_rows(client: &Client, layout: &Layout, mut progress: impl FnMut(u64)) -> Result<u64, Error> {
    let mut keys = client.keys(RangeQuery::new(layout.all()));
    let mut batcher = client.batcher();
    let mut deleted = 0;
    loop {
        let key = match keys.try_next().await {
            Ok(Some(listed)) => listed.key,
            Ok(None) => return Ok(batcher.finish().await?.applied),
            Err(error) => return Err(batcher.abort(error).await),
        };
        if layout.parse(&key).is_some_and(|row| row != RowKey::Dropped) {
            batcher.push(BatchOperation::Delete { key }).await?;
            deleted += 1;
            progress(deleted);
        }
    }
}

fn is_graph_at(stored: &StoredSchema, prefix: &str) -> bool {
    stored.record.prefix == prefix.as_bytes() && stored.schema.graph().is_some()
}

/// The properties as they are stored, without those that are null.
fn value_of(properties: &Properties) -> Value {
    let present = properties.iter().filter(|(_, value)| !value.is_null());
    Value::Object(present.map(|(name, value)| (name.clone(), Json::clone(value).into())).collect())
}

/// Derives the name of a graph's schema from its prefix.
fn schema_name(prefix: &str) -> String {
    let words: Vec<&str> =
        prefix.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty()).collect();
    let plain = words.join("-");
    if prefix.len() <= 50 && prefix == format!("/{}/", words.join("/")) && !plain.contains(char::is_uppercase)
    {
        return plain;
    }
    // The words do not determine other prefixes, so their names get a hash (FNV-1a).
    let hash =
        prefix.bytes().fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
    format!("graph-{plain:.40}-{hash:08x}")
}

impl Definition {
    fn new(client: &Client, schema: Arc<StoredSchema>) -> Definition {
        let edges = schema.schema.graph().into_iter().flat_map(|graph| &graph.edges);
        let order = edges.filter_map(|(name, edge)| Some((name.clone(), edge.order_by.clone()?))).collect();
        Definition {
            writer: client.with_claim(Owner::Graph, schema.record.since),
            options: GraphOptions { order },
            schema,
        }
    }

    async fn find(client: &Client, prefix: &str) -> Result<Option<Definition>, Error> {
        let schema = client.schema_of(prefix.as_bytes()).await?.filter(|found| is_graph_at(found, prefix));
        Ok(schema.map(|schema| Definition::new(client, Arc::new(schema))))
    }

    pub fn rules(&self) -> &GraphSchema {
        self.schema.schema.graph().expect("only the schema of a graph becomes a definition")
    }

    /// Anticipates the validation of a vertex by the cluster.
    pub fn check_vertex(&self, vertex: &Vertex) -> Result<(), GraphError> {
        let label = vertex.label.as_deref().unwrap_or_default();
        let is_listed = self.rules().vertices.contains_key(label);
        let checked = is_listed.then(|| self.schema.schema.validate_as(label, &value_of(&vertex.properties)));
        self.explain("label", label, checked.flatten())
    }

    /// Anticipates the validation of an edge by the cluster, which does not check the labels of its ends.
    pub fn check_edge(&self, edge: &Edge) -> Result<(), GraphError> {
        let name = &edge.id.edge_type;
        let is_listed = self.rules().edges.contains_key(name);
        let checked = is_listed.then(|| self.schema.schema.validate_edge(name, &value_of(&edge.properties)));
        self.explain("edge type", name, checked.flatten())
    }

    /// `checked` is `None` if the schema does not list the label or the edge type.
    fn explain(
        &self,
        kind: &str,
        name: &str,
        checked: Option<Result<(), Violation>>,
    ) -> Result<(), GraphError> {
        let refusal = |rule: &dyn Display| self.violation(kind, name, rule);
        let Some(checked) = checked else {
            let unlisted = || refusal(&format!("the schema does not list this {kind}"));
            return if self.rules().open { Ok(()) } else { Err(unlisted()) };
        };
        checked.map_err(|mut violation| {
            // Backticks delimit the field in the message, from which the reason is parsed.
            violation.path = violation.path.replace('`', "\\x60");
            refusal(&violation)
        })
    }

    fn violation(&self, kind: &str, name: &str, rule: &dyn Display) -> GraphError {
        GraphError::Invalid(violation_in(&self.schema.record.name, &format!("{kind} `{name}`"), rule))
    }

    /// Whether the schema names the label of an end of this edge type.
    pub fn constrains_ends(&self, edge_type: &str) -> bool {
        self.rules()
            .edges
            .get(edge_type)
            .is_some_and(|declared| declared.from.is_some() || declared.to.is_some())
    }

    pub fn check_ends(&self, edge: &EdgeId, from: Option<&str>, to: Option<&str>) -> Result<(), GraphError> {
        let Some(declared) = self.rules().edges.get(&edge.edge_type) else { return Ok(()) };
        for (id, label, required) in [(&edge.from, from, &declared.from), (&edge.to, to, &declared.to)] {
            if let Some(required) = required.as_deref().filter(|required| label != Some(*required)) {
                let rule = format!("the edge needs the label `{required}` on {id}");
                return Err(self.violation("edge type", &edge.edge_type, &rule));
            }
        }
        Ok(())
    }
}
