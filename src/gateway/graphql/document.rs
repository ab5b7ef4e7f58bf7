//! Parses a query, and bounds its depth, size and cost before anything is read.
//!
//! The library has limits of its own, but checks them after steps that a short query can make arbitrarily expensive: its
//! parser recurses for every bracket, and its validation expands every fragment.
//!
//! This module also makes up for two gaps in the library. It merges fields that conflict across fragments, and it
//! returns null for an object of which no field is selected.

use std::collections::BTreeSet;

use async_graphql::parser::types::{
    BaseType, Directive, DocumentOperations, ExecutableDocument, Field, OperationDefinition, OperationType,
    Selection, SelectionSet, TypeCondition,
};
use async_graphql::{Name, Pos, Positioned, ServerError, Value, Variables};

use crate::failure::Failure;
use crate::governor::{CONCURRENCY, DEPTH_MAX, FUTURE_BYTES, PLACEHOLDER, value_bytes};

/// The maximum size of a query, and of its variables as JSON.
pub const TEXT_MAX_BYTES: usize = 64 << 10;
/// The maximum number of fields, fragments, arguments and directives in a query, with its fragments expanded. Each alias
/// is a field.
pub const SELECTIONS_MAX: usize = 1000;
/// The maximum cost of a query: the number of fields in its response if every page is full.
pub const COST_MAX: u64 = 100_000;
/// The number of items in a page, unless `first` sets it.
pub const PAGE_DEFAULT: u64 = 20;
/// The maximum of `first`.
pub const PAGE_MAX: u64 = 1000;
/// The maximum nesting of brackets, and of fields and fragments together.
pub const NESTING_MAX: usize = 48;
/// The library compares the arguments of repeated fields pairwise. No field has this many.
const ARGUMENTS_MAX: usize = 8;
/// The maximum memory of all arguments. The library copies a variable for each of its uses.
const ARGUMENTS_MAX_BYTES: usize = 2 << 20;
/// The fields that hold the items of a page. The generated API has no other fields with these names.
pub const LISTS: [&str; 2] = ["nodes", "edges"];
/// The interface of all vertices. Every other type of the generated API that has fields is an object type.
pub const VERTEX: &str = "Vertex";

/// A query that is within the limits.
pub struct Document {
    pub parsed: ExecutableDocument,
    /// Has a value for each variable of the operation.
    pub variables: Variables,
    /// The memory for the fields that are being resolved at one time, with their arguments.
    pub working_bytes: usize,
    /// The keys of the response's `data`, in order.
    pub keys: Vec<Name>,
}

/// Where a selection is in its operation.
#[derive(Clone, Copy)]
struct Level<'d> {
    depth: usize,
    nesting: usize,
    /// The maximum number of objects to which the selection applies.
    objects: u64,
    /// The page size of the enclosing field.
    first: u64,
    /// The index of the enclosing field in [`Walk::fields`].
    parent: Option<usize>,
    /// The object type to which fragments restrict the selection.
    only_on: Option<&'d Name>,
}

struct Walk<'d> {
    document: &'d ExecutableDocument,
    variables: &'d Variables,
    used_fragments: BTreeSet<&'d Name>,
    selections: usize,
    argument_bytes: usize,
    cost: u64,
    keys: Vec<Name>,
    /// The fields of the current operation so far, with its fragments expanded.
    fields: Vec<(&'d Positioned<Field>, Level<'d>)>,
}

impl Document {
    pub fn parse(
        text: &str,
        operation: Option<&str>,
        mut variables: Variables,
    ) -> Result<Document, ServerError> {
        check_brackets(text.as_bytes())?;
        let mut parsed = async_graphql::parser::parse_query(text)?;
        let chosen = choose(&parsed, operation)?;
        // The library does not apply the defaults to `@skip` and `@include`.
        for definition in &chosen.node.variable_definitions {
            let name = &definition.node.name.node;
            if !variables.contains_key(name) {
                let missing =
                    || Failure::Invalid(format!("the variable ${name} needs a value")).at(definition.pos);
                variables.insert(name.clone(), definition.node.default_value().ok_or_else(missing)?.clone());
            }
        }
        let mut walk = Walk {
            document: &parsed,
            variables: &variables,
            used_fragments: BTreeSet::new(),
            selections: 0,
            argument_bytes: 0,
            cost: 0,
            keys: Vec::new(),
            fields: Vec::new(),
        };
        // The library validates all operations, but only the chosen one has a cost.
        for (_, other) in parsed.operations.iter().filter(|(_, other)| other.pos != chosen.pos) {
            walk.operation(other)?;
        }
        (walk.cost, walk.keys) = (0, Vec::new());
        walk.operation(chosen)?;
        let unused = parsed.fragments.iter().filter(|(name, _)| !walk.used_fragments.contains(name));
        if let Some((name, fragment)) = unused.min_by_key(|(_, fragment)| fragment.pos) {
            return Err(Failure::Invalid(format!("the fragment {name} is not used")).at(fragment.pos));
        }
        let Walk { selections, argument_bytes, cost, keys, .. } = walk;
        if cost > COST_MAX {
            let message = format!(
                "the query has a cost of {cost}, and the maximum is {COST_MAX}; lower `first`, or select fewer fields"
            );
            return Err(Failure::TooLarge(message).at(chosen.pos));
        }
        let working_bytes = CONCURRENCY * (selections * FUTURE_BYTES + argument_bytes);
        let operations = match &mut parsed.operations {
            DocumentOperations::Single(operation) => vec![operation],
            DocumentOperations::Multiple(operations) => operations.values_mut().collect(),
        };
        let sets = operations.into_iter().map(|operation| &mut operation.node.selection_set);
        for set in sets.chain(parsed.fragments.values_mut().map(|fragment| &mut fragment.node.selection_set))
        {
            add_placeholders(&mut set.node);
        }
        Ok(Document { parsed, variables, working_bytes, keys })
    }
}

/// Selects a [`PLACEHOLDER`] in each object for which directives or type conditions could leave no field.
fn add_placeholders(set: &mut SelectionSet) {
    let is_certain = |selection: &Positioned<Selection>| matches!(&selection.node, Selection::Field(field) if field.node.directives.is_empty());
    for selection in &mut set.items {
        let at = selection.pos;
        match &mut selection.node {
            Selection::Field(field) => {
                let inner = &mut field.node.selection_set.node;
                add_placeholders(inner);
                if !inner.items.is_empty() && !inner.items.iter().any(is_certain) {
                    let placeholder = Field {
                        alias: Some(Positioned::new(Name::new(PLACEHOLDER), at)),
                        name: Positioned::new(Name::new("__typename"), at),
                        arguments: Vec::new(),
                        directives: Vec::new(),
                        selection_set: Positioned::new(SelectionSet::default(), at),
                    };
                    inner.items.push(Positioned::new(Selection::Field(Positioned::new(placeholder, at)), at));
                }
            }
            Selection::InlineFragment(inline) => add_placeholders(&mut inline.node.selection_set.node),
            Selection::FragmentSpread(_) => {}
        }
    }
}

fn is_same_call(one: &Field, other: &Field) -> bool {
    one.name.node == other.name.node
        && one.arguments.len() == other.arguments.len()
        && one.arguments.iter().all(|(name, value)| other.get_argument(&name.node) == Some(value))
}

impl<'d> Level<'d> {
    /// The level inside a fragment.
    fn on(self, condition: Option<&'d Positioned<TypeCondition>>) -> Level<'d> {
        let object_type = condition.map(|it| &it.node.on.node).filter(|name| name.as_str() != VERTEX);
        Level { only_on: object_type.or(self.only_on), ..self }
    }
}

fn choose<'d>(
    document: &'d ExecutableDocument,
    wanted: Option<&str>,
) -> Result<&'d Positioned<OperationDefinition>, Failure> {
    let mut matching =
        document.operations.iter().filter(|(name, _)| wanted.is_none() || name.map(Name::as_str) == wanted);
    match (matching.next(), matching.next()) {
        (Some((_, operation)), None) => Ok(operation),
        (None, _) => {
            Err(Failure::Invalid(format!("there is no operation named {}", wanted.unwrap_or_default())))
        }
        _ => Err(Failure::Invalid(
            "the query has several operations; choose one with `operationName`".to_owned(),
        )),
    }
}

/// Bounds the nesting of the brackets outside strings and comments.
fn check_brackets(mut rest: &[u8]) -> Result<(), Failure> {
    const BLOCK: &[u8] = b"\"\"\"";
    let mut nesting = 0_usize;
    while let Some(&byte) = rest.first() {
        let length = match byte {
            b'"' if rest.starts_with(BLOCK) => string_length(rest, BLOCK, &[b"\\\"\"\""])?,
            b'"' => string_length(rest, b"\"", &[b"\\\\", b"\\\""])?,
            b'#' => rest.iter().position(|byte| b"\r\n".contains(byte)).unwrap_or(rest.len()),
            b'{' | b'[' | b'(' if nesting == NESTING_MAX => {
                return Err(Failure::TooLarge(format!("the query nests more than {NESTING_MAX} brackets")));
            }
            b'{' | b'[' | b'(' => {
                nesting += 1;
                1
            }
            b'}' | b']' | b')' => {
                nesting = nesting.saturating_sub(1);
                1
            }
            _ => 1,
        };
        rest = &rest[length..];
    }
    Ok(())
}

/// Returns the length of the string at the start of `text`, with its quotes.
fn string_length(text: &[u8], quote: &[u8], escapes: &[&[u8]]) -> Result<usize, Failure> {
    let mut length = quote.len();
    while length < text.len() {
        if text[length..].starts_with(quote) {
            return Ok(length + quote.len());
        }
        length +=
            escapes.iter().find(|escape| text[length..].starts_with(escape)).map_or(1, |escape| escape.len());
    }
    Err(Failure::Invalid("a string in the query has no closing quote".to_owned()))
}

impl<'d> Walk<'d> {
    fn operation(&mut self, operation: &'d Positioned<OperationDefinition>) -> Result<(), ServerError> {
        let OperationDefinition { ty, variable_definitions, directives, selection_set } = &operation.node;
        let refusal = match ty {
            OperationType::Query => None,
            OperationType::Mutation => Some("mutations are not supported; write with the REST API"),
            OperationType::Subscription => {
                Some("subscriptions are not supported; watch keys with /v1/changes")
            }
        };
        if let Some(refusal) = refusal {
            return Err(Failure::Invalid(refusal.to_owned()).at(operation.pos));
        }
        // The library panics on a default value for a list of an unknown type.
        let mut types = variable_definitions.iter().map(|definition| &definition.node.var_type);
        if let Some(list) = types.find(|declared| matches!(declared.node.base, BaseType::List(_))) {
            return Err(Failure::Invalid("no argument takes a list".to_owned()).at(list.pos));
        }
        self.count(variable_definitions.len(), directives, operation.pos)?;
        self.fields.clear();
        let root = Level { depth: 1, nesting: 1, objects: 1, first: 1, parent: None, only_on: None };
        self.selection_set(&selection_set.node, root)
    }

    fn count(
        &mut self,
        items: usize,
        directives: &[Positioned<Directive>],
        at: Pos,
    ) -> Result<(), ServerError> {
        self.selections += items + directives.iter().map(|it| 1 + it.node.arguments.len()).sum::<usize>();
        for (_, argument) in directives.iter().flat_map(|directive| &directive.node.arguments) {
            let value = argument.node.clone().into_const_with(|name| self.expand(&name, at))?;
            self.measure(&value, at)?;
        }
        if self.selections > SELECTIONS_MAX {
            let message = format!(
                "the query has more than {SELECTIONS_MAX} fields, aliases and arguments, with its fragments expanded"
            );
            return Err(Failure::TooLarge(message).at(at));
        }
        Ok(())
    }

    /// Measures one use of a variable, and returns a placeholder for it.
    fn expand(&mut self, variable: &Name, at: Pos) -> Result<Value, ServerError> {
        let variables = self.variables;
        self.measure(variables.get(variable).unwrap_or(&Value::Null), at).map(|()| Value::Null)
    }

    fn measure(&mut self, argument: &Value, at: Pos) -> Result<(), ServerError> {
        self.argument_bytes += value_bytes(argument);
        if self.argument_bytes > ARGUMENTS_MAX_BYTES {
            let message = "the arguments are too large, with their variables and fragments expanded";
            return Err(Failure::TooLarge(message.to_owned()).at(at));
        }
        Ok(())
    }

    fn selection_set(&mut self, set: &'d SelectionSet, level: Level<'d>) -> Result<(), ServerError> {
        let nested = Level { nesting: level.nesting + 1, ..level };
        for selection in &set.items {
            if level.nesting > NESTING_MAX {
                let message = format!(
                    "the query nests more than {NESTING_MAX} fields and fragments, or a fragment contains itself"
                );
                return Err(Failure::TooLarge(message).at(selection.pos));
            }
            self.count(1, selection.node.directives(), selection.pos)?;
            match &selection.node {
                Selection::Field(field) => self.field(field, nested)?,
                Selection::InlineFragment(inline) => self.selection_set(
                    &inline.node.selection_set.node,
                    nested.on(inline.node.type_condition.as_ref()),
                )?,
                Selection::FragmentSpread(spread) => {
                    // The library reports a fragment that is not defined.
                    let name = &spread.node.fragment_name.node;
                    let Some(fragment) = self.document.fragments.get(name) else { continue };
                    self.used_fragments.insert(name);
                    self.count(0, &fragment.node.directives, fragment.pos)?;
                    self.selection_set(
                        &fragment.node.selection_set.node,
                        nested.on(Some(&fragment.node.type_condition)),
                    )?;
                }
            }
        }
        Ok(())
    }

    /// Whether two of the fields can have the same path in a response.
    fn overlap(&self, one: usize, other: usize) -> bool {
        let ((field, level), (other_field, other_level)) = (self.fields[one], self.fields[other]);
        level.depth == other_level.depth
            && field.node.response_key().node == other_field.node.response_key().node
            && level.only_on.zip(other_level.only_on).is_none_or(|(one, other)| one == other)
            && level
                .parent
                .zip(other_level.parent)
                .is_none_or(|(one, other)| one == other || self.overlap(one, other))
    }

    /// Records a field and returns its index. Fields with one path in the response are merged, so they must have the same
    /// name and arguments (GraphQL specification, 5.3.2).
    fn add_field(&mut self, field: &'d Positioned<Field>, level: Level<'d>) -> Result<usize, ServerError> {
        let index = self.fields.len();
        self.fields.push((field, level));
        let conflicts = |other: usize| {
            self.overlap(index, other) && !is_same_call(&field.node, &self.fields[other].0.node)
        };
        if (0..index).any(conflicts) {
            let message = format!(
                "two fields named `{}` conflict, because they select different fields or have different arguments; give one \
                 of them another alias",
                field.node.response_key().node
            );
            return Err(Failure::Invalid(message).at(field.pos));
        }
        Ok(index)
    }

    fn field(&mut self, selected: &'d Positioned<Field>, level: Level<'d>) -> Result<(), ServerError> {
        let (position, field) = (selected.pos, &selected.node);
        if level.depth > DEPTH_MAX {
            return Err(
                Failure::TooLarge(format!("the query has a depth of more than {DEPTH_MAX}")).at(position)
            );
        }
        if field.arguments.len() > ARGUMENTS_MAX {
            return Err(
                Failure::Invalid(format!("`{}` has too many arguments", field.name.node)).at(position)
            );
        }
        self.count(field.arguments.len(), &[], position)?;
        for (_, argument) in &field.arguments {
            let value = argument.node.clone().into_const_with(|name| self.expand(&name, position))?;
            self.measure(&value, position)?;
        }
        let parent = Some(self.add_field(selected, level)?);
        self.cost = self.cost.saturating_add(level.objects);
        if level.depth == 1 {
            self.keys.push(field.response_key().node.clone());
        }
        let variable = |name: Name| self.variables.get(&name).cloned().ok_or(());
        let first = match field
            .get_argument("first")
            .map(|first| first.node.clone().into_const_with(variable))
        {
            // The resolver refuses a number that is out of range, with a more helpful message.
            Some(Ok(Value::Number(first))) => first.as_u64().filter(|first| *first <= PAGE_MAX).unwrap_or(1),
            _ => PAGE_DEFAULT,
        };
        let items = if LISTS.contains(&field.name.node.as_str()) { level.first } else { 1 };
        let objects = level.objects.saturating_mul(items);
        self.selection_set(
            &field.selection_set.node,
            Level { depth: level.depth + 1, objects, first, parent, only_on: None, ..level },
        )
    }
}
