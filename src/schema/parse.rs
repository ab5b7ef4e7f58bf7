//! Parses the text of a schema: its name, its prefix, the labels and edge types of a graph, and its indexes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use nodenomad_model::metadata::system::{NAME_MAX_BYTES, is_name};
use nodenomad_model::requests::text;
use nodenomad_model::shard::fence::prefix_range;

use super::declaration::add_indexes;
use super::definition::{EdgeType, GraphSchema, IndexedField, LABEL, Layout, Schema, field_path};
use super::keywords::{DefinitionError, Keywords, Parsed, parse_json};
use super::outline::outlines;
use super::rules::{ANY, RuleId, Rules};
use super::shape::{JsonType, Shape, printable};
use super::subschemas::{IndexMarks, RuleParser};

/// Maximum number of indexes in one schema.
pub const INDEXES_MAX: usize = 32;

impl Schema {
    /// Converts a file to the text that is stored: UTF-8 with line feeds. Accepts a byte order mark and UTF-16.
    pub fn decode_file(file: &[u8]) -> Parsed<String> {
        let decoded = text::to_string(file).map_err(|error| DefinitionError::at("", error.to_string()))?;
        Ok(decoded.trim_ascii_end().lines().flat_map(|line| [line.trim_ascii_end(), "\n"]).collect())
    }

    /// Parses a schema.
    pub fn parse(text: &str) -> Parsed<Schema> {
        let mut root = Keywords::root(parse_json(text)?)?;
        let name =
            root.text("title")?.ok_or_else(|| root.missing("title", "\"person\""))?.to_ascii_lowercase();
        if !is_title(&name) {
            let rule = format!(
                "at most {NAME_MAX_BYTES} letters, digits, `_`, `.` and `-`, starting with a letter or digit"
            );
            return Err(
                root.error("title", format!("the title is the schema's name, so it must have {rule}"))
            );
        }
        let prefix = root.text("x-prefix")?.ok_or_else(|| root.missing("x-prefix", "\"/person/\""))?;
        prefix_range(prefix.as_bytes()).map_err(|error| root.error("x-prefix", error.to_string()))?;
        let mut indexes = Vec::new();
        let layout = match root.object("x-graph")? {
            Some(_) if !prefix.ends_with('/') || prefix == "/" => {
                return Err(root.error("x-prefix", "the prefix of a graph must have a name and end with `/`"));
            }
            Some(graph) => {
                let mut parser = RuleParser::default();
                parser.add_definitions(&mut root)?;
                root.finish("title, x-prefix, x-graph and $defs")?;
                parse_graph(parser, graph, &mut indexes)?
            }
            None => parse_rows(root, &mut indexes)?,
        };
        if indexes.len() > INDEXES_MAX {
            return Err(DefinitionError::at("", format!("a schema can have at most {INDEXES_MAX} indexes")));
        }
        Ok(Schema { name, prefix, layout, indexes })
    }
}

/// Whether a text can be the name of a schema, in any case.
pub(crate) fn is_title(title: &str) -> bool {
    is_name(&title.to_ascii_lowercase()) && title.starts_with(|c: char| c.is_ascii_alphanumeric())
}

fn parse_rows(root: Keywords, indexes: &mut Vec<IndexedField>) -> Parsed<Layout> {
    let mut parser = RuleParser::default();
    let row = Document::new(Kind::Row, String::new(), root, &mut parser);
    let (rules, mut shapes) = parse_documents(parser, &[row], indexes)?;
    Ok(Layout::Rows(shapes.swap_remove(0), Arc::new(rules)))
}

fn parse_graph(
    mut parser: RuleParser,
    mut keywords: Keywords,
    indexes: &mut Vec<IndexedField>,
) -> Parsed<Layout> {
    let (vertices, edges) = (keywords.members("vertices")?, keywords.members("edges")?);
    let open = keywords.flag("open")?.unwrap_or(vertices.is_empty() && edges.is_empty());
    let mut graph = GraphSchema { open, ..GraphSchema::default() };
    if vertices.iter().chain(&edges).any(|(name, _)| name.is_empty()) {
        return Err(DefinitionError::at(&keywords.path, "labels and edge types must not be empty"));
    }
    keywords.finish("vertices, edges and open")?;
    let mut documents = Vec::new();
    for (label, vertex) in vertices {
        graph.vertices.insert(label.clone(), Shape::default());
        documents.push(Document::new(Kind::Vertex, label, vertex, &mut parser));
    }
    for (name, mut edge) in edges {
        let mut end = |keyword| match edge.text(keyword)? {
            Some(label) if !graph.open && !graph.vertices.contains_key(&label) => {
                Err(edge.error(keyword, format!("`{}` is not one of the vertex labels", printable(&label))))
            }
            label => Ok(label),
        };
        let (from, to) = (end("x-from")?, end("x-to")?);
        let order_by = edge.text("x-order-by")?;
        graph.edges.insert(name.clone(), EdgeType { from, to, order_by, shape: Shape::default() });
        documents.push(Document::new(Kind::Edge, name, edge, &mut parser));
    }
    let (rules, shapes) = parse_documents(parser, &documents, indexes)?;
    for (Document { kind, name, path, .. }, shape) in documents.into_iter().zip(shapes) {
        if kind == Kind::Vertex {
            graph.vertices.insert(name, shape);
            continue;
        }
        let edge = graph.edges.entry(name).or_default();
        if edge
            .order_by
            .as_ref()
            .is_some_and(|field| shape.is_closed && !shape.properties.contains_key(field))
        {
            return Err(DefinitionError::at(
                &path,
                "`x-order-by` names a property that the edges cannot have",
            ));
        }
        edge.shape = shape;
    }
    Ok(Layout::Graph(graph, Arc::new(rules)))
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Row,
    Vertex,
    Edge,
}

/// The subschema of the rows, of a vertex label or of an edge type.
struct Document {
    kind: Kind,
    name: String,
    path: String,
    subschema: RuleId,
}

impl Document {
    fn new(kind: Kind, name: String, keywords: Keywords, parser: &mut RuleParser) -> Document {
        Document { kind, name, path: keywords.path.clone(), subschema: parser.add(keywords) }
    }

    /// Adds the rule that stored values obey: they are objects, and a vertex has a label. The rule is a copy of the
    /// subschema, because a reference to the subschema implies neither.
    fn add_rule(&self, rules: &mut Rules) -> Parsed<RuleId> {
        let mut rule = rules.get(self.subschema).clone();
        if rule.shape.types.iter().any(|kind| *kind != JsonType::Object) {
            let message = "a row, a vertex or an edge must have type \"object\"";
            return Err(DefinitionError::at(&field_path(&self.path, "type"), message));
        }
        rule.shape.types = BTreeSet::from([JsonType::Object]);
        if self.kind == Kind::Vertex {
            rule.properties.entry(LABEL.to_owned()).or_insert(ANY);
        }
        Ok(rules.add(rule))
    }
}

/// Returns the rules, and the shape of each document.
fn parse_documents(
    parser: RuleParser,
    documents: &[Document],
    indexes: &mut Vec<IndexedField>,
) -> Parsed<(Rules, Vec<Shape>)> {
    let (mut rules, marks) = parser.finish()?;
    // Labels that refer to one definition share its copy.
    let mut copies: BTreeMap<(Kind, RuleId), RuleId> = BTreeMap::new();
    let mut ids = Vec::new();
    for document in documents {
        let original = (document.kind, rules.resolve(document.subschema));
        let id = match copies.get(&original) {
            Some(&id) => id,
            None => document.add_rule(&mut rules)?,
        };
        copies.insert(original, id);
        ids.push(id);
        let by_name = if document.kind == Kind::Edge { &mut rules.edges } else { &mut rules.documents };
        by_name.insert(document.name.clone(), id);
    }
    let shapes = outlines(&rules, &ids).ok_or_else(|| {
        DefinitionError::at("", "the references of the schema expand to too many subschemas")
    })?;
    let mut indexer =
        Indexer { rules: &rules, marks: &marks, indexes, fields: BTreeSet::new(), lists: BTreeSet::new() };
    for (document, shape) in documents.iter().zip(&shapes).filter(|(it, _)| it.kind != Kind::Edge) {
        indexer.add_fields(document, shape)?;
        indexer.add_lists(document, shape)?;
    }
    indexer.finish()?;
    Ok((rules, shapes))
}

/// Turns the marks of rows and vertices into indexes. Generators also put a mark behind a reference, or into the
/// alternative of an optional field.
struct Indexer<'a> {
    rules: &'a Rules,
    marks: &'a IndexMarks,
    indexes: &'a mut Vec<IndexedField>,
    /// The marks of each kind that have been used.
    fields: BTreeSet<RuleId>,
    lists: BTreeSet<RuleId>,
}

impl Indexer<'_> {
    fn add_fields(&mut self, document: &Document, shape: &Shape) -> Parsed<()> {
        let rules = self.rules;
        let is_scalar = |it: &Shape| !it.allows(JsonType::Array) && !it.allows(JsonType::Object);
        let mut uniqueness: BTreeMap<&String, bool> = BTreeMap::new();
        let parts = rules.with_parts(document.subschema);
        for (field, property) in parts.into_iter().flat_map(|part| &rules.table[part].properties) {
            for id in rules.with_parts(*property) {
                let Some((location, is_unique)) = self.marks.fields.get(&id) else { continue };
                if !shape.properties.get(field).is_some_and(is_scalar) {
                    let message = "an indexed field needs a type, which cannot be array or object";
                    return Err(DefinitionError::at(location, message));
                }
                self.fields.insert(id);
                *uniqueness.entry(field).or_default() |= *is_unique;
            }
        }
        for (field, is_unique) in uniqueness {
            self.indexes.push(IndexedField::on_property(&document.name, field, is_unique));
        }
        Ok(())
    }

    fn add_lists(&mut self, document: &Document, shape: &Shape) -> Parsed<()> {
        for id in self.rules.with_parts(document.subschema) {
            let Some((location, declared)) = self.marks.lists.get(&id) else { continue };
            let mut shape = shape.clone();
            if document.kind == Kind::Vertex {
                shape.properties.remove(LABEL);
            }
            add_indexes(declared, &document.name, &shape, self.indexes)
                .map_err(|message| DefinitionError::at(location, message))?;
            self.lists.insert(id);
        }
        Ok(())
    }

    /// Refuses the marks that no row or vertex has used.
    fn finish(self) -> Parsed<()> {
        if let Some((_, (location, _))) = self.marks.fields.iter().find(|(id, _)| !self.fields.contains(*id))
        {
            let message = "only top-level fields of rows and vertices can have `x-index` or `x-unique`";
            let hint = "list a nested field in `x-indexes`, as in [{\"fields\": [\"address.city\"]}]";
            return Err(DefinitionError {
                hint: Some(hint.to_owned()),
                ..DefinitionError::at(location, message)
            });
        }
        if let Some((_, (location, _))) = self.marks.lists.iter().find(|(id, _)| !self.lists.contains(*id)) {
            let error = DefinitionError::at(location, "this keyword is not supported here");
            let hint = "put it beside the `properties` of the rows, or of a vertex label";
            return Err(DefinitionError { hint: Some(hint.to_owned()), ..error });
        }
        Ok(())
    }
}
