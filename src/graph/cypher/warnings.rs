//! Finds the labels, edge types and properties of a query that are probably mistakes.
//!
//! Each name that a query uses is an expectation. The schema settles some before the query runs, and every vertex and
//! edge that the query reads can confirm others. The shards filter, so a misspelled name often leaves nothing to see. A
//! query that has scanned the whole graph therefore ends with a bounded survey, if an expectation is still open. A query
//! that starts at an ID or in an index, or whose `LIMIT` stops the scan, makes no further request.
//!
//! A name is reported only if the schema excludes it, the survey has covered the whole graph, or a similar name was
//! seen.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::TryStreamExt;
use serde_json::Value as Json;

use super::value::Value;
use crate::budget::Meter;
use crate::element::{Edge, Element, NAME_MAX_BYTES, Properties, Vertex};
use crate::snapshot::GraphSnapshot;
use nodenomad_client::RangeQuery;
use nodenomad_client::schema::{GraphSchema, Shape};
use nodenomad_query::{WARNINGS_MAX, Warning, WarningKind, nearest};

/// The maximum number of names that are remembered for a suggestion, and of elements whose properties supply them.
const SAMPLES_MAX: usize = 256;
/// The maximum number of rows that a survey reads, and their size.
const SURVEY_ROWS: usize = 20_000;
const SURVEY_MAX_BYTES: usize = 8 << 20;

/// That some vertex or edge has a label or type, or a property.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Expectation {
    is_edge: bool,
    /// The labels or types, of which the element has one. Empty allows all.
    owners: Vec<String>,
    property: Option<String>,
    /// The JSON type of the constant with which the property is compared.
    compared_with: Option<&'static str>,
}

/// An expectation that nothing has confirmed, and what was found instead.
struct Doubt {
    expected: Expectation,
    /// The number of elements with one of the labels or types.
    candidates: usize,
    names: BTreeSet<String>,
    found_type: Option<&'static str>,
}

pub(super) struct Evidence {
    certain: Vec<Warning>,
    doubts: Vec<Doubt>,
    has_seen_all: bool,
}

impl Expectation {
    pub fn name(is_edge: bool, name: &str) -> Expectation {
        Expectation { is_edge, owners: vec![name.to_owned()], property: None, compared_with: None }
    }

    pub fn property(is_edge: bool, owners: &[String], name: &str, constant: Option<&Value>) -> Expectation {
        let compared_with = constant.and_then(|value| match value {
            Value::Bool(_) => Some("boolean"),
            Value::Integer(_) | Value::Float(_) => Some("number"),
            Value::Text(_) => Some("string"),
            Value::List(_) => Some("array"),
            _ => None,
        });
        Expectation { is_edge, owners: owners.to_vec(), property: Some(name.to_owned()), compared_with }
    }

    /// Says that the name does not exist, and suggests the nearest of the `known` ones. `scope` qualifies the elements.
    fn unknown<'n>(&self, scope: &str, known: impl IntoIterator<Item = &'n String>) -> Warning {
        let (element, kind) = if self.is_edge { ("edge", "type") } else { ("vertex", "label") };
        let owners =
            if self.owners.is_empty() { String::new() } else { format!("{} ", self.owners.join("|")) };
        let (name, message) = match &self.property {
            Some(name) => (name, format!("no {owners}{element} {scope}has the property `{name}`")),
            None => (&self.owners[0], format!("no {element} {scope}has the {kind} `{}`", self.owners[0])),
        };
        let hint =
            nearest(name, known.into_iter().map(String::as_str)).map(|near| format!("did you mean {near}?"));
        Warning::new(WarningKind::UnknownField, message, hint)
    }

    fn mismatch(&self, found: &str) -> Option<Warning> {
        let (name, wanted) = self.property.as_ref().zip(self.compared_with)?;
        let hint = match (found, wanted) {
            ("string", "number" | "boolean") => Some("put the constant in quotes"),
            ("number" | "integer" | "boolean", "string") => Some("write the constant without quotes"),
            ("array", _) => Some("to test for an item, write it before IN, as in 'x' IN a.tags"),
            _ => None,
        };
        let message =
            format!("`{name}` has the type {found}, but is compared with a constant of type {wanted}");
        Some(Warning::new(WarningKind::TypeMismatch, message, hint.map(str::to_owned)))
    }

    /// Returns `None` if the schema does not settle the expectation, and otherwise the warning if there is one.
    fn check_schema(&self, schema: &GraphSchema) -> Option<Option<Warning>> {
        let declared: BTreeMap<&String, &Shape> = match self.is_edge {
            true => schema.edges.iter().map(|(name, edge)| (name, &edge.shape)).collect(),
            false => schema.vertices.iter().collect(),
        };
        let Some(name) = &self.property else {
            let is_declared = declared.contains_key(&self.owners[0]);
            return (is_declared || !schema.open)
                .then(|| (!is_declared).then(|| self.unknown("in the schema ", declared.keys().copied())));
        };
        if !self.is_edge && (name == "id" || name == "label") {
            return Some(self.mismatch("string").filter(|_| self.compared_with != Some("string")));
        }
        let is_owner = |owner: &String| self.owners.is_empty() || self.owners.contains(owner);
        let shapes: Vec<&Shape> =
            declared.iter().filter(|(owner, _)| is_owner(owner)).map(|(_, shape)| *shape).collect();
        let has_others = schema.open && (self.owners.is_empty() || shapes.len() < self.owners.len());
        let fields: Vec<&Shape> = shapes.iter().filter_map(|shape| shape.properties.get(name)).collect();
        let is_open =
            has_others || shapes.iter().any(|shape| !shape.is_closed && !shape.properties.contains_key(name));
        let allows = |field: &&Shape, wanted: &str| {
            field
                .types
                .iter()
                .any(|kind| kind.name() == wanted || (kind.name(), wanted) == ("integer", "number"))
        };
        match (fields.first(), self.compared_with) {
            (Some(_), None) => Some(None),
            (Some(_), Some(wanted)) if fields.iter().any(|field| allows(field, wanted)) => Some(None),
            _ if is_open || shapes.is_empty() || fields.iter().any(|field| field.types.is_empty()) => None,
            (Some(field), _) => Some(self.mismatch(&field.type_names())),
            (None, _) => Some(Some(
                self.unknown("in the schema ", shapes.iter().flat_map(|shape| shape.properties.keys())),
            )),
        }
    }
}

impl Doubt {
    /// Returns whether the element confirms the expectation.
    fn add(&mut self, owner: Option<&String>, properties: &Properties) -> bool {
        let owners = &self.expected.owners;
        let is_candidate = owners.is_empty() || owner.is_some_and(|owner| owners.contains(owner));
        let mut remember = |name: &String| {
            if self.names.len() < SAMPLES_MAX && name.len() <= NAME_MAX_BYTES && !self.names.contains(name) {
                self.names.insert(name.clone());
            }
        };
        let Some(name) = &self.expected.property else {
            owner.into_iter().for_each(remember);
            return is_candidate;
        };
        if !is_candidate {
            return false;
        }
        if self.candidates < SAMPLES_MAX {
            properties.keys().for_each(&mut remember);
        }
        self.candidates += 1;
        let found = match properties.get(name) {
            None | Some(Json::Null) => return false,
            Some(Json::Bool(_)) => "boolean",
            Some(Json::Number(_)) => "number",
            Some(Json::String(_)) => "string",
            Some(Json::Array(_)) => "array",
            Some(Json::Object(_)) => "object",
        };
        self.found_type = Some(found);
        self.expected.compared_with.is_none_or(|wanted| wanted == found)
    }

    fn warning(&self, has_seen_all: bool) -> Option<Warning> {
        match self.found_type {
            Some(found) => self.expected.mismatch(found),
            // If no element has the label, that is the mistake to report.
            None if self.expected.property.is_some() && self.candidates == 0 => None,
            None if has_seen_all => Some(self.expected.unknown("", &self.names)),
            None => Some(self.expected.unknown("that was read ", &self.names)).filter(|it| it.hint.is_some()),
        }
    }
}

impl Evidence {
    pub fn new(expectations: &[Expectation], schema: &GraphSchema) -> Evidence {
        let mut evidence = Evidence { certain: Vec::new(), doubts: Vec::new(), has_seen_all: false };
        for expected in expectations {
            match expected.check_schema(schema) {
                Some(warning) => evidence.certain.extend(warning),
                None => evidence.doubts.push(Doubt {
                    expected: expected.clone(),
                    candidates: 0,
                    names: BTreeSet::new(),
                    found_type: None,
                }),
            }
        }
        evidence
    }

    pub fn add_vertex(&mut self, vertex: &Vertex) {
        self.doubts.retain_mut(|doubt| {
            doubt.expected.is_edge || !doubt.add(vertex.label.as_ref(), &vertex.properties)
        });
    }

    pub fn add_edge(&mut self, edge: &Edge) {
        self.doubts.retain_mut(|doubt| {
            !doubt.expected.is_edge || !doubt.add(Some(&edge.id.edge_type), &edge.properties)
        });
    }

    /// Reads the start of the graph until no doubt is left. The query's result is complete, so an error only ends this.
    pub async fn survey(&mut self, snapshot: &GraphSnapshot, meter: &Meter) {
        if self.doubts.is_empty() || self.has_seen_all {
            return;
        }
        let mut rows = snapshot.rows.range(RangeQuery::new(snapshot.layout().vertices("")));
        let mut bytes = 0;
        for _ in 0..SURVEY_ROWS {
            let Ok(Ok(row)) = meter.wait(rows.try_next()).await else { return };
            self.has_seen_all = row.is_none();
            let Some(row) = row else { return };
            match snapshot.layout().decode(&row.key, &row.value, None) {
                Some(Element::Vertex(vertex)) => self.add_vertex(&vertex),
                Some(Element::Edge(edge)) => self.add_edge(&edge),
                None => {}
            }
            bytes += row.key.len() + row.value.len();
            if self.doubts.is_empty() || bytes > SURVEY_MAX_BYTES {
                return;
            }
        }
    }

    pub fn warnings(&self) -> Vec<Warning> {
        let mut warnings = Vec::new();
        let found = self.doubts.iter().filter_map(|doubt| doubt.warning(self.has_seen_all));
        for warning in self.certain.iter().cloned().chain(found) {
            if warnings.len() < WARNINGS_MAX && !warnings.contains(&warning) {
                warnings.push(warning);
            }
        }
        warnings
    }
}
