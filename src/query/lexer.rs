//! Splits query text into tokens. Keywords are ordinary words, which the parser recognizes by their position.

use std::ops::Range;

use super::error::SyntaxError;

/// Maximum length of a query's text, in bytes.
pub const TEXT_MAX_BYTES: usize = 64 << 10;

/// Longer symbols come first. Cypher's arrows are read as separate symbols: `-`, `<` and `>`.
const SYMBOLS: &[&str] = &[
    "<=", ">=", "<>", "!=", "==", "=~", "||", "..", "::", "(", ")", "[", "]", "{", "}", ",", ".", ";", ":",
    "+", "-", "*", "/", "%", "^", "=", "<", ">", "|", "&", "!", "?",
];

/// The language of a text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dialect {
    /// `'text'`, `"name"` and `-- comment`. A quote is escaped by doubling it. The words `key` and `value` are the
    /// row's key and value.
    Sql,
    /// `'text'` or `"text"` with backslash escapes, names in backticks, and `// comment`.
    Cypher,
}

/// What a token is.
#[derive(Clone, Debug, PartialEq)]
pub enum TokenKind {
    /// A keyword or a name without quotes.
    Word(String),
    /// A name in quotes.
    Name(String),
    /// A string constant.
    Text(String),
    /// An integer without its sign.
    Int(u64),
    /// A number with a decimal point or an exponent.
    Float(f64),
    /// `$name` or `$1`, without the dollar sign.
    Parameter(String),
    /// An operator or punctuation.
    Symbol(&'static str),
    /// The end of the text.
    End,
}

/// A token and its position.
#[derive(Clone, Debug, PartialEq)]
pub struct Token {
    /// What the token is.
    pub kind: TokenKind,
    /// The bytes of the text that it occupies.
    pub span: Range<usize>,
}

/// A token's kind and length, or the reason why it is invalid.
type Lexed = Result<(TokenKind, usize), String>;

/// Returns the tokens of `text`. The last one is [`TokenKind::End`].
pub(super) fn tokenize(text: &str, dialect: Dialect) -> Result<Vec<Token>, SyntaxError> {
    if text.len() > TEXT_MAX_BYTES {
        let message = format!("the text has {} bytes; the maximum is {TEXT_MAX_BYTES}", text.len());
        return Err(SyntaxError::new(text, 0..0, message));
    }
    let line_comment = if dialect == Dialect::Sql { "--" } else { "//" };
    // Windows editors start a file with a byte order mark.
    let (mut tokens, mut rest) = (Vec::<Token>::new(), text.trim_start_matches('\u{feff}'));
    loop {
        rest = rest.trim_start();
        let start = text.len() - rest.len();
        let error = |message| SyntaxError::new(text, start..start + 1, message);
        if rest.starts_with(line_comment) {
            rest = rest.split_once('\n').map_or("", |(_, after)| after);
        } else if let Some(comment) = rest.strip_prefix("/*") {
            rest =
                comment.split_once("*/").ok_or_else(|| error("the comment has no closing */".to_owned()))?.1;
        } else if let Some(first) = rest.chars().next() {
            let (kind, length) = token(first, rest, dialect).map_err(error)?;
            tokens.push(Token { kind, span: start..start + length });
            rest = &rest[length..];
        } else {
            let end = tokens.last().map_or(0, |last| last.span.end);
            tokens.push(Token { kind: TokenKind::End, span: end..end });
            return Ok(tokens);
        }
    }
}

fn token(first: char, rest: &str, dialect: Dialect) -> Lexed {
    match (first, dialect) {
        ('\'', Dialect::Sql) => doubled(first, rest, TokenKind::Text),
        ('"', Dialect::Sql) | ('`', Dialect::Cypher) => doubled(first, rest, TokenKind::Name),
        ('\'' | '"', Dialect::Cypher) => backslashed(first, rest),
        ('0'..='9', _) => number(rest),
        ('.', _) if rest[1..].starts_with(|c: char| c.is_ascii_digit()) => number(rest),
        ('$', _) => match word(&rest[1..]) {
            "" => Err("expected the name of a parameter after $".to_owned()),
            name => Ok((TokenKind::Parameter(name.to_owned()), name.len() + 1)),
        },
        _ if first.is_alphabetic() || first == '_' => {
            Ok((TokenKind::Word(word(rest).to_owned()), word(rest).len()))
        }
        _ => match SYMBOLS.iter().copied().find(|symbol| rest.starts_with(symbol)) {
            Some(symbol) => Ok((TokenKind::Symbol(symbol), symbol.len())),
            None => Err(format!("unexpected character {first:?}")),
        },
    }
}

fn word(text: &str) -> &str {
    &text[..text.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(text.len())]
}

fn number(text: &str) -> Lexed {
    let bytes = text.as_bytes();
    let digits_from = |at: usize| at + bytes[at..].iter().take_while(|byte| byte.is_ascii_digit()).count();
    let whole = digits_from(0);
    let mut end = if let [b'.', b'0'..=b'9', ..] = bytes[whole..] { digits_from(whole + 1) } else { whole };
    if let [b'e' | b'E', b'0'..=b'9', ..] | [b'e' | b'E', b'+' | b'-', b'0'..=b'9', ..] = bytes[end..] {
        end = digits_from(end + 2);
    }
    let (number, suffix) = (&text[..end], word(&text[end..]));
    let kind = match end == whole {
        _ if !suffix.is_empty() => return Err(format!("{number}{suffix} is not a number")),
        true => number.parse().ok().map(TokenKind::Int),
        false => number.parse().ok().filter(|float: &f64| float.is_finite()).map(TokenKind::Float),
    };
    kind.map(|kind| (kind, end)).ok_or_else(|| "the number is too large".to_owned())
}

fn doubled(quote: char, text: &str, kind: fn(String) -> TokenKind) -> Lexed {
    let (mut content, mut chars) = (String::new(), text.char_indices().skip(1).peekable());
    while let Some((at, c)) = chars.next() {
        if c == quote && chars.next_if(|(_, next)| *next == quote).is_none() {
            return Ok((kind(content), at + 1));
        }
        content.push(c);
    }
    Err(format!("the closing {quote} is missing"))
}

fn backslashed(quote: char, text: &str) -> Lexed {
    let (mut content, mut chars) = (String::new(), text.char_indices().skip(1));
    while let Some((at, c)) = chars.next() {
        content.push(match c {
            _ if c == quote => return Ok((TokenKind::Text(content), at + 1)),
            '\\' => match chars.next().map(|(_, escape)| escape) {
                Some(c @ ('\\' | '\'' | '"')) => c,
                Some('b') => '\u{8}',
                Some('f') => '\u{c}',
                Some('n') => '\n',
                Some('r') => '\r',
                Some('t') => '\t',
                Some(u @ ('u' | 'U')) => {
                    let digits: String =
                        chars.by_ref().take(if u == 'u' { 4 } else { 8 }).map(|c| c.1).collect();
                    let code = u32::from_str_radix(&digits, 16).ok().and_then(char::from_u32);
                    code.ok_or("the string has an invalid Unicode escape")?
                }
                _ => return Err("the string has an unknown backslash escape".to_owned()),
            },
            _ => c,
        });
    }
    Err(format!("the closing {quote} is missing"))
}
