//! Reads the vertices, edges and rows of one request at one snapshot.
//!
//! The first read takes the snapshot, so introspection needs neither the `read` permission nor the shards of the data.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use nodenomad_client::{Client, ReadOptions};
use nodenomad_graph::{
    Budget, Direction, Edge, EdgeSelection, Filter, Graph, GraphError, GraphSnapshot, Vertex,
};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_query::{Dialect, Expr, Parameters, Parser, SyntaxError, Value, WARNINGS_MAX, Warning};
use nodenomad_schema::StoredSchema;
use nodenomad_sql::{Query, QueryOptions};
use serde_json::Value as Json;
use tokio::sync::OnceCell;

use crate::failure::Failure;
use crate::governor::{FUTURE_BYTES, Governor, Held};

/// The name of the SQL parameter that holds the prefix of the rows.
const PREFIX_PARAMETER: &str = "graphql_prefix";
/// The number of copies of its condition that a read holds: in the window, the plan, the scan and the request.
const CONDITION_COPIES: usize = 4;

pub struct Source {
    client: Client,
    governor: Arc<Governor>,
    /// The name of the schema.
    pub schema: String,
    prefix: String,
    range: KeyRange,
    at: OnceCell<Timestamp>,
    graph: OnceCell<GraphSnapshot>,
    /// The warnings of the conditions on rows.
    pub warnings: Arc<Mutex<Vec<Warning>>>,
}

/// A vertex or a row.
pub struct Node {
    /// The ID of a vertex, or the key of a row.
    pub name: Vec<u8>,
    pub label: Option<String>,
    /// The properties of a vertex, or the value of a row.
    pub value: Json,
    bytes: usize,
}

/// An edge, and the vertex at its other end if the query selects that.
pub struct Link {
    pub edge: Edge,
    pub node: Option<Arc<Node>>,
}

/// A condition in the syntax of SQL, with the values of its parameters.
pub struct Condition {
    text: String,
    parameters: Parameters,
    parsed: Expr,
}

/// Which part of a list to read.
pub struct Window {
    first: usize,
    after: Option<Vec<u8>>,
    condition: Option<Condition>,
    _memory: Held,
}

/// The edges of one vertex in one direction.
pub struct EdgeList {
    pub id: String,
    pub direction: Direction,
    pub edge_type: Option<String>,
    pub window: Window,
}

#[derive(Default)]
pub struct Page {
    pub nodes: Vec<Arc<Node>>,
    pub links: Vec<Link>,
    pub end: Option<Vec<u8>>,
    pub has_more: bool,
    /// The whole list, if this is a page of edges.
    pub list: Option<EdgeList>,
    _memory: Option<Held>,
}

impl From<Vertex> for Node {
    fn from(vertex: Vertex) -> Node {
        let bytes = vertex.bytes();
        Node { name: vertex.id.into_bytes(), label: vertex.label, value: vertex.properties.into(), bytes }
    }
}

impl Condition {
    pub fn parse(text: &str, parameters: Parameters) -> Result<Condition, Failure> {
        // Graphs use this expression, while the query for rows parses the text again.
        let parse = || {
            Parser::new(text, Dialect::Sql)?
                .with_parameters(&parameters)
                .without_columns()
                .only_scalar("a condition")
        };
        let parsed = parse().map_err(invalid_condition)?;
        Ok(Condition { text: text.to_owned(), parameters, parsed })
    }

    /// The memory of the condition. A parameter is copied for each of its uses.
    fn bytes(&self) -> usize {
        self.text.len() + self.parameters.values().map(Value::size).sum::<usize>() + self.parsed.size()
    }
}

impl Window {
    fn filter(&self) -> Option<Filter> {
        self.condition.as_ref().map(|condition| Filter::from_expr(condition.parsed.clone()))
    }
}

fn invalid_condition(error: SyntaxError) -> Failure {
    let hint = error.hint.as_ref().map(|hint| format!("; {hint}")).unwrap_or_default();
    Failure::Invalid(format!("invalid `where`: {error}{hint}"))
}

impl Source {
    pub fn new(
        client: &Client,
        stored: &StoredSchema,
        at: Option<Timestamp>,
        governor: Arc<Governor>,
    ) -> Source {
        Source {
            client: client.clone(),
            governor,
            schema: stored.record.name.clone(),
            prefix: stored.schema.prefix.clone(),
            range: stored.range(),
            at: OnceCell::new_with(at),
            graph: OnceCell::new(),
            warnings: Arc::default(),
        }
    }

    pub async fn window(
        &self,
        first: usize,
        after: Option<Vec<u8>>,
        condition: Option<Condition>,
    ) -> Result<Window, Failure> {
        let bytes = after.as_ref().map_or(0, Vec::len)
            + CONDITION_COPIES * condition.as_ref().map_or(0, Condition::bytes);
        Ok(Window { first, after, condition, _memory: self.governor.hold(bytes).await? })
    }

    pub async fn at(&self) -> Result<Timestamp, GraphError> {
        let fresh = || async {
            let snapshot = self.client.fresh_snapshot_of(std::slice::from_ref(&self.range)).await?;
            Ok::<_, GraphError>(snapshot.at())
        };
        self.at.get_or_try_init(fresh).await.copied()
    }

    async fn graph(&self, bytes: usize) -> Result<GraphSnapshot, GraphError> {
        let open = || async {
            let at = self.at().await?;
            Graph::open(&self.client, &self.prefix).await?.snapshot_at(at).await
        };
        // The caller limits the time of the whole request.
        Ok(self.graph.get_or_try_init(open).await?.clone().with_budget(Budget { bytes, ..Budget::UNLIMITED }))
    }

    pub async fn vertex(&self, id: &str) -> Result<Option<Node>, Failure> {
        let read = |bytes| async move {
            let mut found = self.graph(bytes).await?.vertices([id.to_owned()].into()).await?;
            Ok(found.remove(id).map(Node::from))
        };
        let node = self.governor.read(read).await?;
        self.governor.charge(node.as_ref().map_or(0, |node| node.bytes)).await?;
        Ok(node)
    }

    pub async fn vertices(&self, label: Option<&str>, window: &Window) -> Result<Page, Failure> {
        let read = |bytes| async move {
            let filter = label.map(Filter::label).into_iter().chain(window.filter()).reduce(Filter::and);
            Ok(self.graph(bytes).await?.vertex_page(filter, window.after.as_deref(), window.first).await?)
        };
        let found = self.governor.read(read).await?;
        let nodes = found.items.into_iter().map(|vertex| Arc::new(Node::from(vertex))).collect();
        self.held(Page { nodes, end: found.end, has_more: found.has_more, ..Page::default() }).await
    }

    /// Reads a page of edges. With `needs_nodes`, one more request per shard reads the vertices at their other ends.
    pub async fn edges(&self, list: &EdgeList, needs_nodes: bool) -> Result<Page, Failure> {
        let window = &list.window;
        let read = |bytes| async move {
            let graph = self.graph(bytes).await?;
            let (edge_type, after) = (list.edge_type.as_deref(), window.after.as_deref());
            let found = graph
                .edge_page(&list.id, list.direction, edge_type, window.filter(), after, window.first)
                .await?;
            let far = |edge: &Edge| edge.id.other_end(&list.id).to_owned();
            let ids = found.items.iter().filter(|_| needs_nodes).map(far).collect();
            let left = bytes - found.items.iter().map(Edge::bytes).sum::<usize>();
            let vertices = self.graph(left).await?.vertices(ids).await?;
            let nodes: BTreeMap<_, _> =
                vertices.into_iter().map(|(id, vertex)| (id, Arc::new(Node::from(vertex)))).collect();
            let mut page = Page { end: found.end, has_more: found.has_more, ..Page::default() };
            for edge in found.items {
                let node = nodes.get(&far(&edge)).cloned();
                if needs_nodes && node.is_none() {
                    let id = far(&edge);
                    return Err(Failure::Invalid(format!(
                        "an edge leads to the vertex {id}, which does not exist; run `nomad graph check`"
                    )));
                }
                page.nodes.extend(node.clone());
                page.links.push(Link { edge, node });
            }
            Ok(page)
        };
        self.held(self.governor.read(read).await?).await
    }

    pub async fn count(&self, list: &EdgeList) -> Result<u64, Failure> {
        let read = |bytes| async move {
            let types = list.edge_type.iter().cloned().collect();
            let selection = EdgeSelection {
                direction: list.direction,
                types,
                filter: list.window.filter(),
                newest: None,
            };
            Ok(self.graph(bytes).await?.count_edges(&list.id, &selection).await?)
        };
        self.governor.read(read).await
    }

    pub async fn row(&self, key: &str) -> Result<Option<Node>, Failure> {
        if !key.starts_with(&self.prefix) {
            return Err(Failure::Invalid(format!("the key must start with {}", self.prefix)));
        }
        let condition =
            Condition::parse("key() = $wanted", Parameters::from([("wanted".to_owned(), key.into())]))?;
        let window = self.window(1, None, Some(condition)).await?;
        let node = self.governor.read(|bytes| self.query(&window, bytes)).await?.pop();
        self.governor.charge(node.as_ref().map_or(0, |node| node.bytes)).await?;
        Ok(node)
    }

    pub async fn rows(&self, window: &Window) -> Result<Page, Failure> {
        let rows = self.governor.read(|bytes| self.query(window, bytes)).await?;
        let has_more = rows.len() > window.first;
        let nodes: Vec<_> = rows.into_iter().take(window.first).map(Arc::new).collect();
        let end = nodes.last().map(|node| node.name.clone());
        self.held(Page { nodes, end, has_more, ..Page::default() }).await
    }

    /// Returns the rows of the window, and the next row if there is one.
    async fn query(&self, window: &Window, max_bytes: usize) -> Result<Vec<Node>, Failure> {
        // The condition is a complete expression, so it cannot change the rest of the statement. It can end with a comment.
        let (clause, mut parameters) = match &window.condition {
            Some(condition) => (format!("WHERE (\n{}\n)", condition.text), condition.parameters.clone()),
            None => <_>::default(),
        };
        parameters.insert(PREFIX_PARAMETER.to_owned(), self.prefix.as_str().into());
        let text =
            format!("SELECT * FROM ${PREFIX_PARAMETER} {clause} ORDER BY key() LIMIT {}", window.first + 1);
        let mut query = Query::parse(&text, &parameters).map_err(invalid_condition)?;
        if let Some(after) = &window.after {
            let key = Key::from_name(after).ok().filter(|key| self.range.contains(key));
            let foreign = || Failure::Invalid("the cursor does not belong to this list".to_owned());
            query = query.after(&key.ok_or_else(foreign)?);
        }
        let read = ReadOptions { at: Some(self.at().await?), ..ReadOptions::default() };
        let mut rows = query.run(&self.client, QueryOptions { read, ..QueryOptions::default() }).await?;
        let (mut nodes, mut total) = (Vec::new(), 0);
        while let Some(batch) = rows.next_batch().await? {
            for row in batch {
                let bytes = row.iter().map(Value::size).sum();
                total += bytes;
                if total > max_bytes {
                    return Err(Failure::large_page());
                }
                let (name, value) = match <[Value; 2]>::try_from(row) {
                    Ok([Value::Text(key), value]) => (key.into_bytes(), value),
                    Ok([Value::Bytes(key), value]) => (key, value),
                    _ => unreachable!("the statement selects a key and a value"),
                };
                nodes.push(Node { name, label: None, value: value.into_json(), bytes });
            }
        }
        self.add_warnings(rows.warnings().await);
        Ok(nodes)
    }

    fn add_warnings(&self, found: Vec<Warning>) {
        let mut warnings = self.warnings.lock().unwrap_or_else(PoisonError::into_inner);
        for warning in found {
            if warnings.len() < WARNINGS_MAX && !warnings.contains(&warning) {
                warnings.push(warning);
            }
        }
    }

    async fn held(&self, page: Page) -> Result<Page, Failure> {
        let sizes =
            page.nodes.iter().map(|node| node.bytes).chain(page.links.iter().map(|link| link.edge.bytes()));
        let bytes = sizes.map(|bytes| bytes + FUTURE_BYTES).sum();
        Ok(Page { _memory: Some(self.governor.hold(bytes).await?), ..page })
    }
}
