//! Regular expressions that match in time linear in the length of the text.
//!
//! JSON Schema specifies the syntax of ECMA-262, and Cypher that of Java. `regex-lite` reads some of the same text
//! differently, such as `\s`, `.` and `[` inside a class. This module therefore translates a pattern into explicit ranges
//! of code points, and refuses what it cannot translate: back references, Unicode classes and most look-around.
//!
//! A lookahead at the start of the text does not depend on the rest of the pattern, so it runs as a separate match.
//! Schema generators emit such patterns, for example `^(?!\.)[a-z.]+$`.
//!
//! The flags `i` and `s` are supported, as in `(?i)` and `(?i:...)`. `i`, `\d`, `\w` and `\b` concern only ASCII.

use std::fmt;

use regex_lite::{Regex, RegexBuilder};

/// Maximum size of a pattern: its characters, classes and groups, each counted as often as `{n,m}` repeats it.
pub const SIZE_MAX: usize = 4096;
/// Maximum depth of the groups in a pattern.
pub const NESTING_MAX: u32 = 16;

/// Inclusive ranges of code points.
type Ranges = Vec<(u32, u32)>;

const DIGITS: &[(u32, u32)] = &[(0x30, 0x39)];
const WORD: &[(u32, u32)] = &[(0x30, 0x39), (0x41, 0x5A), (0x5F, 0x5F), (0x61, 0x7A)];
const JAVA_SPACE: &[(u32, u32)] = &[(0x09, 0x0D), (0x20, 0x20)];
const ECMA_SPACE: &[(u32, u32)] = &[
    (0x09, 0x0D),
    (0x20, 0x20),
    (0xA0, 0xA0),
    (0x1680, 0x1680),
    (0x2000, 0x200A),
    (0x2028, 0x2029),
    (0x202F, 0x202F),
    (0x205F, 0x205F),
    (0x3000, 0x3000),
    (0xFEFF, 0xFEFF),
];
const JAVA_LINE_ENDS: &[(u32, u32)] = &[(0x0A, 0x0A), (0x0D, 0x0D), (0x85, 0x85), (0x2028, 0x2029)];
const ECMA_LINE_ENDS: &[(u32, u32)] = &[(0x0A, 0x0A), (0x0D, 0x0D), (0x2028, 0x2029)];

/// A compiled regular expression. Two patterns are equal if they have the same source and syntax.
#[derive(Clone)]
pub struct Pattern {
    source: String,
    syntax: Syntax,
    /// Each expression, with whether it must match or must not match.
    conditions: Vec<(Regex, bool)>,
    size: usize,
}

/// Why a pattern is invalid or not supported, as a sentence without a period.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct PatternError(String);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Syntax {
    Ecma,
    Java,
}

impl Pattern {
    /// Compiles a pattern of JSON Schema, which matches if it occurs anywhere in the text.
    pub fn search(source: &str) -> Result<Pattern, PatternError> {
        Pattern::compile(source, Syntax::Ecma)
    }

    /// Compiles a pattern of Cypher's `=~`, which must match the whole text.
    pub fn whole(source: &str) -> Result<Pattern, PatternError> {
        Pattern::compile(source, Syntax::Java)
    }

    /// Returns true if the pattern matches `text`.
    pub fn is_match(&self, text: &str) -> bool {
        self.conditions.iter().all(|(regex, expected)| regex.is_match(text) == *expected)
    }

    /// Returns the pattern as it was written.
    pub fn as_str(&self) -> &str {
        &self.source
    }

    /// Returns the size that [`SIZE_MAX`] bounds. The pattern's memory is proportional to it.
    pub fn size(&self) -> usize {
        self.size
    }

    /// Returns the steps that matching `text` takes in the worst case. A match cannot be interrupted, so callers charge
    /// this to their budget first.
    pub fn cost(&self, text: &str) -> usize {
        self.size.saturating_mul(text.len() + 1)
    }

    fn compile(source: &str, syntax: Syntax) -> Result<Pattern, PatternError> {
        let mut reader = Translator {
            rest: source,
            syntax,
            flags: Flags::default(),
            depth: 0,
            size: 0,
            has_look_around: false,
        };
        let mut parts = Vec::new();
        reader.flags_directive();
        let is_anchored = reader.eat("^");
        let is_at_start = is_anchored || syntax == Syntax::Java;
        while is_at_start && (reader.rest.starts_with("(?=") || reader.rest.starts_with("(?!")) {
            let expected = reader.rest.starts_with("(?=");
            reader.rest = &reader.rest["(?=".len()..];
            parts.push((format!("^{}", reader.group(reader.flags)?), expected));
        }
        let branches = reader.branches()?;
        if !reader.rest.is_empty() {
            return refuse("a `)` has no `(`");
        }
        if reader.has_look_around {
            return refuse("look-around is not supported, except for lookaheads after the leading `^`");
        }
        if branches.len() > 1 && !parts.is_empty() {
            return refuse("a lookahead before the first of several alternatives is not supported");
        }
        let body = branches.join("|");
        let body = match syntax {
            Syntax::Java => format!("^(?:{body})$"),
            Syntax::Ecma if is_anchored => format!("^{body}"),
            Syntax::Ecma => body,
        };
        parts.push((body, true));
        let mut conditions = Vec::new();
        for (text, expected) in parts {
            // A group has up to three levels there: repetition, alternation and concatenation.
            let built = RegexBuilder::new(&text).nest_limit(4 * NESTING_MAX).build();
            conditions.push((built.map_err(|error| PatternError(error.to_string()))?, expected));
        }
        Ok(Pattern { source: source.to_owned(), syntax, conditions, size: reader.size })
    }
}

impl PartialEq for Pattern {
    fn eq(&self, other: &Pattern) -> bool {
        self.source == other.source && self.syntax == other.syntax
    }
}

impl Eq for Pattern {}

impl fmt::Debug for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Pattern").field(&self.source).finish()
    }
}

fn refuse<T>(message: impl Into<String>) -> Result<T, PatternError> {
    Err(PatternError(message.into()))
}

#[derive(Clone, Copy, Default)]
struct Flags {
    ignores_case: bool,
    dot_matches_all: bool,
}

/// A recursive-descent parser that emits the syntax of `regex-lite`.
struct Translator<'a> {
    rest: &'a str,
    syntax: Syntax,
    flags: Flags,
    depth: u32,
    size: usize,
    /// Whether the output contains look-around, which makes it wrong.
    has_look_around: bool,
}

impl Translator<'_> {
    fn eat(&mut self, prefix: &str) -> bool {
        let Some(rest) = self.rest.strip_prefix(prefix) else { return false };
        self.rest = rest;
        true
    }

    fn next_char(&mut self) -> Option<char> {
        let c = self.rest.chars().next()?;
        self.rest = &self.rest[c.len_utf8()..];
        Some(c)
    }

    fn grow(&mut self, size: usize) -> Result<(), PatternError> {
        self.size = self.size.saturating_add(size);
        if self.size > SIZE_MAX {
            return refuse(format!("it has more than {SIZE_MAX} elements, counting each repetition"));
        }
        Ok(())
    }

    /// Consumes `(?`, any of the flags `i` and `s`, and `end`. Returns the current flags with those added.
    fn flags_until(&mut self, end: char) -> Option<Flags> {
        let letters = self.rest.strip_prefix("(?")?;
        let after = letters.trim_start_matches(['i', 's']);
        let letters = &letters[..letters.len() - after.len()];
        self.rest = after.strip_prefix(end)?;
        Some(Flags {
            ignores_case: self.flags.ignores_case || letters.contains('i'),
            dot_matches_all: self.flags.dot_matches_all || letters.contains('s'),
        })
    }

    /// Consumes directives such as `(?i)`, which apply to the rest of the enclosing group.
    fn flags_directive(&mut self) {
        while let Some(flags) = self.flags_until(')') {
            self.flags = flags;
        }
    }

    /// Translates alternatives, up to a `)` or the end of the pattern.
    fn branches(&mut self) -> Result<Vec<String>, PatternError> {
        let mut branches = Vec::new();
        loop {
            self.grow(1)?;
            let mut branch = String::new();
            self.flags_directive();
            while !self.rest.is_empty() && !self.rest.starts_with(['|', ')']) {
                branch += &self.term()?;
                self.flags_directive();
            }
            branches.push(branch);
            if !self.eat("|") {
                return Ok(branches);
            }
        }
    }

    /// Translates a group whose opening is already consumed.
    fn group(&mut self, flags: Flags) -> Result<String, PatternError> {
        if self.depth == NESTING_MAX {
            return refuse(format!("its groups are nested more than {NESTING_MAX} deep"));
        }
        let outer = std::mem::replace(&mut self.flags, flags);
        self.depth += 1;
        let body = self.branches()?.join("|");
        self.depth -= 1;
        self.flags = outer;
        if self.eat(")") { Ok(format!("(?:{body})")) } else { refuse("a `(` has no `)`") }
    }

    /// Translates an assertion, or an atom with its quantifier.
    fn term(&mut self) -> Result<String, PatternError> {
        let assertions = ["^", "$", r"\b", r"\B", r"\A", r"\z"];
        let known = if self.syntax == Syntax::Java { &assertions[..] } else { &assertions[..4] };
        if let Some(assertion) = known.iter().find(|assertion| self.eat(assertion)) {
            self.grow(1)?;
            return Ok((*assertion).to_owned());
        }
        if self.quantifier()?.is_some() {
            return refuse("a quantifier has nothing to repeat, or follows another quantifier");
        }
        let size_before = self.size;
        // pydantic ends the pattern of a bounded `Decimal` with `(?:\d{0,8}|(?=...)...)`. Its first alternative matches
        // the empty text, so this group cannot make a search fail, and its lookahead does not matter.
        let count = self.rest.strip_prefix(r"(?:\d{0,").unwrap_or_default();
        let is_optional = count.trim_start_matches(|c: char| c.is_ascii_digit()).starts_with("}|");
        let had_look_around = self.has_look_around;
        let atom = self.atom()?;
        if is_optional && self.rest.is_empty() && self.syntax == Syntax::Ecma {
            self.has_look_around = had_look_around;
            return Ok(String::new());
        }
        let Some((min, max)) = self.quantifier()? else { return Ok(atom) };
        // A lazy quantifier matches the same texts.
        self.eat("?");
        let copies = max.unwrap_or(min).saturating_sub(1);
        self.grow((self.size - size_before).saturating_mul(copies))?;
        Ok(format!("{atom}{{{min},{}}}", max.map(|max| max.to_string()).unwrap_or_default()))
    }

    /// Consumes a quantifier, and returns its minimum and maximum.
    fn quantifier(&mut self) -> Result<Option<(usize, Option<usize>)>, PatternError> {
        for (sign, bounds) in [("*", (0, None)), ("+", (1, None)), ("?", (0, Some(1)))] {
            if self.eat(sign) {
                return Ok(Some(bounds));
            }
        }
        // Any other `{` is an ordinary character.
        let starts_count = |rest: &&str| rest.starts_with(|c: char| c.is_ascii_digit() || c == ',');
        let Some(inside) = self.rest.strip_prefix('{').filter(starts_count) else { return Ok(None) };
        let parsed = inside.split_once('}').and_then(|(counts, rest)| {
            let (min, max) = counts.split_once(',').unwrap_or((counts, counts));
            let min: usize = min.parse().ok()?;
            let max: Option<usize> = if max.is_empty() { None } else { Some(max.parse().ok()?) };
            max.is_none_or(|max| min <= max).then_some((min, max, rest))
        });
        let Some((min, max, rest)) = parsed else {
            return refuse("a repetition must have the form {n}, {n,} or {n,m}, with n at most m");
        };
        self.rest = rest;
        Ok(Some((min, max)))
    }

    fn atom(&mut self) -> Result<String, PatternError> {
        if let Some(flags) = self.flags_until(':') {
            return self.group(flags);
        }
        if ["(?=", "(?!", "(?<=", "(?<!"].iter().any(|opening| self.eat(opening)) {
            self.has_look_around = true;
            return self.group(self.flags);
        }
        if self.eat("(?<") || self.eat("(?P<") {
            self.rest = self.rest.trim_start_matches(|c: char| c.is_alphanumeric() || c == '_');
            return if self.eat(">") { self.group(self.flags) } else { refuse("a group's name has no `>`") };
        }
        if self.eat("(?") {
            return refuse("this kind of group is not supported; the supported flags are `i` and `s`");
        }
        if self.eat("(") {
            return self.group(self.flags);
        }
        let is_negated = self.eat("[^");
        let ranges = if is_negated || self.eat("[") {
            self.class()?
        } else if self.eat(".") {
            complement(match self.syntax {
                _ if self.flags.dot_matches_all => &[],
                Syntax::Ecma => ECMA_LINE_ENDS,
                Syntax::Java => JAVA_LINE_ENDS,
            })
        } else {
            self.characters()?
        };
        self.emit_class(ranges, is_negated)
    }

    fn emit_class(&mut self, mut ranges: Ranges, is_negated: bool) -> Result<String, PatternError> {
        // The matcher searches the ranges one by one, so a long class counts as several elements.
        self.grow(ranges.len().div_ceil(16))?;
        if self.flags.ignores_case {
            for (low, high) in ranges.clone() {
                for (first, last) in [(0x41, 0x5A), (0x61, 0x7A)] {
                    if low <= last && high >= first {
                        ranges.push((low.max(first) ^ 0x20, high.min(last) ^ 0x20));
                    }
                }
            }
        }
        let ranges: Vec<_> =
            ranges.iter().map(|(low, high)| format!(r"\x{{{low:X}}}-\x{{{high:X}}}")).collect();
        Ok(format!("[{}{}]", if is_negated { "^" } else { "" }, ranges.concat()))
    }

    /// Parses a class whose `[` or `[^` is already consumed.
    fn class(&mut self) -> Result<Ranges, PatternError> {
        if self.rest.starts_with(']') {
            // JavaScript reads an empty class here, and most other languages read a `]`.
            return refuse(r"a class must not start with `]`; write `\]`, or `[\s\S]` for any character");
        }
        let operators: &[&str] = if self.syntax == Syntax::Java { &["[", "&&"] } else { &["[:"] };
        let mut ranges = Ranges::new();
        while !self.eat("]") {
            if operators.iter().any(|operator| self.rest.starts_with(operator)) {
                return refuse(r"nested classes are not supported; write `\[` or `\&` for these characters");
            }
            if ranges.len() > SIZE_MAX {
                return refuse(format!("a class has more than {SIZE_MAX} ranges"));
            }
            let first = self.characters()?;
            if self.rest.starts_with("-]") || !self.eat("-") {
                ranges.extend(first);
                continue;
            }
            let last = self.characters()?;
            match (single(&first), single(&last)) {
                (Some(low), Some(high)) if low > high => return refuse("a range in a class is out of order"),
                (Some(low), Some(high)) => ranges.push((low, high)),
                // Next to a class such as `\w`, a `-` is an ordinary character.
                _ => ranges.extend([first, vec![(0x2D, 0x2D)], last].concat()),
            }
        }
        Ok(ranges)
    }

    /// Parses one character or one escape.
    fn characters(&mut self) -> Result<Ranges, PatternError> {
        let is_escape = self.eat("\\");
        let Some(c) = self.next_char() else { return refuse("it ends inside a class or an escape") };
        let space = if self.syntax == Syntax::Java { JAVA_SPACE } else { ECMA_SPACE };
        let code = match c {
            _ if !is_escape || !c.is_ascii_alphanumeric() => u32::from(c),
            'd' => return Ok(DIGITS.to_vec()),
            'D' => return Ok(complement(DIGITS)),
            'w' => return Ok(WORD.to_vec()),
            'W' => return Ok(complement(WORD)),
            's' => return Ok(space.to_vec()),
            'S' => return Ok(complement(space)),
            // Outside a class, `term` has taken `\b` as an assertion.
            'b' => 0x08,
            't' => 0x09,
            'n' => 0x0A,
            'v' if self.syntax == Syntax::Ecma => 0x0B,
            'f' => 0x0C,
            'r' => 0x0D,
            '0' if !self.rest.starts_with(|c: char| c.is_ascii_digit()) => 0,
            'c' => match self.next_char() {
                Some(letter) if letter.is_ascii_alphabetic() => u32::from(letter) % 32,
                _ => return refuse(r"`\c` needs a letter"),
            },
            'x' | 'u' => match self.code_point(if c == 'x' { 2 } else { 4 }) {
                Some(character) => u32::from(character),
                None => return refuse(format!(r"`\{c}` needs the hexadecimal code of a character")),
            },
            '1'..='9' | 'k' => return refuse("back references are not supported"),
            'p' | 'P' => return refuse(r"Unicode classes such as `\p{L}` are not supported"),
            _ => return refuse(format!(r"the escape `\{c}` is not supported")),
        };
        Ok(vec![(code, code)])
    }

    /// Parses `digits` hexadecimal digits, or any number of them in braces. A surrogate pair is one character.
    fn code_point(&mut self, digits: usize) -> Option<char> {
        let code = self.hexadecimal(digits)?;
        if (0xD800..0xDC00).contains(&code) && self.eat(r"\u") {
            let low = self.hexadecimal(4).filter(|low| (0xDC00..0xE000).contains(low))?;
            return char::from_u32(0x10000 + ((code - 0xD800) << 10) + (low - 0xDC00));
        }
        char::from_u32(code)
    }

    fn hexadecimal(&mut self, digits: usize) -> Option<u32> {
        let (code, rest) = match self.rest.strip_prefix('{') {
            Some(inside) => inside.split_once('}')?,
            None => self.rest.split_at_checked(digits)?,
        };
        self.rest = rest;
        u32::from_str_radix(code, 16).ok().filter(|_| !code.starts_with('+'))
    }
}

/// Returns the code point, if `ranges` contains exactly one.
fn single(ranges: &[(u32, u32)]) -> Option<u32> {
    match ranges {
        [(low, high)] if low == high => Some(*low),
        _ => None,
    }
}

/// Returns the code points outside `ranges`, which must be sorted, separated by gaps, and start above zero.
fn complement(ranges: &[(u32, u32)]) -> Ranges {
    let starts = [0].into_iter().chain(ranges.iter().map(|(_, high)| high + 1));
    let ends = ranges.iter().map(|(low, _)| low - 1).chain([u32::from(char::MAX)]);
    starts.zip(ends).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn check(pattern: Result<Pattern, PatternError>, matching: &[&str], others: &[&str]) {
        let pattern = pattern.unwrap();
        for text in matching {
            assert!(pattern.is_match(text), "{pattern:?} must match {text:?}");
        }
        for text in others {
            assert!(!pattern.is_match(text), "{pattern:?} must not match {text:?}");
        }
    }

    #[test]
    fn schema_patterns_have_the_meaning_of_ecma_262() {
        let cases: &[(&str, &[&str], &[&str])] = &[
            ("a+", &["xaay"], &["", "A"]),
            ("^a|b$", &["ax", "xb"], &["xa", "bx", "b\n"]),
            (r"^\s$", &[" ", "\u{b}", "\u{a0}", "\u{feff}", "\u{2003}"], &["\u{85}", "a"]),
            (r"^[\S]\W\D$", &["aéx"], &["\u{a0}éx", "a_x", "aé1"]),
            ("^.$", &["é", "🐲", "\u{85}"], &["\n", "\r", "\u{2028}"]),
            (r"^\u00e9\cC\cc\x41\0\uD83D\uDC32\u{1F432}$", &["é\u{3}\u{3}A\0🐲🐲"], &["é"]),
            (r"^[[a&&~~\b]+\/\<$", &["[&~a\u{8}/<"], &["b/<"]),
            (r"^[\w-.][+--][a-]$", &["-,-", ".+a"], &[",,a", "a.a"]),
            (r"^{a}]x{2}y{1,}?z{0,1}$", &["{a}]xxyy", "{a}]xxyz"], &["{a}]xy"]),
            (r"\bcat\b", &["a cat.", "écat"], &["cats"]),
            (r"^(?<year>\d{4})(?:-|)$", &["2024", "2024-"], &["٢٠٢٤"]),
            (r"^(?!\.)(?!.*\.\.)[a-z.]+@x$", &["a.b@x"], &[".a@x", "a..b@x"]),
            (r"^(?=.{1,3}$)[a-z]+", &["abc", "a1"], &["abcd", "1"]),
            (r"^(?!^[-+.]*$)[+-]?0*\d*\.?\d*$", &["-1.50", ".5"], &["", "-.", "1e3"]),
            (r"^(?!^[-+.]*$)0*(?:\d{0,2}|(?=[\d.]{1,4}0*$)\d{0,2}\.\d$)", &["1.5", "12345x"], &["", "."]),
        ];
        for (source, matching, others) in cases {
            check(Pattern::search(source), matching, others);
        }
    }

    #[test]
    fn cypher_patterns_match_the_whole_text() {
        let cases: &[(&str, &[&str], &[&str])] = &[
            ("Tom.*|Meg", &["Tom Hanks", "Meg"], &["A Tom", "Meg Ryan", "Tom\n"]),
            ("(?i)tom [^a-c]é", &["TOM Dé"], &["TOM Bé", "tom dÉ"]),
            ("a(?i:b)c((?i)d)e", &["aBcDe"], &["ABcde", "abCde", "abcdE"]),
            (r"(?s)\A.\s\z", &["\n "], &["a\u{a0}"]),
            ("(?!The).*", &["Top Gun"], &["The Matrix"]),
            ("", &[""], &["a"]),
        ];
        for (source, matching, others) in cases {
            check(Pattern::whole(source), matching, others);
        }
        for source in ["[a[b]]", "[a-z&&b]", r"\v", r"\Qa\E", "(?iu)é"] {
            assert!(Pattern::whole(source).is_err(), "{source} must be refused");
        }
    }

    #[test]
    fn unsupported_and_oversized_patterns_are_refused() {
        let nested = |depth: u32| "(a|b".repeat(depth as usize) + &")*".repeat(depth as usize);
        check(Pattern::whole(&nested(NESTING_MAX)), &["bba"], &["c"]);
        for (source, reason) in [
            ("a(?=b)", "look-around"),
            ("(?!a)b", "look-around"),
            (r"^(?:\d{0,2}|(?=a)a)$", "look-around"),
            ("^(?<!a)b", "look-around"),
            ("^(?=a)a|b", "alternatives"),
            (r"(a)\1", "back references"),
            (r"[\p{L}]", "Unicode classes"),
            (r"\uD83D", "hexadecimal"),
            (r"a\Z", "escape"),
            ("[[:alpha:]]", "nested classes"),
            ("[^]]", "must not start"),
            ("[b-a]", "out of order"),
            ("a{,3}", "repetition"),
            ("a*+", "quantifier"),
            ("^*", "quantifier"),
            ("(?m)^a", "flags"),
            ("(a", "has no `)`"),
            ("a)", "has no `(`"),
            ("[a", "ends inside"),
            ("((){100}){100}", "elements"),
            (nested(NESTING_MAX + 1).as_str(), "nested more"),
        ] {
            let error = Pattern::search(source).unwrap_err().to_string();
            assert!(error.contains(reason), "{source}: {error}");
        }
    }

    #[test]
    fn nested_repetitions_do_not_backtrack() {
        check(Pattern::search("^(a+)+$"), &[], &[&("a".repeat(10_000) + "!")]);
    }

    proptest! {
        /// On these characters, the syntax of `regex-lite` has the same meaning.
        #[test]
        fn translation_keeps_the_meaning(source in r"([ab.|()*+?^$]|\[\^?a-b\]|\{1,2\}){0,8}", text in "[abc]{0,5}") {
            if let (Ok(pattern), Ok(regex)) = (Pattern::search(&source), Regex::new(&source)) {
                prop_assert_eq!(pattern.is_match(&text), regex.is_match(&text));
            }
        }
    }
}
