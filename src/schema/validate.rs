//! Validates JSON values against rules, with the meaning that JSON Schema 2020-12 gives their keywords.
//!
//! References and alternatives can make a small schema read a value exponentially often, so validation has a budget. The
//! budget counts steps instead of time, and all nodes therefore get the same result. It is proportional to the length of
//! the value, and suffices to apply each rule and each pattern of the schema once for each byte.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use nodenomad_query::Value;
use nodenomad_query::pattern::Pattern;

use super::rules::{ANY, Rule, RuleId, Rules};
use super::shape::{JsonType, Shape, Violation, excerpt};

/// Maximum steps to validate the longest value. A step is about the work of one element of a pattern on one byte.
#[doc(hidden)]
pub const VALIDATION_STEPS_MAX: usize = 1 << 27;
/// Maximum number of rules that are being applied inside each other. It bounds the stack.
#[doc(hidden)]
pub const VALIDATION_DEPTH_MAX: usize = 320;
/// The steps that applying one rule takes.
const RULE_STEPS: usize = 16;
/// The bytes that one step compares or counts.
const STEP_BYTES: usize = 16;
/// The steps for each byte of a value that even the smallest schema gets.
const BYTE_STEPS_MIN: usize = 256;

type Checked = Result<(), Violation>;

struct Validator<'r> {
    rules: &'r Rules,
    steps_left: usize,
    depth: usize,
    /// Set once a limit is exceeded. The result then means nothing, because `not` may have inverted the failure.
    is_exhausted: bool,
    /// Whether violations need no message, because an alternative is only being tried.
    is_quiet: bool,
    /// Whether the violation describes only one of several alternatives that all failed.
    has_other_alternatives: bool,
}

impl Rules {
    /// Gives validation a budget. `patterns_size` is the total size of the rules' patterns.
    pub(crate) fn meter(&mut self, patterns_size: usize) {
        let rules_size: usize = self.table.iter().map(Rule::size).sum();
        self.steps_per_byte = Some(BYTE_STEPS_MIN + rules_size / STEP_BYTES + patterns_size);
    }

    /// Returns the budget for a value of this length, or `None` if the rules read each value only once.
    pub(crate) fn budget(&self, bytes: impl FnOnce() -> usize) -> Option<usize> {
        self.steps_per_byte.map(|steps| steps.saturating_mul(bytes()).min(VALIDATION_STEPS_MAX))
    }

    /// Returns the first constraint of a rule that `value` violates.
    pub(crate) fn validate(&self, id: RuleId, value: &Value) -> Checked {
        let mut validator = Validator {
            rules: self,
            steps_left: self.budget(|| length(value)).unwrap_or(usize::MAX),
            depth: 0,
            is_exhausted: false,
            is_quiet: false,
            has_other_alternatives: false,
        };
        match validator.check(id, value) {
            _ if validator.is_exhausted => {
                Err(Violation::new("is too large or too deeply nested to validate against this schema"))
            }
            Err(Violation { path, problem }) if validator.has_other_alternatives => {
                Err(Violation { path, problem: problem + "; no other alternative matches either" })
            }
            checked => checked,
        }
    }
}

impl Validator<'_> {
    fn spend(&mut self, steps: usize) -> Checked {
        self.is_exhausted |= steps > self.steps_left;
        self.steps_left = self.steps_left.saturating_sub(steps);
        if self.is_exhausted { Err(Violation::new("")) } else { Ok(()) }
    }

    fn require(&self, holds: bool, problem: impl FnOnce() -> String) -> Checked {
        match holds {
            true => Ok(()),
            false if self.is_quiet => Err(Violation::new("")),
            false => Err(Violation::new(problem())),
        }
    }

    fn accepts(&mut self, id: RuleId, value: &Value) -> bool {
        let was_quiet = std::mem::replace(&mut self.is_quiet, true);
        let checked = self.check(id, value);
        self.is_quiet = was_quiet;
        checked.is_ok()
    }

    fn check(&mut self, id: RuleId, value: &Value) -> Checked {
        self.is_exhausted |= self.depth == VALIDATION_DEPTH_MAX;
        self.spend(RULE_STEPS)?;
        if id == ANY {
            return Ok(());
        }
        let rules = self.rules;
        self.depth += 1;
        let checked = self.check_rule(rules.get(id), value);
        self.depth -= 1;
        checked
    }

    fn check_rule(&mut self, rule: &Rule, value: &Value) -> Checked {
        self.check_own_keywords(rule, value)?;
        match value {
            Value::List(items) => self.check_items(rule, items)?,
            Value::Object(fields) => self.check_fields(rule, fields)?,
            _ => {}
        }
        for id in &rule.all_of {
            self.check(*id, value)?;
        }
        if !rule.any_of.is_empty() {
            self.check_alternatives(&rule.any_of, value, false)?;
        }
        if !rule.one_of.is_empty() {
            self.check_alternatives(&rule.one_of, value, true)?;
        }
        let is_excluded = rule.not.is_some_and(|id| self.accepts(id, value));
        self.require(!is_excluded, || format!("must not be {}", excerpt(value)))
    }

    /// Checks the keywords that have no subschema.
    fn check_own_keywords(&mut self, rule: &Rule, value: &Value) -> Checked {
        let shape = &rule.shape;
        self.require(shape.allows(JsonType::of(value)), || wrong_type(shape, value))?;
        if !shape.choices.is_empty() {
            self.spend(shape.choices.iter().map(Value::size).sum::<usize>() / STEP_BYTES)?;
            self.require(shape.choices.contains(value), || wrong_choice(shape.choices.clone(), value))?;
        }
        match value {
            Value::Int(_) | Value::BigInt(_) | Value::Float(_) => self.check_number(rule, value),
            Value::Text(text) => {
                self.spend(text.len() / STEP_BYTES)?;
                self.check_bounds(&(text.chars().count() as u64), &shape.length, " characters long")?;
                let Some(pattern) = &rule.pattern else { return Ok(()) };
                let is_match = self.is_match(pattern, text)?;
                self.require(is_match, || {
                    let pattern = excerpt(&Value::from(pattern.as_str()));
                    format!("must match the pattern {pattern}, but is {}", excerpt(value))
                })
            }
            Value::List(items) => {
                self.check_bounds(&(items.len() as u64), &shape.count, " items long")?;
                if !rule.has_unique_items {
                    return Ok(());
                }
                self.spend(value.size())?;
                let mut seen = BTreeSet::new();
                let Some(repeated) = items.iter().find(|item| !seen.insert(*item)) else { return Ok(()) };
                self.require(false, || format!("must have distinct items, but repeats {}", excerpt(repeated)))
            }
            Value::Object(fields) => {
                self.spend(shape.required.iter().map(|name| 1 + name.len() / STEP_BYTES).sum())?;
                if let Some(missing) = shape.required.iter().find(|name| !fields.contains_key(*name)) {
                    return Err(Violation::new("is required").inside(missing));
                }
                self.check_bounds(&(fields.len() as u64), &rule.field_count, " fields long")
            }
            _ => Ok(()),
        }
    }

    fn check_bounds<T: Ord + fmt::Display>(
        &self,
        value: &T,
        (lowest, highest): &(Option<T>, Option<T>),
        unit: &str,
    ) -> Checked {
        if let Some(lowest) = lowest {
            self.require(value >= lowest, || format!("must be at least {lowest}{unit}, but is {value}"))?;
        }
        let Some(highest) = highest else { return Ok(()) };
        self.require(value <= highest, || format!("must be at most {highest}{unit}, but is {value}"))
    }

    fn check_number(&mut self, rule: &Rule, value: &Value) -> Checked {
        self.check_bounds(value, &rule.shape.number, "")?;
        if let Some(bound) = &rule.exclusive.0 {
            self.require(value > bound, || format!("must be greater than {bound}, but is {value}"))?;
        }
        if let Some(bound) = &rule.exclusive.1 {
            self.require(value < bound, || format!("must be less than {bound}, but is {value}"))?;
        }
        let Some(divisor) = &rule.multiple_of else { return Ok(()) };
        self.spend(4 * RULE_STEPS)?;
        self.require(is_multiple(value, divisor), || {
            format!("must be a multiple of {divisor}, but is {value}")
        })
    }

    fn is_match(&mut self, pattern: &Pattern, text: &str) -> Result<bool, Violation> {
        self.spend(pattern.cost(text).saturating_add(RULE_STEPS))?;
        Ok(pattern.is_match(text))
    }

    fn check_items(&mut self, rule: &Rule, items: &[Value]) -> Checked {
        let count = if rule.items == ANY { rule.prefix_items.len() } else { items.len() };
        for (n, item) in items.iter().enumerate().take(count) {
            let id = rule.prefix_items.get(n).copied().unwrap_or(rule.items);
            self.check(id, item).map_err(|inner| inner.inside(&format!("[{n}]")))?;
        }
        Ok(())
    }

    fn check_fields(&mut self, rule: &Rule, fields: &BTreeMap<String, Value>) -> Checked {
        for (name, value) in fields {
            self.check_field(rule, name, value).map_err(|inner| inner.inside(name))?;
        }
        Ok(())
    }

    fn check_field(&mut self, rule: &Rule, name: &str, value: &Value) -> Checked {
        self.spend(name.len() / STEP_BYTES)?;
        if rule.property_names != ANY {
            let checked = self.check(rule.property_names, &Value::from(name));
            checked.map_err(|inner| Violation::new(format!("has a name that {}", inner.problem)))?;
        }
        let mut is_listed = false;
        if let Some(id) = rule.properties.get(name) {
            is_listed = true;
            self.check(*id, value)?;
        }
        for (pattern, id) in &rule.pattern_properties {
            if self.is_match(pattern, name)? {
                is_listed = true;
                self.check(*id, value)?;
            }
        }
        match is_listed {
            true => Ok(()),
            false if rule.shape.is_closed => Err(Violation::new("is not in the schema")),
            false => self.check(rule.additional, value),
        }
    }

    /// Checks `anyOf`, or `oneOf` if `is_exclusive`. The value's type and tags usually leave one candidate, as with an
    /// optional field or a discriminated union. The violation of that candidate is then the helpful one.
    fn check_alternatives(&mut self, ids: &[RuleId], value: &Value, is_exclusive: bool) -> Checked {
        let rules = self.rules;
        self.spend(ids.iter().map(|id| RULE_STEPS * (1 + rules.get(*id).properties.len())).sum())?;
        let is_candidate = |id: &RuleId| {
            rules.get(*id).shape.allows(JsonType::of(value)) && wrong_tag(rules, *id, value).is_none()
        };
        let candidates: Vec<RuleId> = ids.iter().copied().filter(is_candidate).collect();
        if let [only] = candidates[..] {
            return self.check(only, value);
        }
        let enough = if is_exclusive { 2 } else { 1 };
        match candidates.iter().filter(|id| self.accepts(**id, value)).take(enough).count() {
            1 => Ok(()),
            _ if self.is_quiet => Err(Violation::new("")),
            0 if candidates.is_empty() => Err(no_candidate(rules, ids, value)),
            0 => {
                let has_required_fields = |id: &&RuleId| {
                    rules.get(**id).shape.required.iter().all(|name| value.get(name).is_some())
                };
                self.has_other_alternatives = true;
                self.check(*candidates.iter().find(has_required_fields).unwrap_or(&candidates[0]), value)
            }
            _ => Err(Violation::new("matches more than one alternative of oneOf")),
        }
    }
}

/// Returns about the length of the shortest JSON for a value. Formatting must not decide whether a value is valid.
fn length(value: &Value) -> usize {
    2 + match value {
        Value::Text(text) => text.len(),
        Value::List(items) => items.iter().map(length).sum(),
        Value::Object(fields) => fields.iter().map(|(name, value)| 2 + name.len() + length(value)).sum(),
        _ => 0,
    }
}

fn wrong_type(shape: &Shape, value: &Value) -> String {
    format!("must have type {}, but is {}", shape.type_names(), excerpt(value))
}

fn wrong_choice(choices: Vec<Value>, value: &Value) -> String {
    format!("must be one of {}, but is {}", excerpt(&Value::List(choices)), excerpt(value))
}

/// Finds a tag that rules out an alternative: a field that differs from the only scalar that its property allows. Returns
/// the field's name and that scalar.
fn wrong_tag<'r>(rules: &'r Rules, id: RuleId, value: &Value) -> Option<(&'r String, &'r Value)> {
    rules.get(id).properties.iter().find_map(|(name, id)| match &rules.get(*id).shape.choices[..] {
        [Value::List(_) | Value::Object(_)] => None,
        [tag] if value.get(name).is_some_and(|found| found != tag) => Some((name, tag)),
        _ => None,
    })
}

/// Describes a value whose type or tag rules out every alternative.
fn no_candidate(rules: &Rules, ids: &[RuleId], value: &Value) -> Violation {
    let tags: Vec<_> = ids.iter().filter_map(|id| wrong_tag(rules, *id, value)).collect();
    let Some(&(field, _)) = tags.first() else {
        let types = ids.iter().flat_map(|id| rules.get(*id).shape.types.iter().copied()).collect();
        return Violation::new(wrong_type(&Shape { types, ..Shape::default() }, value));
    };
    let choices = tags.iter().filter(|(name, _)| *name == field).map(|&(_, tag)| tag.clone()).collect();
    Violation::new(wrong_choice(choices, value.get(field).unwrap_or(value))).inside(field)
}

/// Divides exactly, in decimal. In binary, 19.99 would not be a multiple of 0.01. `divisor` is positive.
fn is_multiple(value: &Value, divisor: &Value) -> bool {
    let (digits, exponent) = decimal(value);
    let (unit, unit_exponent) = decimal(divisor);
    match u32::try_from(unit_exponent - exponent) {
        Ok(shift) => {
            let unit = 10_u128.checked_pow(shift).and_then(|power| power.checked_mul(unit));
            unit.map_or(digits == 0, |unit| digits.is_multiple_of(unit))
        }
        // The unit is below 2^64, so further factors of 10 cannot change whether the remainder is zero.
        Err(_) => (0..(exponent - unit_exponent).min(64)).fold(digits, |rest, _| rest * 10 % unit) == 0,
    }
}

/// Returns the digits and the power of ten of the shortest decimal that identifies a number, without its sign.
fn decimal(number: &Value) -> (u128, i32) {
    if let Value::Int(int) = number {
        return (u128::from(int.unsigned_abs()), 0);
    }
    if let Value::BigInt(digits) = number
        && let Ok(int) = digits.trim_start_matches('-').parse::<u64>()
    {
        return (int.into(), 0);
    }
    let text = format!("{:e}", number.as_float().unwrap_or_default());
    let (mantissa, exponent) = text.split_once('e').unwrap_or_default();
    let digits = || mantissa.chars().filter_map(|c| c.to_digit(10));
    let exponent = exponent.parse::<i32>().unwrap_or_default() + 1 - digits().count() as i32;
    (digits().fold(0, |sum, digit| sum * 10 + u128::from(digit)), exponent)
}
