//! Parses the operands that Cypher adds to the shared grammar: variables, calls, loops over lists, and subqueries.

use super::functions::{FUNCTIONS, Function, SqlFunction};
use super::lookahead::{find_in_brackets, is_at_pattern, symbol};
use super::names::{Kind, Parsed, Resolver, error_since};
use super::pattern::labels;
use super::syntax::{Binary, Expr, Loop, SubqueryKind, Unary};
use super::value::Value;
use nodenomad_query::{AggregateKind, Callable, Parser, TokenKind, nearest};

const QUANTIFIERS: [(&str, Loop); 4] =
    [("all", Loop::All), ("any", Loop::Any), ("none", Loop::None), ("single", Loop::Single)];
const CONSTANTS: [&str; 3] = ["null", "true", "false"];

fn is_one_of(word: &str, known: &[&str]) -> bool {
    known.iter().any(|known| known.eq_ignore_ascii_case(word))
}

impl Resolver {
    /// Parses the next operand, unless it is one of the shared grammar.
    pub fn own_operand(&mut self, parser: &mut Parser<'_>) -> Parsed<Option<Expr>> {
        let next = symbol(parser, 1);
        let operand = match parser.peek().kind.clone() {
            TokenKind::Word(word) if is_one_of(&word, &CONSTANTS) || is_one_of(&word, &["case"]) => {
                return Ok(None);
            }
            TokenKind::Word(word) if next == "{" && is_one_of(&word, &["exists", "count", "collect"]) => {
                self.braced_subquery(parser)
            }
            TokenKind::Word(word) if next == "(" => {
                if AggregateKind::ALL.iter().any(|kind| kind.name().eq_ignore_ascii_case(&word)) {
                    return Ok(None);
                }
                self.call(parser, &word)
            }
            TokenKind::Word(name) | TokenKind::Name(name) => self.variable(parser, &name),
            TokenKind::Symbol("(") if is_at_pattern(parser, 0) => self.pattern_test(parser, Kind::Test),
            TokenKind::Symbol("[") if is_at_list_comprehension(parser) => self.list_comprehension(parser),
            TokenKind::Symbol("[") if is_at_pattern_comprehension(parser) => {
                self.pattern_comprehension(parser)
            }
            _ => return Ok(None),
        };
        operand.map(Some)
    }

    /// Parses `[from..to]` after a list.
    pub fn slice(&mut self, parser: &mut Parser<'_>, list: Expr) -> Parsed {
        parser.expect("[")?;
        let mut arguments = vec![list];
        for (end, default) in [("..", 0), ("]", i64::MAX)] {
            let bound = (!parser.is_at(end)).then(|| self.expression(parser, None)).transpose()?;
            arguments.push(bound.unwrap_or(Expr::Literal(Value::Integer(default))));
            parser.expect(end)?;
        }
        Ok(Expr::Call(Function::Slice, arguments))
    }

    fn defined(&self, parser: &mut Parser<'_>, name: &str) -> Parsed {
        let Some(expr) = self.find(parser, name)? else {
            let error = parser.error(format!("the variable `{name}` is not defined"));
            return Err(match nearest(name, self.variables.keys().map(String::as_str)) {
                Some(known) => error.with_hint(format!("did you mean {known}?")),
                None => error,
            });
        };
        parser.advance();
        Ok(expr)
    }

    fn variable(&mut self, parser: &mut Parser<'_>, name: &str) -> Parsed {
        let members = (0usize..).take_while(|n| symbol(parser, 2 * n + 1) == ".").count();
        if members > 0 && symbol(parser, 2 * members + 1) == "(" {
            let mark = parser.mark();
            (0..=2 * members).for_each(|_| drop(parser.advance()));
            return Err(error_since(
                parser,
                mark,
                format!("the function {} is not supported", parser.text_since(mark)),
            ));
        }
        let expr = self.defined(parser, name)?;
        if parser.accept("{") {
            return self.map_projection(parser, expr);
        }
        let labels = labels(parser, "a label", !self.ends_at_bar)?;
        Ok(if labels.is_empty() { expr } else { Expr::HasLabel(Box::new(expr), labels) })
    }

    /// Parses the rest of `a {.name, b, size: 1}`.
    fn map_projection(&mut self, parser: &mut Parser<'_>, of: Expr) -> Parsed {
        let members = parser.separated(|parser| {
            if parser.is_at(". *") {
                return Err(parser.unsupported(".* in a map projection").with_hint("use properties(a)"));
            }
            let is_property = parser.accept(".");
            let mark = parser.mark();
            let name = parser.name("a property name")?;
            let value = if is_property {
                of.clone().property(&name)
            } else if parser.accept(":") {
                self.expression(parser, None)?
            } else {
                parser.reset(mark);
                self.defined(parser, &name)?
            };
            Ok((name, value))
        })?;
        parser.expect("}")?;
        Ok(Expr::Case(vec![Expr::unary(Unary::IsNull, of), Expr::Literal(Value::Null), Expr::Map(members)]))
    }

    fn call(&mut self, parser: &mut Parser<'_>, name: &str) -> Parsed {
        let mark = parser.mark();
        if let Some((_, kind)) = QUANTIFIERS.iter().find(|(known, _)| parser.accept(&format!("{known} ("))) {
            return self.quantifier(parser, *kind);
        } else if parser.accept("reduce (") {
            return self.reduce(parser);
        } else if parser.accept("exists (") {
            let test = match is_at_pattern(parser, 0) {
                true => self.pattern_test(parser, Kind::Plain)?,
                false => Expr::unary(Unary::Not, Expr::unary(Unary::IsNull, self.expression(parser, None)?)),
            };
            return parser.expect(")").map(|()| test);
        }
        if let Some((_, function)) = FUNCTIONS.iter().find(|(known, _)| known.eq_ignore_ascii_case(name)) {
            let arguments = self.arguments(parser)?;
            return self.own_call(parser, mark, *function, arguments);
        }
        let Some(callable) = Callable::named(name) else {
            let own = FUNCTIONS.map(|(name, _)| name);
            let aggregates = AggregateKind::ALL.iter().map(|kind| kind.name());
            let hint = match nearest(name, own.into_iter().chain(Callable::names()).chain(aggregates)) {
                Some(known) => format!("did you mean {known}?"),
                None => format!("the functions are those of SQL queries, and {}", own.join(", ")),
            };
            return Err(parser.unsupported(&format!("the function {name}")).with_hint(hint));
        };
        let arguments = self.arguments(parser)?;
        let constant =
            |argument: &Expr| if let Expr::Literal(value) = argument { value.to_scalar() } else { None };
        let function = SqlFunction::new(name, callable, arguments.iter().map(constant).collect());
        Ok(Expr::Sql(function.map_err(|message| error_since(parser, mark, message))?, arguments))
    }

    /// Parses a function's name and its arguments.
    fn arguments(&mut self, parser: &mut Parser<'_>) -> Parsed<Vec<Expr>> {
        parser.advance();
        if parser.accept("( )") {
            return Ok(Vec::new());
        }
        parser.expect("(")?;
        let arguments = parser.separated(|parser| self.expression(parser, None))?;
        parser.expect(")").map(|()| arguments)
    }

    fn own_call(
        &mut self,
        parser: &mut Parser<'_>,
        mark: usize,
        function: Function,
        arguments: Vec<Expr>,
    ) -> Parsed {
        let name = function.name();
        let (min, max) = function.arity();
        if !(min..=max).contains(&arguments.len()) {
            return Err(error_since(
                parser,
                mark,
                format!("`{name}` cannot take {} arguments", arguments.len()),
            ));
        }
        match self.kind_of(&arguments[0]) {
            Kind::Test if function == Function::Size => {
                let error = error_since(parser, mark, "the size of a pattern is not supported");
                return Err(error.with_hint("write COUNT { (a)-->() }"));
            }
            kind if !accepts(function, kind) => {
                return Err(error_since(
                    parser,
                    mark,
                    format!("`{name}` cannot be applied to this variable"),
                ));
            }
            _ => {}
        }
        let call = Expr::Call(function, arguments);
        if !matches!(function, Function::StartNode | Function::EndNode) {
            return Ok(call);
        }
        if call.any(&|part| matches!(part, Expr::Local(_))) {
            let error = error_since(parser, mark, format!("`{name}` of a list variable is not supported"));
            return Err(error.with_hint("UNWIND the list first"));
        }
        // An edge has only the IDs of its ends, so a subquery reads the vertex.
        let found = self.subquery(parser, Kind::Plain, &mut |resolver, parser| {
            let slot = resolver.new_slot(parser, Kind::Vertex, &[])?;
            resolver.pattern.vertices.push((slot, format!("({name})")));
            let id = Expr::Slot(slot).property("id");
            resolver.pattern.conditions.push(Expr::binary(Binary::Equal, id, call.clone()));
            Ok(SubqueryKind::Collect(Expr::Slot(slot)))
        })?;
        Ok(Expr::Call(Function::Head, vec![found]))
    }

    /// Parses `x IN list`, and returns the variable and the list.
    fn loop_head(&mut self, parser: &mut Parser<'_>) -> Parsed<(String, Expr)> {
        let name = parser.name("a variable")?;
        parser.expect("IN")?;
        Ok((name, self.expression(parser, None)?))
    }

    /// Parses an expression that is evaluated for each item of a list, after the keyword or symbol `start`.
    fn loop_body(&mut self, parser: &mut Parser<'_>, start: &str, variable: &str) -> Parsed {
        parser.expect(start)?;
        self.locals.push(variable.to_owned());
        let body = self.expression(parser, Some("a loop over a list"));
        self.locals.pop();
        body
    }

    fn quantifier(&mut self, parser: &mut Parser<'_>, kind: Loop) -> Parsed {
        let (name, list) = self.loop_head(parser)?;
        let condition = self.loop_body(parser, "WHERE", &name)?;
        parser.expect(")").map(|()| Expr::Loop(kind, vec![list, condition]))
    }

    fn reduce(&mut self, parser: &mut Parser<'_>) -> Parsed {
        let total = parser.name("a variable")?;
        parser.expect("=")?;
        let first = self.expression(parser, None)?;
        parser.expect(",")?;
        let (name, list) = self.loop_head(parser)?;
        self.locals.push(total);
        let next = self.loop_body(parser, "|", &name)?;
        self.locals.pop();
        parser.expect(")").map(|()| Expr::Loop(Loop::Reduce, vec![list, first, next]))
    }

    fn list_comprehension(&mut self, parser: &mut Parser<'_>) -> Parsed {
        let ends_at_bar = std::mem::replace(&mut self.ends_at_bar, true);
        parser.expect("[")?;
        let (name, list) = self.loop_head(parser)?;
        let condition =
            if parser.is_at("WHERE") { self.loop_body(parser, "WHERE", &name)? } else { Expr::TRUE };
        self.ends_at_bar = ends_at_bar;
        let result = if parser.is_at("|") { self.loop_body(parser, "|", &name)? } else { Expr::Local(0) };
        parser.expect("]").map(|()| Expr::Loop(Loop::Comprehension, vec![list, condition, result]))
    }

    fn pattern_comprehension(&mut self, parser: &mut Parser<'_>) -> Parsed {
        self.subquery(parser, Kind::Plain, &mut |resolver, parser| {
            let ends_at_bar = std::mem::replace(&mut resolver.ends_at_bar, true);
            parser.expect("[")?;
            resolver.chain(parser, true)?;
            resolver.filter(parser)?;
            resolver.ends_at_bar = ends_at_bar;
            parser.expect("|")?;
            let item = resolver.expression(parser, Some("a pattern comprehension"))?;
            parser.expect("]").map(|()| SubqueryKind::Collect(item))
        })
    }

    fn pattern_test(&mut self, parser: &mut Parser<'_>, result: Kind) -> Parsed {
        self.subquery(parser, result, &mut |resolver, parser| {
            resolver.chain(parser, false).map(|()| SubqueryKind::Exists)
        })
    }

    /// Parses `EXISTS { pattern }` or `COUNT { pattern }`.
    fn braced_subquery(&mut self, parser: &mut Parser<'_>) -> Parsed {
        if parser.is_at("COLLECT") {
            return Err(parser.unsupported("COLLECT { }").with_hint("write [(a)-->(b) | b.name]"));
        }
        self.subquery(parser, Kind::Plain, &mut |resolver, parser| {
            let kind = if parser.is_at("EXISTS") { SubqueryKind::Exists } else { SubqueryKind::Count };
            parser.advance();
            parser.expect("{")?;
            if parser.accept("MATCH") || parser.is_at("(") || symbol(parser, 1) == "=" {
                resolver.chains_and_filter(parser)?;
                if parser.accept("}") {
                    return Ok(kind);
                }
            }
            Err(match parser.peek().kind {
                TokenKind::Word(_) => parser.unsupported("a subquery with more than MATCH and WHERE"),
                _ => parser.expected("`}`"),
            })
        })
    }
}

fn accepts(function: Function, kind: Kind) -> bool {
    use Function::*;
    match kind {
        Kind::Vertex => matches!(function, Coalesce | Id | Labels | Properties | Keys),
        Kind::Edge => matches!(function, Coalesce | Type | Properties | Keys | StartNode | EndNode),
        Kind::Edges => matches!(function, Coalesce | Size | Length | IsEmpty | Head | Last | Tail | Reverse),
        Kind::Path => matches!(function, Coalesce | Length | Nodes | Relationships),
        Kind::Test | Kind::Plain | Kind::Unknown => true,
    }
}

/// `[x IN list]` is a comprehension, but `[x IN list, 2]` is a list with a condition.
fn is_at_list_comprehension(parser: &Parser<'_>) -> bool {
    let is_variable = match &parser.peek_at(1).kind {
        TokenKind::Word(word) => !is_one_of(word, &CONSTANTS),
        other => matches!(other, TokenKind::Name(_)),
    };
    is_variable
        && matches!(&parser.peek_at(2).kind, TokenKind::Word(word) if word.eq_ignore_ascii_case("in"))
        && find_in_brackets(parser, 0, ",").is_none()
}

fn is_at_pattern_comprehension(parser: &Parser<'_>) -> bool {
    is_at_pattern(parser, if symbol(parser, 2) == "=" { 3 } else { 1 })
        && find_in_brackets(parser, 0, "|").is_some()
}
