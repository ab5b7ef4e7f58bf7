//! Timestamps and binary data in JSON and in query strings.

use std::borrow::Cow;
use std::fmt;
use std::marker::PhantomData;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use serde::de::value::MapAccessDeserializer;
use serde::de::{Error as _, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::value::RawValue;
use utoipa::openapi::RefOr;
use utoipa::openapi::schema::{ObjectBuilder, Schema, Type};

use super::problem::Problem;

/// Accepts base64 with or without padding.
const LENIENT: GeneralPurpose = GeneralPurpose::new(
    &base64::alphabet::STANDARD,
    GeneralPurposeConfig::new()
        .with_decode_padding_mode(DecodePaddingMode::Indifferent)
        .with_decode_allow_trailing_bits(true),
);

/// A timestamp, as a decimal string. JavaScript and jq round numbers above 2^53.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ts(pub u64);

/// Binary data, as base64. Input can use either alphabet, and can omit the padding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Base64(pub Bytes);

/// A key or value that is valid UTF-8.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Text(Bytes);

impl Ts {
    /// Parses a decimal timestamp above zero. It has at most 19 digits, so that a pattern describes the valid ones exactly.
    pub fn parse(text: &str) -> Option<Ts> {
        let is_canonical = !text.starts_with(['0', '+']) && text.len() <= 19;
        text.parse().ok().filter(|_| is_canonical).map(Ts)
    }
}

impl Serialize for Ts {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}

impl<'de> Deserialize<'de> for Ts {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Ts, D::Error> {
        let text = String::deserialize(deserializer)?;
        Ts::parse(&text).ok_or_else(|| D::Error::custom("expected a timestamp as a string of digits"))
    }
}

impl Serialize for Base64 {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&base64::display::Base64Display::new(&self.0, &BASE64_STANDARD))
    }
}

impl<'de> Deserialize<'de> for Base64 {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Base64, D::Error> {
        let mut text = String::deserialize(deserializer)?.into_bytes();
        for byte in &mut text {
            // A query string turns an unescaped plus sign into a space.
            *byte = match *byte {
                b'-' | b' ' => b'+',
                b'_' => b'/',
                other => other,
            };
        }
        let bytes =
            LENIENT.decode(text).map_err(|error| D::Error::custom(format!("invalid base64: {error}")))?;
        Ok(Base64(bytes.into()))
    }
}

impl Serialize for Text {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(std::str::from_utf8(&self.0).expect("a text is valid UTF-8"))
    }
}

impl<'de> Deserialize<'de> for Text {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Text, D::Error> {
        Ok(Text(String::deserialize(deserializer)?.into()))
    }
}

/// Describes a type as a string in the OpenAPI description.
macro_rules! string_schema {
    ($type:ident, $name:literal, $pattern:expr, $description:literal) => {
        impl utoipa::PartialSchema for $type {
            fn schema() -> RefOr<Schema> {
                let pattern: Option<&str> = $pattern;
                ObjectBuilder::new()
                    .schema_type(Type::String)
                    .pattern(pattern)
                    .description(Some($description))
                    .into()
            }
        }

        impl utoipa::ToSchema for $type {
            fn name() -> Cow<'static, str> {
                Cow::Borrowed($name)
            }
        }
    };
}

string_schema!(
    Ts,
    "Timestamp",
    Some("^[1-9][0-9]{0,18}$"),
    "A timestamp: milliseconds since 1970, times 65536, plus a counter. Do not convert it to a floating-point number."
);
string_schema!(
    Base64,
    "Base64",
    Some("^([A-Za-z0-9+/_ -]{4})*([A-Za-z0-9+/_ -]{2}={0,2}|[A-Za-z0-9+/_ -]{3}=?)?$"),
    "Binary data in base64, in either alphabet."
);
string_schema!(Text, "Text", None, "UTF-8 text.");

/// Returns data as text if it is UTF-8, and otherwise as base64.
pub fn text_or_base64(bytes: Bytes) -> (Option<Text>, Option<Base64>) {
    match std::str::from_utf8(&bytes) {
        Ok(_) => (Some(Text(bytes)), None),
        Err(_) => (None, Some(Base64(bytes))),
    }
}

/// Returns the data of the field `name` or of its twin `name_b64`.
pub fn either(name: &str, text: Option<Text>, base64: Option<Base64>) -> Result<Option<Bytes>, Problem> {
    match (text, base64) {
        (Some(_), Some(_)) => {
            Err(Problem::invalid(format!("`{name}` and `{name}_b64` cannot be used together")))
        }
        (Some(Text(bytes)), None) | (None, Some(Base64(bytes))) => Ok(Some(bytes)),
        (None, None) => Ok(None),
    }
}

/// Like [`either`], for a field that is required.
pub fn required(name: &str, text: Option<Text>, base64: Option<Base64>) -> Result<Bytes, Problem> {
    either(name, text, base64)?
        .ok_or_else(|| Problem::invalid(format!("`{name}` or `{name}_b64` is required")))
}

/// An upper bound on the memory of data and of its encoding in any response. JSON escapes a control character with up
/// to six bytes.
pub fn memory_for(bytes: &[u8]) -> usize {
    let escaped = bytes.iter().filter(|byte| matches!(byte, ..0x20 | b'"' | b'\\')).count();
    256 + bytes.len() + bytes.len().div_ceil(3) * 4 + escaped * 5
}

/// Deserializes an optional field that must not be `null` if it is present.
pub fn present<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    T::deserialize(deserializer).map(Some)
}

/// Deserializes an optional integer. In JSON Schema, `5.0` is an integer too. The digits are parsed as text, because a
/// floating-point number would round large ones.
pub fn integer<'de, D: Deserializer<'de>, T: FromStr<Err: fmt::Display>>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    let Some(json) = Option::<Box<RawValue>>::deserialize(deserializer)? else { return Ok(None) };
    let without_zeros =
        json.get().split_once('.').filter(|(_, fraction)| fraction.bytes().all(|digit| digit == b'0'));
    let digits = without_zeros.map_or(json.get(), |(digits, _)| digits);
    digits.parse().map(Some).map_err(|error| D::Error::custom(format!("expected an integer: {error}")))
}

/// A nested struct that must be a JSON object. serde alone would also read an array as the members, in order.
pub struct Object<T>(pub T);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Object<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Object<T>, D::Error> {
        object(deserializer).map(Object)
    }
}

/// Deserializes a field like [`Object`].
pub fn object<'de, D: Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<T, D::Error> {
    struct Members<T>(PhantomData<T>);

    impl<'de, T: Deserialize<'de>> Visitor<'de> for Members<T> {
        type Value = T;

        fn expecting(&self, f: &mut fmt::Formatter) -> fmt::Result {
            f.write_str("an object")
        }

        fn visit_map<A: MapAccess<'de>>(self, members: A) -> Result<T, A::Error> {
            T::deserialize(MapAccessDeserializer::new(members))
        }
    }

    deserializer.deserialize_map(Members(PhantomData))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base64_is_read_in_every_form_that_a_url_can_give_it() {
        for text in ["+/8=", "-_8=", "-_8", " /8="] {
            assert_eq!(serde_json::from_value::<Base64>(text.into()).unwrap().0, [0xfb, 0xff][..]);
        }
        assert!(serde_json::from_value::<Base64>("a".into()).is_err());
        assert_eq!(serde_json::to_string(&Base64(vec![0xfb, 0xff].into())).unwrap(), r#""+/8=""#);
    }

    #[test]
    fn an_array_is_not_an_object() {
        #[derive(Deserialize)]
        struct Named {
            key: String,
        }
        let key = |json| serde_json::from_str::<Object<Named>>(json).ok().map(|Object(named)| named.key);
        assert_eq!([r#"{"key":"a"}"#, r#"["a"]"#].map(key), [Some("a".to_owned()), None]);
    }

    #[test]
    fn an_integer_is_never_rounded() {
        let parse = |json| integer::<_, i64>(&mut serde_json::Deserializer::from_str(json)).ok();
        assert_eq!(["-5", "5.00", "null"].map(parse), [Some(Some(-5)), Some(Some(5)), Some(None)]);
        assert_eq!(parse("9007199254740993.0"), Some(Some(9_007_199_254_740_993)));
        assert_eq!(["5.5", "5.0e1", r#""5""#, "9223372036854775808"].map(parse), [None; 4]);
    }

    #[test]
    fn a_timestamp_is_a_string_of_digits() {
        assert_eq!(serde_json::to_string(&Ts(u64::MAX)).unwrap(), r#""18446744073709551615""#);
        for wrong in ["117", r#""0""#, r#""+1""#, r#""1.2e17""#, r#""""#, r#""10000000000000000000""#] {
            assert!(serde_json::from_str::<Ts>(wrong).is_err(), "{wrong}");
        }
    }
}
