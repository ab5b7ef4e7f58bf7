//! Validated values of requests and responses. Each type defines its schema next to its parser, so the API
//! description accepts exactly what the server accepts.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use nodenomad_api::{Json, Query};
use nodenomad_model::id::{MigrationId, NodeId, PlanId, ShardId};
use nodenomad_model::metadata::access::NAME_MAX_BYTES;
use nodenomad_model::metadata::system::is_name;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use utoipa::openapi::schema::{ObjectBuilder, Type};
use utoipa::openapi::{RefOr, Schema};
use utoipa::{PartialSchema, ToSchema};

/// An ID with this many digits always fits in 64 bits.
pub const ID_MAX_DIGITS: usize = 18;
/// The number of audit log entries that a node returns at most.
pub const AUDIT_LINES_MAX: u32 = 1000;
/// The longest time that a request can wait for a migration or a job.
pub const WAIT_MAX_MS: u64 = 60_000;
const DAY_MS: u64 = 24 * 3600 * 1000;

/// The schema of a string that matches `pattern`.
pub fn text_schema(description: &str, pattern: &str, example: &str) -> RefOr<Schema> {
    let text = ObjectBuilder::new().schema_type(Type::String).description(Some(description.trim()));
    text.pattern(Some(pattern)).examples([example]).into()
}

/// Deserializes a string with the type's parser.
pub fn parsed<'de, D: Deserializer<'de>, T: FromStr<Err = String>>(from: D) -> Result<T, D::Error> {
    String::deserialize(from)?.parse().map_err(D::Error::custom)
}

macro_rules! id_name {
    ($name:ident, $id:ident, $letter:literal, $doc:literal) => {
        #[doc = $doc]
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                $id(self.0).fmt(f)
            }
        }

        impl FromStr for $name {
            type Err = String;

            fn from_str(text: &str) -> Result<Self, String> {
                // The CLI's parser also accepts a sign, which the schema does not.
                let digits = text.strip_prefix($letter).unwrap_or(text);
                let is_plain = digits.len() <= ID_MAX_DIGITS && !digits.starts_with('+');
                let id = if is_plain { text } else { "" }.parse::<$id>();
                id.map(|id| $name(id.0)).map_err(|error| error.to_string())
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                parsed(from)
            }
        }

        impl PartialSchema for $name {
            fn schema() -> RefOr<Schema> {
                text_schema($doc, &format!("^{}?[0-9]{{1,{ID_MAX_DIGITS}}}$", $letter), concat!($letter, "1"))
            }
        }

        impl ToSchema for $name {}
    };
}

id_name!(NodeName, NodeId, "n", "A node, such as `n1`.");
id_name!(ShardName, ShardId, "s", "A shard, such as `s3`. The meta shard is `s0`.");
id_name!(MigrationName, MigrationId, "m", "A migration, such as `m4`.");
id_name!(PlanName, PlanId, "p", "An applied plan, such as `p5`.");

/// The name of a user, role or setting, or the ID of a credential.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Name(pub String);

impl FromStr for Name {
    type Err = String;

    fn from_str(text: &str) -> Result<Name, String> {
        match is_name(text) && text.len() <= NAME_MAX_BYTES {
            true => Ok(Name(text.to_owned())),
            false => Err(format!("expected 1 to {NAME_MAX_BYTES} characters of a-z 0-9 . _ -")),
        }
    }
}

impl<'de> Deserialize<'de> for Name {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        parsed(from)
    }
}

impl PartialSchema for Name {
    fn schema() -> RefOr<Schema> {
        text_schema("A name.", &format!("^[a-z0-9._-]{{1,{NAME_MAX_BYTES}}}$"), "ann")
    }
}

impl ToSchema for Name {}

/// Unwraps a list of names.
pub fn texts(names: Vec<Name>) -> Vec<String> {
    names.into_iter().map(|name| name.0).collect()
}

/// In JSON Schema, `5.0` is an integer too. Every range here ends below 2^53, so the conversion is exact.
fn whole_number<'de, D: Deserializer<'de>>(from: D, range: RangeInclusive<f64>) -> Result<f64, D::Error> {
    let number = f64::deserialize(from)?;
    match number.fract() == 0.0 && range.contains(&number) {
        true => Ok(number),
        false => Err(D::Error::custom(format!(
            "expected a whole number from {} to {}",
            range.start(),
            range.end()
        ))),
    }
}

macro_rules! bounded {
    ($name:ident, $type:ty, $range:expr, $doc:literal) => {
        #[doc = $doc]
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
        pub struct $name(pub $type);

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                let range: RangeInclusive<$type> = $range;
                whole_number(from, *range.start() as f64..=*range.end() as f64).map(|it| $name(it as $type))
            }
        }

        impl PartialSchema for $name {
            fn schema() -> RefOr<Schema> {
                let range: RangeInclusive<$type> = $range;
                let number = ObjectBuilder::new().schema_type(Type::Integer).description(Some($doc));
                number.minimum(Some(*range.start())).maximum(Some(*range.end())).into()
            }
        }

        impl ToSchema for $name {}
    };
}

bounded!(Quantity, u64, 0..=(1 << 53) - 1, "A number that JavaScript represents exactly.");
bounded!(WaitMs, u64, 0..=WAIT_MAX_MS, "How long to wait, in milliseconds.");
bounded!(LatencyMs, u64, 1..=DAY_MS, "A latency, in milliseconds.");
bounded!(CredentialTtlMs, u64, 1..=3652 * DAY_MS, "A lifetime in milliseconds, at most ten years.");
bounded!(JoinTtlMs, u64, 1..=30 * DAY_MS, "A lifetime in milliseconds, at most 30 days.");
bounded!(JoinUses, u32, 1..=nodenomad_model::metadata::token::USES_MAX, "How many nodes can join.");
bounded!(RequestRate, u32, 1..=u32::MAX, "Requests per second.");
bounded!(AuditLimit, u32, 1..=AUDIT_LINES_MAX, "A number of audit log entries.");
bounded!(SlowRequestLimit, u32, 1..=1000, "A number of slow requests.");

/// A flag whose only valid value is `true`.
#[derive(Clone, Copy, Debug)]
pub struct True;

impl<'de> Deserialize<'de> for True {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        bool::deserialize(from)?.then_some(True).ok_or_else(|| D::Error::custom("expected true"))
    }
}

impl PartialSchema for True {
    fn schema() -> RefOr<Schema> {
        ObjectBuilder::new().schema_type(Type::Boolean).enum_values(Some([true])).into()
    }
}

impl ToSchema for True {}

/// The body of a request without options.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NoOptions {}

/// Rejects a query string, so that a misplaced `dry_run` does not perform the action.
pub type NoQuery = Query<NoOptions>;
/// Rejects a body with fields, for the same reason.
pub type NoBody = Json<NoOptions>;

/// How urgent a state is. `busy` means that an operation is in progress and no action is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    Good,
    Busy,
    Warning,
    Failure,
}

impl From<nodenomad_view::severity::Severity> for Severity {
    fn from(severity: nodenomad_view::severity::Severity) -> Severity {
        use nodenomad_view::severity::Severity as Shown;
        match severity {
            Shown::Good => Severity::Good,
            Shown::Busy => Severity::Busy,
            Shown::Warning => Severity::Warning,
            Shown::Bad => Severity::Failure,
        }
    }
}

/// Converts a text field of a record, in which empty means absent.
pub fn non_empty(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}

/// Converts a numeric field of a record, in which 0 means absent.
pub fn non_zero(number: u64) -> Option<u64> {
    Some(number).filter(|number| *number != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_accepted_exactly_as_the_pattern_says() {
        for text in ["n7", "7", "n007"] {
            assert_eq!(text.parse(), Ok(NodeName(7)));
        }
        for text in ["", "n", "s7", "n+7", "+7", "n-7", "n7 ", "nn7", "n1234567890123456789"] {
            assert!(text.parse::<NodeName>().is_err(), "{text}");
        }
    }

    #[test]
    fn numbers_outside_their_range_are_rejected() {
        let parse = |json| serde_json::from_str::<JoinUses>(json).ok().map(|uses| uses.0);
        assert_eq!(["1", "1000", "5.0"].map(parse), [Some(1), Some(1000), Some(5)]);
        assert_eq!(["0", "1001", "-1", "1.5", "\"1\""].map(parse), [None; 5]);
    }
}
