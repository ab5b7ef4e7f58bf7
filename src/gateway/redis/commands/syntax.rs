//! A parser for command syntax in manual notation: `key [EX seconds|PX milliseconds] value...`.
//!
//! The header of `commands.txt` explains the notation. It describes only the arguments, not what a command
//! does.

use nodenomad_resp::reply::Reply;

/// One argument of a command, or a group of arguments.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Argument {
    kind: ArgumentKind,
    /// A literal keyword that precedes the argument.
    token: Option<&'static str>,
    is_optional: bool,
    /// The argument can be repeated.
    is_multiple: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum ArgumentKind {
    /// A value with this name.
    Value(&'static str),
    /// Only the token, without a value.
    Token,
    /// Exactly one of these arguments.
    OneOf(Vec<Argument>),
    /// All of these arguments, in order.
    Block(Vec<Argument>),
}

/// The names of integer arguments.
const INTEGER_NAMES: &[&str] = &[
    "client-id",
    "count",
    "cursor",
    "decrement",
    "end",
    "increment",
    "index",
    "limit",
    "milliseconds",
    "numfields",
    "numkeys",
    "offset",
    "protover",
    "rank",
    "seconds",
    "start",
    "stop",
    "unix-time-milliseconds",
    "unix-time-seconds",
];

/// Parses the notation.
pub fn parse(text: &'static str) -> Vec<Argument> {
    let mut rest = text.trim();
    let mut alternatives = alternatives(&mut rest);
    assert!(rest.is_empty(), "unparsed input `{rest}` in `{text}`");
    match alternatives.len() {
        1 => alternatives.remove(0),
        _ => vec![one_of(alternatives)],
    }
}

/// The minimum number of arguments, and whether more are allowed.
pub fn arity(arguments: &[Argument]) -> (usize, bool) {
    let each = arguments.iter().map(Argument::arity);
    each.fold((0, false), |(sum, is_variadic), (min, may_be_more)| (sum + min, is_variadic || may_be_more))
}

/// Parses alternatives separated by `|`, up to the closing bracket.
fn alternatives(rest: &mut &'static str) -> Vec<Vec<Argument>> {
    let mut all = vec![Vec::new()];
    loop {
        *rest = rest.trim_start_matches(' ');
        let last = all.last_mut().expect("the list is never empty");
        match rest.chars().next() {
            None | Some(']' | ')') => return all,
            Some('|') => {
                *rest = &rest[1..];
                all.push(Vec::new());
            }
            Some(_) => last.push(parse_argument(rest)),
        }
    }
}

/// Parses the next argument or bracketed group, and any `...` after it.
fn parse_argument(rest: &mut &'static str) -> Argument {
    let bracket = rest.chars().next().filter(|first| matches!(first, '[' | '('));
    let mut argument = match bracket {
        Some(_) => {
            *rest = &rest[1..];
            let group = one_of(alternatives(rest));
            *rest = rest.strip_prefix([']', ')']).expect("each bracket is closed");
            group
        }
        None => {
            let end = rest.find([' ', '|', ']', ')']).unwrap_or(rest.len());
            let word = rest[..end].strip_suffix("...").unwrap_or(&rest[..end]);
            *rest = &rest[word.len()..];
            let is_token = !word.contains(|c: char| c.is_ascii_lowercase());
            match is_token {
                true => Argument { token: Some(word), ..Argument::new(ArgumentKind::Token) },
                false => Argument::new(ArgumentKind::Value(word)),
            }
        }
    };
    argument.is_optional |= bracket == Some('[');
    if let Some(after) = rest.strip_prefix("...") {
        (argument.is_multiple, *rest) = (true, after);
    }
    argument
}

fn one_of(alternatives: Vec<Vec<Argument>>) -> Argument {
    let mut all: Vec<Argument> = alternatives.into_iter().map(sequence).collect();
    if all.len() == 1 { all.remove(0) } else { Argument::new(ArgumentKind::OneOf(all)) }
}

/// Combines a sequence into one argument. A leading keyword becomes its token.
fn sequence(mut all: Vec<Argument>) -> Argument {
    if all.len() == 1 {
        return all.remove(0);
    }
    let token = match all.first() {
        Some(Argument { kind: ArgumentKind::Token, token, .. }) => *token,
        _ => return Argument::new(ArgumentKind::Block(all)),
    };
    all.remove(0);
    match all.len() {
        1 if all[0].token.is_none() => Argument { token, ..all.remove(0) },
        _ => Argument { token, ..Argument::new(ArgumentKind::Block(all)) },
    }
}

impl Argument {
    fn new(kind: ArgumentKind) -> Argument {
        Argument { kind, token: None, is_optional: false, is_multiple: false }
    }

    fn arity(&self) -> (usize, bool) {
        let (own, is_variadic) = match &self.kind {
            ArgumentKind::Token => (0, false),
            ArgumentKind::Value(_) => (1, false),
            ArgumentKind::Block(all) => arity(all),
            ArgumentKind::OneOf(all) => {
                let each: Vec<_> = all.iter().map(Argument::arity).collect();
                let min = each.iter().map(|(min, _)| *min).min().unwrap_or(0);
                (min, each.iter().any(|(count, is_variadic)| *is_variadic || *count != min))
            }
        };
        let min = own + usize::from(self.token.is_some());
        if self.is_optional { (0, true) } else { (min, is_variadic || self.is_multiple) }
    }

    /// The argument's description in `COMMAND DOCS`.
    pub fn to_reply(&self) -> Reply {
        let (name, kind) = match &self.kind {
            ArgumentKind::Value(name @ ("key" | "newkey" | "source" | "destination")) => (*name, "key"),
            ArgumentKind::Value("pattern") => ("pattern", "pattern"),
            ArgumentKind::Value(name) if INTEGER_NAMES.contains(name) => (*name, "integer"),
            ArgumentKind::Value(name) => (*name, "string"),
            ArgumentKind::Token => (self.token.unwrap_or_default(), "pure-token"),
            ArgumentKind::OneOf(_) => ("choice", "oneof"),
            ArgumentKind::Block(_) => ("block", "block"),
        };
        let mut fields = vec![("name", Reply::bulk(name)), ("type", Reply::bulk(kind))];
        fields.extend(self.token.map(|token| ("token", Reply::bulk(token))));
        let flags = [(self.is_optional, "optional"), (self.is_multiple, "multiple")];
        let flags: Vec<Reply> =
            flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| Reply::Status(flag)).collect();
        if !flags.is_empty() {
            fields.push(("flags", Reply::Array(flags)));
        }
        if let ArgumentKind::OneOf(all) | ArgumentKind::Block(all) = &self.kind {
            let all = all.iter().map(Argument::to_reply).collect();
            fields.push(("arguments", Reply::Array(all)));
        }
        Reply::fields(fields)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manual_notation_is_parsed() {
        let of = |text| arity(&parse(text));
        assert_eq!(of(""), (0, false));
        assert_eq!(of("key value"), (2, false));
        assert_eq!(of("key [NX|XX] [EX seconds|PERSIST]"), (1, true));
        assert_eq!(of("(key value)..."), (2, true));
        assert_eq!(of("ON|OFF"), (1, false));
        assert_eq!(of("[protover [AUTH username password]]"), (0, true));
        let number = Argument::new(ArgumentKind::Value("count"));
        let expected = Argument { token: Some("COUNT"), is_optional: true, ..number };
        assert_eq!(parse("[COUNT count]"), [expected]);
    }
}
