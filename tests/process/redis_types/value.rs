//! RESP replies, parsed just enough to sort the unordered ones.

use std::fmt;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Value {
    /// Any reply other than an aggregate, with its type byte and without its line ending. Bulk strings start
    /// with a quote.
    Scalar(String),
    /// An array, set or map, with its type byte.
    Aggregate(char, Vec<Value>),
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Value::Scalar(text) => write!(f, "{text}"),
            Value::Aggregate(kind, all) => {
                write!(f, "{kind}[")?;
                all.iter()
                    .enumerate()
                    .try_for_each(|(n, item)| write!(f, "{}{item}", if n > 0 { " " } else { "" }))?;
                write!(f, "]")
            }
        }
    }
}

impl Value {
    /// Parses the reply that starts at `at`, and returns it with its end offset. Returns `None` if the reply
    /// is incomplete.
    pub fn read(input: &[u8], at: usize) -> Option<(Value, usize)> {
        let line = at + input.get(at..)?.windows(2).position(|pair| pair == b"\r\n")?;
        let (kind, rest) = (input[at] as char, std::str::from_utf8(&input[at + 1..line]).unwrap());
        let mut next = line + 2;
        let count = rest.parse::<i64>().unwrap_or(-1);
        match kind {
            '$' if count >= 0 => {
                let text = input.get(next..next + count as usize)?;
                input.get(next + count as usize + 1)?;
                let text = format!("\"{}", text.escape_ascii());
                Some((Value::Scalar(text), next + count as usize + 2))
            }
            '*' | '~' | '%' if count >= 0 => {
                let count = if kind == '%' { 2 * count } else { count };
                let mut all = Vec::new();
                for _ in 0..count {
                    let (value, end) = Value::read(input, next)?;
                    all.push(value);
                    next = end;
                }
                Some((Value::Aggregate(kind, all), next))
            }
            _ => Some((Value::Scalar(format!("{kind}{rest}")), next)),
        }
    }

    pub fn is_error(&self) -> bool {
        matches!(self, Value::Scalar(text) if text.starts_with('-'))
    }

    /// Returns the text of a scalar reply.
    pub fn text(&self) -> Option<&str> {
        match self {
            Value::Scalar(text) => text.get(1..),
            Value::Aggregate(..) => None,
        }
    }

    /// Returns all bulk strings in the reply.
    pub fn texts(&self) -> Vec<String> {
        match self {
            Value::Scalar(text) if text.starts_with('"') => vec![text[1..].to_owned()],
            Value::Scalar(_) => Vec::new(),
            Value::Aggregate(_, all) => all.iter().flat_map(Value::texts).collect(),
        }
    }

    /// Sorts the reply if the command does not guarantee an order, and hides what depends on the time.
    pub fn normalized(mut self, args: &[String]) -> Value {
        match args[0].as_str() {
            "XINFO" => self.hide_stream_details(),
            "XPENDING" if args.len() > 3 => self.hide_in_each(|_| 2),
            "HTTL" | "HPTTL" => self.hide_each(),
            _ => {}
        }
        let is_pairs = matches!(args[0].as_str(), "HGETALL");
        let is_unordered =
            matches!(args[0].as_str(), "HKEYS" | "HVALS" | "SMEMBERS" | "SUNION" | "SINTER" | "SDIFF");
        match self {
            Value::Aggregate(kind, all) if is_pairs => Value::Aggregate(kind, sorted(all, 2)),
            Value::Aggregate(kind, all) if is_unordered => Value::Aggregate(kind, sorted(all, 1)),
            other => other,
        }
    }

    /// Hides the times and the sizes of the radix tree in a reply of `XINFO`.
    fn hide_stream_details(&mut self) {
        let Value::Aggregate(_, all) = self else { return };
        for at in 1..all.len() {
            let (before, rest) = all.split_at_mut(at);
            match before[at - 1].text() {
                Some("idle" | "inactive" | "seen-time" | "active-time") => rest[0].hide(),
                Some("radix-tree-keys" | "radix-tree-nodes") => rest[0].hide(),
                Some("pending") => rest[0].hide_in_each(|length| length - 2),
                _ => {}
            }
        }
        all.iter_mut().for_each(Value::hide_stream_details);
    }

    /// Hides one element in each row of an array. `position` maps the length of the row to that element.
    fn hide_in_each(&mut self, position: fn(usize) -> usize) {
        let Value::Aggregate(_, rows) = self else { return };
        for row in rows {
            if let Value::Aggregate(_, row) = row {
                let at = position(row.len());
                row[at].hide();
            }
        }
    }

    fn hide_each(&mut self) {
        if let Value::Aggregate(_, all) = self {
            all.iter_mut().for_each(Value::hide);
        }
    }

    /// Replaces an integer, unless it is negative.
    fn hide(&mut self) {
        if matches!(self, Value::Scalar(text) if text.starts_with(':') && !text.starts_with(":-")) {
            *self = Value::Scalar(":hidden".to_owned());
        }
    }

    /// Returns whether the replies have the same structure, ignoring the contents of strings. Errors must be
    /// equal.
    pub fn has_same_shape(&self, other: &Value) -> bool {
        match (self, other) {
            (Value::Aggregate(a, all), Value::Aggregate(b, others)) => {
                a == b
                    && all.len() == others.len()
                    && all.iter().zip(others).all(|(item, other)| item.has_same_shape(other))
            }
            (Value::Scalar(a), Value::Scalar(b)) => {
                a == b || a.as_bytes()[0] == b.as_bytes()[0] && a.starts_with(['"', ','])
            }
            _ => false,
        }
    }
}

fn sorted(all: Vec<Value>, parts: usize) -> Vec<Value> {
    let mut groups: Vec<Vec<Value>> = all.chunks(parts).map(<[Value]>::to_vec).collect();
    groups.sort();
    groups.concat()
}

/// Runs a scan to completion, and returns all its results, sorted.
pub fn scan_all(args: &[String], mut execute: impl FnMut(&[String]) -> Value) -> Value {
    let (mut args, mut found) = (args.to_vec(), Vec::new());
    loop {
        let page = execute(&args);
        let Value::Aggregate(_, parts) = &page else { return page };
        let [next, Value::Aggregate(_, entries)] = &parts[..] else { panic!("not a scan reply: {page}") };
        found.extend(entries.clone());
        args[2] = next.text().unwrap().to_owned();
        if args[2] == "0" {
            let has_values = args[0] != "SSCAN" && !args.iter().any(|arg| arg == "NOVALUES");
            let mut found = sorted(found, if has_values { 2 } else { 1 });
            // A scan may return a member more than once.
            if !has_values {
                found.dedup();
            }
            return Value::Aggregate('*', found);
        }
    }
}
