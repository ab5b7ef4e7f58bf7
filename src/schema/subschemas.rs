//! Parses subschemas into [`Rules`], and resolves their references. A reference never leaves the text of its schema.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use nodenomad_query::Value;
use nodenomad_query::pattern::Pattern;

use super::definition::field_path;
use super::keywords::{DefinitionError, Keywords, Parsed};
use super::rules::{ANY, Rule, RuleId, Rules};
use super::shape::{JsonType, Shape, printable};

/// Maximum total size of the patterns in one schema ([`Pattern::size`]).
#[doc(hidden)]
pub const PATTERNS_SIZE_MAX: usize = 1 << 15;
/// Maximum nesting of `$ref`, `allOf`, `anyOf`, `oneOf` and `not` for one value.
#[doc(hidden)]
pub const COMPOSITION_MAX: usize = 16;

const KEYWORDS: &str = "type, enum, const, minimum, maximum, exclusiveMinimum, exclusiveMaximum, multipleOf, \
                        minLength, maxLength, pattern, items, prefixItems, minItems, maxItems, uniqueItems, \
                        properties, required, additionalProperties, patternProperties, propertyNames, \
                        minProperties, maxProperties, allOf, anyOf, oneOf, not, $ref and $defs";
const TYPE_NAMES: &str = "string, integer, number, boolean, array, object, null, or a list of these";
const COUNT: &str = "an integer that is not negative";

/// The keywords that declare indexes, by rule and with their locations. What they mean depends on where the rule is used.
#[derive(Default)]
pub(crate) struct IndexMarks {
    /// `x-index` (false) and `x-unique` (true).
    pub fields: BTreeMap<RuleId, (String, bool)>,
    /// `x-indexes`.
    pub lists: BTreeMap<RuleId, (String, Value)>,
}

/// Collects subschemas, and parses them breadth first.
#[derive(Default)]
pub(crate) struct RuleParser {
    rules: Rules,
    /// The rule of each JSON pointer. A reference can reserve a rule before its target is found.
    ids: BTreeMap<String, RuleId>,
    /// Where each subschema is.
    locations: BTreeMap<RuleId, String>,
    /// Where each target is referred to.
    references: BTreeMap<RuleId, String>,
    pending: VecDeque<(RuleId, Keywords)>,
    marks: IndexMarks,
    patterns_size: usize,
}

impl RuleParser {
    /// Adds a subschema, which [`RuleParser::finish`] parses.
    pub fn add(&mut self, keywords: Keywords) -> RuleId {
        let id = self.id_of(keywords.pointer.clone());
        self.locations.insert(id, keywords.path.clone());
        self.pending.push_back((id, keywords));
        id
    }

    /// Adds the subschemas that exist only as targets of references.
    pub fn add_definitions(&mut self, keywords: &mut Keywords) -> Parsed<()> {
        for keyword in ["$defs", "definitions"] {
            for (_, definition) in keywords.members(keyword)? {
                self.add(definition);
            }
        }
        Ok(())
    }

    /// Parses all subschemas.
    pub fn finish(mut self) -> Parsed<(Rules, IndexMarks)> {
        while let Some((id, keywords)) = self.pending.pop_front() {
            let rule = self.parse(id, keywords)?;
            self.rules.table[id] = rule;
        }
        let is_composed = |rule: &Rule| rule.not.is_some() || rule.parts().next().is_some();
        if self.patterns_size > 0 || self.rules.table.iter().any(is_composed) {
            self.rules.meter(self.patterns_size);
        }
        if let Some((_, location)) = self.references.iter().find(|(id, _)| !self.locations.contains_key(*id))
        {
            return Err(DefinitionError::at(
                location,
                "the reference does not lead to a subschema of this file",
            ));
        }
        let mut heights = BTreeMap::new();
        for (id, location) in &self.locations {
            if height(&self.rules, *id, COMPOSITION_MAX, &mut heights).is_none() {
                let message = format!(
                    "references and alternatives form a cycle without a field or an item in it, or are nested \
                     more than {COMPOSITION_MAX} deep"
                );
                return Err(DefinitionError::at(location, message));
            }
        }
        Ok((self.rules, self.marks))
    }

    fn id_of(&mut self, pointer: String) -> RuleId {
        *self.ids.entry(pointer).or_insert_with(|| self.rules.add(Rule::default()))
    }

    fn parse(&mut self, id: RuleId, mut keywords: Keywords) -> Parsed<Rule> {
        let is_unique = keywords.flag("x-unique")? == Some(true);
        if is_unique | (keywords.flag("x-index")? == Some(true)) {
            self.marks.fields.insert(id, (keywords.path.clone(), is_unique));
        }
        if let Some(declared) = keywords.remove("x-indexes") {
            self.marks.lists.insert(id, (field_path(&keywords.path, "x-indexes"), declared));
        }
        let mut rule = Rule {
            all_of: self.list(&mut keywords, "allOf")?,
            any_of: self.list(&mut keywords, "anyOf")?,
            one_of: self.list(&mut keywords, "oneOf")?,
            not: self.single(&mut keywords, "not")?,
            ..Rule::default()
        };
        rule.all_of.extend(self.reference(&mut keywords)?);
        self.add_definitions(&mut keywords)?;
        self.parse_values(&mut keywords, &mut rule)?;
        self.parse_array(&mut keywords, &mut rule)?;
        self.parse_object(&mut keywords, &mut rule)?;
        keywords.finish(KEYWORDS)?;
        let is_alias =
            rule.all_of.len() == 1 && rule == Rule { all_of: rule.all_of.clone(), ..Rule::default() };
        Ok(Rule { is_alias, ..rule })
    }

    fn parse_values(&mut self, keywords: &mut Keywords, rule: &mut Rule) -> Parsed<()> {
        let positive = |value: &Value| number(value).filter(|number| *number > Value::Int(0));
        let mut choices = keywords.take("enum", "a list of values", list)?;
        if let Some(constant) = keywords.remove("const") {
            let is_listed = choices.is_none_or(|choices| choices.contains(&constant));
            choices = Some(if is_listed { vec![constant] } else { Vec::new() });
        }
        if choices.as_ref().is_some_and(Vec::is_empty) {
            rule.not = Some(ANY);
        }
        rule.shape = Shape {
            types: keywords.take("type", TYPE_NAMES, parse_types)?.unwrap_or_default(),
            choices: choices.unwrap_or_default(),
            number: keywords.bounds(["minimum", "maximum"], "a number", number)?,
            length: keywords.bounds(["minLength", "maxLength"], COUNT, count)?,
            ..Shape::default()
        };
        rule.exclusive = keywords.bounds(["exclusiveMinimum", "exclusiveMaximum"], "a number", number)?;
        rule.multiple_of = keywords.take("multipleOf", "a positive number", positive)?;
        if let Some(source) = keywords.text("pattern")? {
            rule.pattern = Some(self.pattern(&source, &field_path(&keywords.path, "pattern"))?);
        }
        Ok(())
    }

    fn parse_array(&mut self, keywords: &mut Keywords, rule: &mut Rule) -> Parsed<()> {
        rule.shape.count = keywords.bounds(["minItems", "maxItems"], COUNT, count)?;
        rule.has_unique_items = keywords.flag("uniqueItems")? == Some(true);
        let (first, rest) = match keywords.get("items") {
            // This is a tuple of draft 7.
            Some(Value::List(_)) => ("items", "additionalItems"),
            _ => ("prefixItems", "items"),
        };
        rule.prefix_items = self.list(keywords, first)?;
        rule.items = self.single(keywords, rest)?.unwrap_or(ANY);
        Ok(())
    }

    fn parse_object(&mut self, keywords: &mut Keywords, rule: &mut Rule) -> Parsed<()> {
        rule.field_count = keywords.bounds(["minProperties", "maxProperties"], COUNT, count)?;
        rule.shape.required = keywords.take("required", "a list of field names", names)?.unwrap_or_default();
        rule.property_names = self.single(keywords, "propertyNames")?.unwrap_or(ANY);
        if keywords.get("additionalProperties").and_then(Value::as_bool).is_some() {
            rule.shape.is_closed = keywords.flag("additionalProperties")? == Some(false);
        }
        rule.additional = self.single(keywords, "additionalProperties")?.unwrap_or(ANY);
        for (name, property) in keywords.members("properties")? {
            rule.properties.insert(name, self.add(property));
        }
        for (source, property) in keywords.members("patternProperties")? {
            let pattern = self.pattern(&source, &property.path)?;
            rule.pattern_properties.push((pattern, self.add(property)));
        }
        let lists_all_fields = rule.shape.is_closed && rule.pattern_properties.is_empty();
        match rule.shape.required.iter().find(|name| lists_all_fields && !rule.properties.contains_key(*name))
        {
            Some(name) => Err(keywords
                .error("required", format!("`{}` is required, but is not a property", printable(name)))),
            None => Ok(()),
        }
    }

    fn single(&mut self, keywords: &mut Keywords, keyword: &str) -> Parsed<Option<RuleId>> {
        Ok(keywords.subschema(keyword)?.map(|subschema| self.add(subschema)))
    }

    fn list(&mut self, keywords: &mut Keywords, keyword: &str) -> Parsed<Vec<RuleId>> {
        Ok(keywords.subschemas(keyword)?.into_iter().map(|subschema| self.add(subschema)).collect())
    }

    fn reference(&mut self, keywords: &mut Keywords) -> Parsed<Option<RuleId>> {
        let Some(reference) = keywords.text("$ref")? else { return Ok(None) };
        let pointer = reference.strip_prefix('#').and_then(percent_decode);
        let Some(pointer) = pointer.filter(|pointer| pointer.is_empty() || pointer.starts_with('/')) else {
            let hint = "copy the target into `$defs`, and refer to it as \"#/$defs/NAME\"".to_owned();
            let error = keywords.error("$ref", "a reference by URI or by anchor is not supported");
            return Err(DefinitionError { hint: Some(hint), ..error });
        };
        if keywords.is_embedded {
            // The pointer would start at that subschema.
            return Err(keywords.error("$ref", "a reference in a subschema with an `$id` is not supported"));
        }
        let id = self.id_of(pointer);
        self.references.insert(id, field_path(&keywords.path, "$ref"));
        Ok(Some(id))
    }

    fn pattern(&mut self, source: &str, location: &str) -> Parsed<Pattern> {
        let pattern =
            Pattern::search(source).map_err(|error| DefinitionError::at(location, error.to_string()))?;
        self.patterns_size += pattern.size();
        if self.patterns_size > PATTERNS_SIZE_MAX {
            let message = format!("the patterns of a schema can have at most {PATTERNS_SIZE_MAX} elements");
            return Err(DefinitionError::at(location, message));
        }
        Ok(pattern)
    }
}

/// Returns how deeply a rule nests other rules for the same value, or `None` if that exceeds `limit`, as a cycle does.
fn height(rules: &Rules, id: RuleId, limit: usize, known: &mut BTreeMap<RuleId, usize>) -> Option<usize> {
    if let Some(&found) = known.get(&id) {
        return (found <= limit).then_some(found);
    }
    let rule = &rules.table[id];
    let mut highest = 0;
    for part in rule.parts().chain(rule.not) {
        highest = usize::max(highest, 1 + height(rules, part, limit.checked_sub(1)?, known)?);
    }
    known.insert(id, highest);
    Some(highest)
}

/// Refuses a malformed escape, which `percent_encoding` would keep. All nodes must accept the same schemas.
fn percent_decode(text: &str) -> Option<String> {
    let mut parts = text.split('%');
    let mut bytes = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let (code, rest) = part.split_at_checked(2)?;
        bytes.push(u8::from_str_radix(code, 16).ok()?);
        bytes.extend_from_slice(rest.as_bytes());
    }
    String::from_utf8(bytes).ok()
}

fn parse_types(value: &Value) -> Option<BTreeSet<JsonType>> {
    let parse = |name: &Value| JsonType::ALL.into_iter().find(|kind| Some(kind.name()) == name.as_text());
    let names = list(value).filter(|names| !names.is_empty());
    names.unwrap_or_else(|| vec![value.clone()]).iter().map(parse).collect()
}

fn number(value: &Value) -> Option<Value> {
    value.as_float().map(|_| value.clone())
}

fn count(value: &Value) -> Option<u64> {
    u64::try_from(value.as_int()?).ok()
}

fn list(value: &Value) -> Option<Vec<Value>> {
    if let Value::List(items) = value { Some(items.clone()) } else { None }
}

fn names(value: &Value) -> Option<BTreeSet<String>> {
    list(value)?.iter().map(|item| item.as_text().map(str::to_owned)).collect()
}
