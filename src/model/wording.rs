//! Numbers in messages, and the words that must agree with them.

/// Formats a number with thousands separators: `100,000`.
pub fn count(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats an unsigned number with the words that agree with it: `1 row`, `2,000 rows`, `1 row is`.
pub fn counted(number: impl TryInto<u64>, one: &str, many: &str) -> String {
    let number = number.try_into().unwrap_or(u64::MAX);
    format!("{} {}", count(number), if number == 1 { one } else { many })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_is_singular() {
        let texts = [0_usize, 1, 1_001].map(|number| counted(number, "key", "keys"));
        assert_eq!(texts, ["0 keys", "1 key", "1,001 keys"]);
    }
}
