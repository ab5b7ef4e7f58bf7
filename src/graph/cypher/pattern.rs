//! Parses patterns: the chains of `MATCH` and of subqueries, and their `WHERE`.

use super::lookahead::symbol;
use super::names::{Kind, Parsed, Resolver, error_since};
use super::syntax::{Binary, Expr, Hop, Loop, NamedPath, Unary};
use super::warnings::Expectation;
use crate::element::{Direction, validate_name};
use nodenomad_query::{Parser, TokenKind};

/// The maximum number of hops in the patterns of one `MATCH` or subquery.
pub const HOPS_MAX: usize = 64;

impl Resolver {
    /// Parses what follows `MATCH`.
    pub fn chains_and_filter(&mut self, parser: &mut Parser<'_>) -> Parsed<()> {
        parser.separated(|parser| self.chain(parser, true))?;
        self.filter(parser)
    }

    /// Parses one chain. A pattern that is a condition cannot declare variables.
    pub fn chain(&mut self, parser: &mut Parser<'_>, may_declare: bool) -> Parsed<()> {
        let mark = parser.mark();
        let name = (symbol(parser, 1) == "=").then(|| parser.name("a variable")).transpose()?;
        if name.is_some() {
            parser.advance();
        }
        if parser.is_at("allShortestPaths") {
            return Err(parser.unsupported("allShortestPaths").with_hint("shortestPath returns one of them"));
        }
        if ["SHORTEST", "ALL", "ANY", "( ("].iter().any(|start| parser.is_at(start)) {
            let error = parser.unsupported("a path selector or a pattern in parentheses");
            return Err(error.with_hint("write (a)-[*1..3]->(b), or shortestPath((a)-[*]->(b))"));
        }
        let is_shortest = parser.accept("shortestPath (");
        let first_hop = self.pattern.hops.len();
        let start = self.vertex(parser, may_declare)?;
        let mut left = start;
        while parser.is_at("-") || parser.is_at("<") {
            let hop = self.hop(parser, may_declare)?;
            let right = self.vertex(parser, may_declare)?;
            self.pattern.hops.push(Hop { left, right, is_shortest, ..hop });
            left = right;
        }
        let hops = &self.pattern.hops[first_hop..];
        if is_shortest {
            parser.expect(")")?;
            if !matches!(hops, [hop] if matches!(hop.length, Some((0 | 1, _)))) {
                let error =
                    error_since(parser, mark, "shortestPath needs one hop whose minimum length is 0 or 1");
                return Err(error.with_hint("shortestPath((a)-[*..10]->(b))"));
            }
        }
        let Some(name) = name else { return Ok(()) };
        let edges = hops.iter().map(|hop| hop.edges).collect();
        let slot = self.new_slot(parser, Kind::Path, &[])?;
        self.pattern.paths.push(NamedPath { slot, start, edges });
        self.declare(parser, mark, name, slot)
    }

    /// Parses `WHERE`, if it is there.
    pub fn filter(&mut self, parser: &mut Parser<'_>) -> Parsed<()> {
        let mark = parser.mark();
        if parser.accept("WHERE") {
            let conditions = self.expression(parser, Some("WHERE"))?.into_conjuncts();
            let is_element = |expr: &Expr| {
                matches!(self.kind_of(expr), Kind::Vertex | Kind::Edge | Kind::Edges | Kind::Path)
            };
            if conditions.iter().any(is_element) {
                return Err(error_since(parser, mark, "a variable alone is not a condition"));
            }
            self.pattern.conditions.extend(conditions);
        }
        let pattern = &self.pattern;
        for hop in pattern.hops.iter().filter(|hop| hop.is_shortest) {
            let paths = pattern.paths.iter().filter(|path| path.edges == [hop.edges]).map(|path| path.slot);
            let own: Vec<usize> = paths.chain([hop.edges]).collect();
            if pattern.expressions().into_iter().flat_map(Expr::slots).any(|slot| own.contains(&slot)) {
                let error = error_since(parser, mark, "a condition on a shortest path is not supported");
                return Err(
                    error.with_hint("restrict the edges in the pattern, as in -[:road*..5 {open: true}]-")
                );
            }
        }
        Ok(())
    }

    /// Parses the name of a vertex or a hop, if it has one, with what it refers to if it is defined.
    fn variable_in_pattern(
        &self,
        parser: &mut Parser<'_>,
        may_declare: bool,
    ) -> Parsed<(Option<String>, Option<usize>)> {
        let (TokenKind::Word(name) | TokenKind::Name(name)) = parser.peek().kind.clone() else {
            return Ok((None, None));
        };
        let slot = match self.find(parser, &name)? {
            Some(Expr::Slot(slot)) => Some(slot),
            Some(_) => return Err(parser.unsupported("a pattern that uses a computed column")),
            None if may_declare => None,
            None => {
                let error = parser.error(format!("the variable `{name}` is not defined"));
                return Err(error.with_hint("only a subquery declares variables, as in EXISTS { (a)-->(b) }"));
            }
        };
        parser.advance();
        Ok((Some(name), slot))
    }

    /// Parses a vertex such as `(a:person {age: 30})`, and returns its slot.
    fn vertex(&mut self, parser: &mut Parser<'_>, may_declare: bool) -> Parsed<usize> {
        let mark = parser.mark();
        parser.expect("(")?;
        let (name, known) = self.variable_in_pattern(parser, may_declare)?;
        let labels = labels(parser, "a label", true)?;
        let colon = if labels.is_empty() { "" } else { ":" };
        let shown = format!("({}{colon}{})", name.as_deref().unwrap_or_default(), labels.join("|"));
        let slot = match known.filter(|slot| matches!(self.slots[*slot].kind, Kind::Vertex | Kind::Unknown)) {
            Some(slot) => slot,
            None => {
                let slot = self.new_slot(parser, Kind::Vertex, &labels)?;
                name.map(|name| self.declare(parser, mark, name, slot)).transpose()?;
                slot
            }
        };
        if !self.pattern.vertices.iter().any(|(listed, _)| *listed == slot) {
            self.pattern.vertices.push((slot, shown));
            if slot < self.first_slot {
                self.pattern.conditions.push(Expr::unary(Unary::IsVertex, Expr::Slot(slot)));
            }
        }
        if !labels.is_empty() {
            self.pattern.conditions.push(Expr::HasLabel(Box::new(Expr::Slot(slot)), labels));
        }
        for (name, value) in self.properties(parser, ")")? {
            self.pattern.conditions.push(Expr::binary(
                Binary::Equal,
                Expr::Slot(slot).property(&name),
                value,
            ));
        }
        Ok(slot)
    }

    /// Parses a hop such as `-[r:knows*1..3]->`. The caller adds its vertices.
    fn hop(&mut self, parser: &mut Parser<'_>, may_declare: bool) -> Parsed<Hop> {
        if self.pattern.hops.len() == HOPS_MAX {
            return Err(parser.error(format!("a pattern has at most {HOPS_MAX} hops")));
        }
        let mark = parser.mark();
        let points_left = parser.accept("<");
        parser.expect("-")?;
        let mut hop = Hop::default();
        let mut variable = (None, None);
        let mut properties = Vec::new();
        if parser.accept("[") {
            variable = self.variable_in_pattern(parser, may_declare)?;
            hop.types = labels(parser, "an edge type", true)?;
            hop.length = parser.accept("*").then(|| length(parser)).transpose()?;
            properties = self.properties(parser, "]")?;
        }
        parser.expect("-")?;
        hop.direction = match (points_left, parser.accept(">")) {
            (true, false) => Direction::In,
            (false, true) => Direction::Out,
            _ => Direction::Both,
        };
        if matches!(symbol(parser, 0), "{" | "+" | "*") {
            return Err(parser
                .unsupported("a quantified pattern")
                .with_hint("write the length as in -[*1..3]->"));
        }
        let kind = if hop.length.is_some() { Kind::Edges } else { Kind::Edge };
        hop.edges = self.new_slot(parser, kind, &hop.types)?;
        let can_hold = |other: Kind| {
            other == kind || other == Kind::Unknown || (kind, other) == (Kind::Edges, Kind::Plain)
        };
        match variable {
            (_, Some(known)) if known < self.first_slot && can_hold(self.slots[known].kind) => {
                self.pattern.conditions.push(Expr::binary(
                    Binary::Equal,
                    Expr::Slot(known),
                    Expr::Slot(hop.edges),
                ));
            }
            (Some(name), _) => self.declare(parser, mark, name, hop.edges)?,
            (None, _) => {}
        }
        hop.types.iter().for_each(|name| self.expect(Expectation::name(true, name)));
        for (name, value) in properties {
            match value.fold().map_err(|message| error_since(parser, mark, message))? {
                Some(value) => {
                    self.expect(Expectation::property(true, &hop.types, &name, Some(&value)));
                    hop.properties.push((name, value));
                }
                None => self.pattern.conditions.push(each_edge_has(&hop, &name, value)),
            }
        }
        Ok(hop)
    }

    /// Parses `{name: value, ...}` if it is there, and then the closing bracket of the vertex or the hop.
    fn properties(&mut self, parser: &mut Parser<'_>, close: &str) -> Parsed<Vec<(String, Expr)>> {
        let mut properties = Vec::new();
        if !parser.accept("{ }") && parser.accept("{") {
            properties = parser.separated(|parser| {
                let name = parser.name("a property name")?;
                parser.expect(":")?;
                Ok((name, self.expression(parser, Some("a pattern"))?))
            })?;
            parser.expect("}")?;
        }
        if parser.is_at("WHERE") {
            return Err(parser.unsupported("WHERE inside a pattern").with_hint("write it after the pattern"));
        }
        parser.expect(close)?;
        Ok(properties)
    }
}

fn each_edge_has(hop: &Hop, name: &str, value: Expr) -> Expr {
    let has = |edge: Expr| Expr::binary(Binary::Equal, edge.property(name), value);
    match hop.length {
        None => has(Expr::Slot(hop.edges)),
        Some(_) => Expr::Loop(Loop::All, vec![Expr::Slot(hop.edges), has(Expr::Local(0))]),
    }
}

/// Parses `:a|b`, if it is there. Unless `takes_bar`, only `|:` starts an alternative.
pub(super) fn labels(parser: &mut Parser<'_>, what: &str, takes_bar: bool) -> Parsed<Vec<String>> {
    let mut names = Vec::new();
    while if names.is_empty() {
        parser.accept(":")
    } else {
        parser.accept("| :") || (takes_bar && parser.accept("|"))
    } {
        if matches!(symbol(parser, 0), "!" | "%" | "(") {
            return Err(parser.unsupported("a label expression").with_hint("write WHERE NOT a:label"));
        }
        let mark = parser.mark();
        let name = parser.name(what)?;
        validate_name(what, &name).map_err(|error| error_since(parser, mark, error.to_string()))?;
        names.push(name);
    }
    if !names.is_empty() && (parser.is_at(":") || parser.is_at("&")) {
        let hint = "a vertex has one label and an edge has one type; :a|b matches either";
        return Err(parser.unsupported("a second label").with_hint(hint));
    }
    Ok(names)
}

/// Parses what follows `*`: nothing, `n`, `m..n`, `m..` or `..n`.
fn length(parser: &mut Parser<'_>) -> Parsed<(u32, u32)> {
    let bound = |parser: &mut Parser<'_>| {
        let TokenKind::Int(number) = parser.peek().kind else { return Ok(None) };
        let number = u32::try_from(number).map_err(|_| parser.error("the number is too large"))?;
        parser.advance();
        Ok(Some(number))
    };
    let min = bound(parser)?;
    let max = if parser.accept("..") { bound(parser)? } else { min };
    Ok((min.unwrap_or(1), max.unwrap_or(u32::MAX)))
}
