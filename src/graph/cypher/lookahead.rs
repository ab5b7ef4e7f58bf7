//! Inspects the tokens ahead of the parser, without consuming them.

use nodenomad_query::{Parser, TokenKind};

/// The symbol that follows `ahead` tokens, or an empty string for any other token.
pub(super) fn symbol(parser: &Parser<'_>, ahead: usize) -> &'static str {
    if let TokenKind::Symbol(symbol) = parser.peek_at(ahead).kind { symbol } else { "" }
}

/// Whether the tokens after `ahead` others are a vertex and then a hop.
pub(super) fn is_at_pattern(parser: &Parser<'_>, ahead: usize) -> bool {
    let has_name = matches!(parser.peek_at(ahead + 1).kind, TokenKind::Word(_) | TokenKind::Name(_));
    symbol(parser, ahead) == "("
        && matches!(symbol(parser, ahead + 1 + usize::from(has_name)), ")" | ":" | "{")
        && find_in_brackets(parser, ahead, ")").is_some_and(|close| is_at_hop(parser, close + 1))
}

/// Looks for a symbol directly inside the brackets that open after `ahead` tokens, or at their end.
pub(super) fn find_in_brackets(parser: &Parser<'_>, ahead: usize, wanted: &str) -> Option<usize> {
    let mut depth = 0;
    for at in (ahead + 1..).take_while(|at| parser.peek_at(*at).kind != TokenKind::End) {
        match symbol(parser, at) {
            found if found == wanted && depth == 0 => return Some(at),
            "(" | "[" | "{" => depth += 1,
            ")" | "]" | "}" if depth == 0 => break,
            ")" | "]" | "}" => depth -= 1,
            _ => {}
        }
    }
    None
}

/// Whether a hop starts after `ahead` tokens. `(a) - -1` and `(a) < -1` are arithmetic.
fn is_at_hop(parser: &Parser<'_>, ahead: usize) -> bool {
    let at = ahead + usize::from(symbol(parser, ahead) == "<");
    matches!([0, 1, 2].map(|n| symbol(parser, at + n)), ["-", "[", _] | ["-", "-", "(" | ">"])
}
