//! Error reasons as values, and the messages that carry them.
//!
//! A node's failure has only a coarse code and a message, and clients decide by the message whether to send a
//! transaction, change the tier or slow down. These messages are therefore part of the protocol, and must never be
//! reworded. Each is a template here, which both the sender ([`fill`]) and the receiver ([`recognize`]) use.
//!
//! A template must match the whole message, and every message starts with the product's own words. A key or a field
//! name that quotes a template therefore cannot give an error another reason.
//!
//! ## Invariants and what guards each
//!
//! - The messages are those that release 0.5.0 reads: guarded by `tests::messages_and_names_never_change`.
//! - Text from users does not change a reason: guarded by `tests::quoted_messages_do_not_change_the_reason`.

use std::fmt::Display;

/// What caused an error, where the kind of the error does not tell. Later releases add reasons.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reason {
    /// The value does not match the schema of its key.
    SchemaViolation {
        /// The name of the schema.
        schema: String,
        /// The path of the field as the message shows it, such as `tags[2]`. `None` for the value as a whole.
        field: Option<String>,
    },
    /// Another key has the same value in a unique field.
    DuplicateValue {
        /// The name of the schema.
        schema: String,
        /// The path of the field as the message shows it.
        field: String,
    },
    /// The schema has changed since the client read it. Read it again, then retry.
    SchemaChanged,
    /// The value exceeds the setting `value_max_bytes`, or the upper limit of that setting.
    ValueTooLarge,
    /// The prefix has reached the `max` of its class, which does not evict keys.
    ClassFull,
    /// The class of a prefix does not allow a restore, a migration, the deletion of a range, the removal of a TTL, a lock
    /// or a registration.
    ClassConflict,
    /// The keys are in the memory tier, which does not support the operation.
    MemoryTier,
    /// A change of labels would leave a class without the nodes that it needs.
    LabelNeeded,
    /// A number overflowed during the evaluation of a query.
    QueryOverflow,
    /// An outbox has stored the write, and will commit it later. Do not repeat the write.
    Accepted {
        /// The number of nodes that store the write.
        copies: u32,
    },
    /// The node could not have finished the request in time, or has too many waiting requests.
    Overloaded,
    /// The node runs a release that does not know the request.
    OlderRelease,
    /// The client's certificate was revoked, or was never registered.
    CertificateRevoked,
    /// The key has an index, so the write needs a transaction. The client library sends one by itself.
    NeedsTransaction,
    /// The write must be sent to the memory tier. The client library does so by itself.
    NeedsMemoryWrite,
    /// A subscription has ended, because the subscriber has fallen too far behind.
    SubscriberTooSlow,
    /// A subscription has ended, because messages did not reach the subscriber's node.
    MessagesLost,
    /// An unfinished job reserves the keys against other jobs and changes of definitions.
    Reserved {
        /// The ID of that job.
        job: u64,
    },
    /// An absolute expiry time has passed by the cluster time, but only because that is ahead of the wall clocks.
    TimeAhead,
    /// The node cannot get the request committed, because it is cut off from a quorum. Another node may be able to.
    NoQuorum,
    /// A read of a plain value has found a collection.
    HoldsCollection,
    /// A change of users or roles would stop a view, a feed, the backup schedule or the backup log.
    StopsWork,
    /// The feed has been removed, or can no longer deliver every change. Create it again, and read the current data.
    FeedBroken,
    /// The feed is not at the start of the batch, so nothing was written. Follow the feed again.
    FeedMoved,
    /// A feed with this name has another prefix, or keeps its changes for another time.
    FeedExists,
    /// The sum of an addition would be outside its bounds.
    BoundExceeded,
    /// The user has reached a rate limit, which the message names.
    RateLimited,
}

impl Reason {
    /// Returns the stable name under which the command line, REST and gRPC report this reason.
    pub fn name(&self) -> &'static str {
        match self {
            Reason::SchemaViolation { .. } => "schema_violation",
            Reason::DuplicateValue { .. } => "duplicate_value",
            Reason::SchemaChanged => "schema_changed",
            Reason::ValueTooLarge => "value_too_large",
            Reason::ClassFull => "class_full",
            Reason::ClassConflict => "class_conflict",
            Reason::MemoryTier => "memory_tier",
            Reason::LabelNeeded => "label_needed",
            Reason::StopsWork => "stops_work",
            Reason::FeedBroken => "feed_broken",
            Reason::FeedMoved => "feed_moved",
            Reason::FeedExists => "feed_exists",
            Reason::BoundExceeded => "bound_exceeded",
            Reason::QueryOverflow => "query_overflow",
            Reason::Accepted { .. } => "accepted",
            Reason::Overloaded => "overloaded",
            Reason::RateLimited => "rate_limited",
            Reason::OlderRelease => "older_release",
            Reason::CertificateRevoked => "certificate_revoked",
            Reason::NeedsTransaction => "needs_transaction",
            Reason::NeedsMemoryWrite => "needs_memory_write",
            Reason::SubscriberTooSlow => "subscriber_too_slow",
            Reason::MessagesLost => "messages_lost",
            Reason::Reserved { .. } => "reserved",
            Reason::TimeAhead => "time_ahead",
            Reason::NoQuorum => "no_quorum",
            Reason::HoldsCollection => "holds_collection",
        }
    }

    /// Returns the name of the schema that a write has violated.
    pub fn schema(&self) -> Option<&str> {
        match self {
            Reason::SchemaViolation { schema, .. } | Reason::DuplicateValue { schema, .. } => Some(schema),
            _ => None,
        }
    }

    /// Returns the path of the field that violates a schema.
    pub fn field(&self) -> Option<&str> {
        match self {
            Reason::SchemaViolation { field, .. } => field.as_deref(),
            Reason::DuplicateValue { field, .. } => Some(field),
            _ => None,
        }
    }
}

/// Returns the members that a reason adds to an error in JSON.
pub fn members(reason: &Reason) -> impl Iterator<Item = (&'static str, &str)> {
    let all = [("reason", Some(reason.name())), ("schema", reason.schema()), ("field", reason.field())];
    all.into_iter().filter_map(|(name, value)| Some((name, value?)))
}

/// The start of every message that [`violation`] builds.
pub const VIOLATION: &str = "schema violation: ";
/// The problem of a field in a [`violation`] that has the reason [`Reason::DuplicateValue`].
pub const NOT_UNIQUE: &str = "must be unique, but another key has the same value";
/// A writer relies on a guard that has changed.
pub const STALE_CLAIM: &str = "the schema has changed since the client read it";
/// Takes the size of the value and the limit.
pub const VALUE_TOO_LARGE: &str = "the value has {} bytes, but the setting value_max_bytes allows at most {}";
/// Takes the prefix, its size and the limit.
pub const CLASS_FULL: &str = "the prefix `{}` holds {} bytes, and its class allows {}; delete keys, or raise `max` with nomad class set";
/// Like [`CLASS_FULL`], in the memory tier.
pub const MEMORY_FULL: &str = "the prefix has used up its memory, and its class has evict=no";
/// Takes the prefix and the option of its class that prevents a bulk operation.
pub const CLASS_FORBIDS: &str = "the prefix `{}` has {}; change its class first";
/// Takes the prefix, its size after a restore, the limit and the consequence.
pub const CLASS_TOO_SMALL: &str = "the prefix `{}` would hold {} bytes, but its class has max={}, so {}; raise max, \
     or give the restored keys a class of their own with nomad class set";
/// Takes a feature and the prefix. It has a reason only for the [`MEMORY_TIER_LACKS`].
pub const MEMORY_TIER: &str = "{} are not supported under the prefix `{}`: its class has storage=memory; to allow \
     this, set the class with storage=disk";
/// The features that nodes and clients name in [`MEMORY_TIER`].
pub const MEMORY_TIER_LACKS: [&str; 6] =
    ["collections", "local reads", "queries", "snapshots", "transactions", "watches"];
/// Takes the placement problem that a change of labels would cause.
pub const LABEL_NEEDED: &str = "after this change, {}";
/// Takes the list of the work.
pub const STOPS_WORK: &str =
    "the change takes a needed permission from the owner of this work, which would stop: {}";
/// Takes the name of the feed and the cause.
pub const FEED_BROKEN: &str = "the feed {} is broken: {}";
/// Refuses the use of a position row that belongs to no feed which the user can see.
pub const FEED_GONE: &str = "the feed has been removed, or its keys can no longer be read";
/// Takes the name of the feed.
pub const FEED_EXISTS: &str = "the feed {} exists with another prefix or time to keep changes";
/// Refuses to advance a feed.
pub const FEED_MOVED: &str =
    "the feed is not at the start of this batch; another consumer may have advanced it";
/// The messages for a write that one node, and that two nodes, have stored in their outboxes.
pub const ACCEPTED: [&str; 2] = [
    "the write was accepted (1 copy) but is not committed yet; do not repeat it",
    "the write was accepted (2 copies) but is not committed yet; do not repeat it",
];
/// Takes the limit of admission control that the request has met.
pub const OVERLOADED: &str = "the node is overloaded: {}";
/// Takes the user, the rate and the origin of the limit.
pub const RATE_LIMITED: &str = "the rate limit of {} is {}/s at each node, set by {}";
/// Rejects an unknown kind of request. Protobuf drops the unknown field, so the request appears empty.
pub const UNKNOWN_REQUEST: &str = "an empty request";
/// Like [`UNKNOWN_REQUEST`], for the query of a debug request.
pub const UNKNOWN_DEBUG_QUERY: &str = "the debug request has no query";
/// Like [`UNKNOWN_REQUEST`], for the query of a history request.
pub const UNKNOWN_HISTORY_QUERY: &str = "the request has no query";
/// Refuses a connection whose certificate is valid.
pub const UNKNOWN_KEY: &str =
    "this certificate was revoked, or its key was never registered with the cluster";
/// Refuses a plain write of an indexed key.
pub const NEEDS_TRANSACTION: &str =
    "the key has an index, so this release of the client must write it in a transaction";
/// Refuses a plain read of a collection.
pub const HOLDS_COLLECTION: &str = "the key holds a Redis collection, not a plain value";
/// Refuses a write to the log of a memory shard.
pub const LOGGED_WRITE_REFUSED: &str =
    "the key is in the memory tier, which this client cannot write to; upgrade the client";
/// Takes the ID of a job, its state and the remedy.
pub const RESERVED: &str = "job {} is {}, and reserves these keys; {}";
/// Takes the lead of the cluster time, in seconds.
pub const TIME_AHEAD: &str = "the cluster time is {} s ahead of the nodes' clocks, and has already passed this expiry \
     time; use a relative TTL, or see nomad doctor";
/// Takes the cause.
pub const NO_QUORUM: &str = "the node cannot serve these keys, because it {}";
/// Takes the former member that has sent a request. It has no reason.
pub const REMOVED: &str = "{} was removed from the cluster";
/// Separates the error of an expression from the key of the row on which it occurred.
const AT_KEY: &str = ", at the key ";

const TEMPLATES: [(&str, Reason); 26] = [
    (TIME_AHEAD, Reason::TimeAhead),
    (NO_QUORUM, Reason::NoQuorum),
    (STALE_CLAIM, Reason::SchemaChanged),
    (VALUE_TOO_LARGE, Reason::ValueTooLarge),
    (CLASS_FULL, Reason::ClassFull),
    (MEMORY_FULL, Reason::ClassFull),
    (CLASS_FORBIDS, Reason::ClassConflict),
    (CLASS_TOO_SMALL, Reason::ClassConflict),
    (LABEL_NEEDED, Reason::LabelNeeded),
    (STOPS_WORK, Reason::StopsWork),
    (FEED_BROKEN, Reason::FeedBroken),
    (FEED_GONE, Reason::FeedBroken),
    (FEED_MOVED, Reason::FeedMoved),
    (FEED_EXISTS, Reason::FeedExists),
    ("numeric overflow in {}, at the key {}", Reason::QueryOverflow),
    (ACCEPTED[0], Reason::Accepted { copies: 1 }),
    (ACCEPTED[1], Reason::Accepted { copies: 2 }),
    (OVERLOADED, Reason::Overloaded),
    (RATE_LIMITED, Reason::RateLimited),
    (UNKNOWN_REQUEST, Reason::OlderRelease),
    (UNKNOWN_DEBUG_QUERY, Reason::OlderRelease),
    (UNKNOWN_HISTORY_QUERY, Reason::OlderRelease),
    (UNKNOWN_KEY, Reason::CertificateRevoked),
    (NEEDS_TRANSACTION, Reason::NeedsTransaction),
    (LOGGED_WRITE_REFUSED, Reason::NeedsMemoryWrite),
    (HOLDS_COLLECTION, Reason::HoldsCollection),
];

/// Builds a message by replacing each `{}` of a template with the next argument.
pub fn fill(template: &str, arguments: &[&dyn Display]) -> String {
    debug_assert_eq!(template.matches("{}").count(), arguments.len(), "{template}");
    let arguments = arguments.iter().map(ToString::to_string).chain([String::new()]);
    template.split("{}").zip(arguments).map(|(text, argument)| format!("{text}{argument}")).collect()
}

/// Whether [`fill`] can build `message` from `template`.
pub fn fits(template: &str, message: &str) -> bool {
    let Some((leading, last)) = template.rsplit_once("{}") else { return template == message };
    let mut parts = leading.split("{}");
    let rest = parts.next().and_then(|first| message.strip_prefix(first)?.strip_suffix(last));
    rest.and_then(|rest| parts.try_fold(rest, |rest, part| Some(rest.split_once(part)?.1))).is_some()
}

/// Whether a message names a missing permission. A node reports its refusals for safety with the same failure code.
pub fn is_denial(message: &str) -> bool {
    ["", "{} may not {}", "{} lacks the permission{}", "{} is not allowed to {}", "{} does not own {}"]
        .iter()
        .any(|template| fits(template, message))
}

/// Returns the reason that a message carries.
pub fn recognize(message: &str) -> Option<Reason> {
    if let Some(rule) = violated_rule(message) {
        return parse_violation(rule);
    }
    // This template starts with an argument, which would match any other message that ends with a user's text.
    if MEMORY_TIER_LACKS.iter().any(|feature| message.starts_with(feature)) && fits(MEMORY_TIER, message) {
        return Some(Reason::MemoryTier);
    }
    if fits(RESERVED, message) {
        return Some(Reason::Reserved {
            job: message.strip_prefix("job ")?.split_once(" is ")?.0.parse().ok()?,
        });
    }
    TEMPLATES.into_iter().find(|(template, _)| fits(template, message)).map(|(_, reason)| reason)
}

/// Builds the message that refuses a write because of a schema. `field` is empty for the value as a whole.
pub fn violation(schema: &str, key: &[u8], field: &str, problem: &str) -> String {
    // Backticks delimit the field, so those in a user's names are escaped.
    let escape = |text: &str| text.replace('`', "\\x60");
    let subject =
        if field.is_empty() { "the value".to_owned() } else { format!("the field `{}`", escape(field)) };
    let key = escape(&key.escape_ascii().to_string());
    violation_in(schema, &format!("key {key}"), &format!("{subject} {problem}"))
}

/// Like [`violation`], for a `rule` that is already described, in a `place` such as the label of a vertex.
pub fn violation_in(schema: &str, place: &str, rule: &dyn Display) -> String {
    format!("{VIOLATION}{rule} ({place}, schema {schema})")
}

/// If `message` is a [`violation`], returns its description of the rule.
pub fn violated_rule(message: &str) -> Option<&str> {
    message.strip_prefix(VIOLATION)
}

fn parse_violation(rule: &str) -> Option<Reason> {
    // The name of a schema has no spaces, so a key cannot imitate it.
    let (rule, schema) = rule.strip_suffix(')')?.rsplit_once(", schema ")?;
    let schema = schema.to_owned();
    let Some((field, problem)) = rule.strip_prefix("the field `").and_then(|rest| rest.split_once("` "))
    else {
        return Some(Reason::SchemaViolation { schema, field: None });
    };
    let field = field.to_owned();
    // With another backtick, `problem` could be a part of the field's name.
    Some(match problem.starts_with(NOT_UNIQUE) && !problem.contains('`') {
        true => Reason::DuplicateValue { schema, field },
        false => Reason::SchemaViolation { schema, field: Some(field) },
    })
}

/// Builds the message for an expression that failed on the row `key`.
pub fn at_key(error: &dyn Display, key: &[u8]) -> String {
    format!("{error}{AT_KEY}{}", key.escape_ascii())
}

/// If `text` ends with a message from [`at_key`], returns the part before the key.
pub fn without_key(text: &str) -> Option<&str> {
    text.split_once(AT_KEY).map(|(error, _)| error)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Messages as built here, each with the released text and the name of its reason.
    fn snapshot() -> Vec<(String, &'static str, &'static str)> {
        vec![
            (
                violation("users", b"/u/\xff", "tags[2]", "is required"),
                "schema violation: the field `tags[2]` is required (key /u/\\xff, schema users)",
                "schema_violation",
            ),
            (
                violation("users", b"/u/1", "", "is not valid JSON"),
                "schema violation: the value is not valid JSON (key /u/1, schema users)",
                "schema_violation",
            ),
            (
                violation("users", b"/u/1", "email", NOT_UNIQUE),
                "schema violation: the field `email` must be unique, but another key has the same value (key /u/1, \
                 schema users)",
                "duplicate_value",
            ),
            (STALE_CLAIM.into(), "the schema has changed since the client read it", "schema_changed"),
            (
                fill(TIME_AHEAD, &[&9]),
                "the cluster time is 9 s ahead of the nodes' clocks, and has already passed this expiry time; use a \
                 relative TTL, or see nomad doctor",
                "time_ahead",
            ),
            (
                fill(VALUE_TOO_LARGE, &[&9, &8]),
                "the value has 9 bytes, but the setting value_max_bytes allows at most 8",
                "value_too_large",
            ),
            (
                fill(CLASS_FULL, &[&"/q/", &9, &8]),
                "the prefix `/q/` holds 9 bytes, and its class allows 8; delete keys, or raise `max` with nomad \
                 class set",
                "class_full",
            ),
            (
                MEMORY_FULL.into(),
                "the prefix has used up its memory, and its class has evict=no",
                "class_full",
            ),
            (
                fill(CLASS_FORBIDS, &[&"/q/", &"storage=memory"]),
                "the prefix `/q/` has storage=memory; change its class first",
                "class_conflict",
            ),
            (
                fill(CLASS_TOO_SMALL, &[&"/q/", &9, &8, &"keys would be evicted"]),
                "the prefix `/q/` would hold 9 bytes, but its class has max=8, so keys would be evicted; raise max, \
                 or give the restored keys a class of their own with nomad class set",
                "class_conflict",
            ),
            (
                fill(MEMORY_TIER, &[&"transactions and snapshot reads", &"/c/"]),
                "transactions and snapshot reads are not supported under the prefix `/c/`: its class has \
                 storage=memory; to allow this, set the class with storage=disk",
                "memory_tier",
            ),
            (fill(LABEL_NEEDED, &[&"the class"]), "after this change, the class", "label_needed"),
            (
                fill(STOPS_WORK, &[&"backup-log"]),
                "the change takes a needed permission from the owner of this work, which would stop: backup-log",
                "stops_work",
            ),
            (at_key(&"numeric overflow in +", b"k"), "numeric overflow in +, at the key k", "query_overflow"),
            (
                ACCEPTED[0].into(),
                "the write was accepted (1 copy) but is not committed yet; do not repeat it",
                "accepted",
            ),
            (
                ACCEPTED[1].into(),
                "the write was accepted (2 copies) but is not committed yet; do not repeat it",
                "accepted",
            ),
            (fill(FEED_BROKEN, &[&"a", &"why"]), "the feed a is broken: why", "feed_broken"),
            (FEED_GONE.into(), "the feed has been removed, or its keys can no longer be read", "feed_broken"),
            (
                FEED_MOVED.into(),
                "the feed is not at the start of this batch; another consumer may have advanced it",
                "feed_moved",
            ),
            (
                fill(FEED_EXISTS, &[&"a"]),
                "the feed a exists with another prefix or time to keep changes",
                "feed_exists",
            ),
            (fill(OVERLOADED, &[&"why"]), "the node is overloaded: why", "overloaded"),
            (fill(NO_QUORUM, &[&"why"]), "the node cannot serve these keys, because it why", "no_quorum"),
            (
                fill(RATE_LIMITED, &[&"ann", &5, &"the role a"]),
                "the rate limit of ann is 5/s at each node, set by the role a",
                "rate_limited",
            ),
            (UNKNOWN_REQUEST.into(), "an empty request", "older_release"),
            (UNKNOWN_DEBUG_QUERY.into(), "the debug request has no query", "older_release"),
            (UNKNOWN_HISTORY_QUERY.into(), "the request has no query", "older_release"),
            (
                UNKNOWN_KEY.into(),
                "this certificate was revoked, or its key was never registered with the cluster",
                "certificate_revoked",
            ),
            (
                NEEDS_TRANSACTION.into(),
                "the key has an index, so this release of the client must write it in a transaction",
                "needs_transaction",
            ),
            (
                LOGGED_WRITE_REFUSED.into(),
                "the key is in the memory tier, which this client cannot write to; upgrade the client",
                "needs_memory_write",
            ),
            (
                HOLDS_COLLECTION.into(),
                "the key holds a Redis collection, not a plain value",
                "holds_collection",
            ),
            (
                fill(RESERVED, &[&7, &"paused", &"resume it"]),
                "job 7 is paused, and reserves these keys; resume it",
                "reserved",
            ),
        ]
    }

    fn name_of(message: &str) -> Option<&'static str> {
        recognize(message).map(|reason| reason.name())
    }

    #[test]
    fn messages_and_names_never_change() {
        let snapshot = snapshot();
        for (built, released, name) in &snapshot {
            assert_eq!((built.as_str(), name_of(released)), (*released, Some(*name)));
        }
        for (template, _) in TEMPLATES {
            assert!(
                snapshot.iter().any(|(built, ..)| fits(template, built)),
                "add to the snapshot: {template}"
            );
        }
    }

    #[test]
    fn the_manual_lists_every_reason() {
        let page = include_str!("../../docs/reference/errors.md");
        for (.., name) in snapshot() {
            assert!(page.contains(&format!("\n| `{name}` |")), "add {name} to docs/reference/errors.md");
        }
    }

    #[test]
    fn quoted_messages_do_not_change_the_reason() {
        let violated =
            |field: &str| Reason::SchemaViolation { schema: "s".into(), field: Some(field.into()) };
        let imitations = [format!("a` {NOT_UNIQUE} (key "), "k, schema other)".to_owned(), "{}".to_owned()];
        for text in snapshot().into_iter().map(|(built, ..)| built).chain(imitations) {
            let key = text.as_bytes();
            let escaped = text.replace('`', "\\x60");
            assert_eq!(recognize(&violation("s", key, &text, "is required")), Some(violated(&escaped)));
            assert_eq!(recognize(&violation("s", key, "a", &format!("is {text}"))), Some(violated("a")));
            let duplicate = Reason::DuplicateValue { schema: "s".into(), field: escaped };
            assert_eq!(recognize(&violation("s", key, &text, NOT_UNIQUE)), Some(duplicate));
            assert_eq!(name_of(&at_key(&"numeric overflow in +", key)), Some("query_overflow"));
            assert_eq!(name_of(&fill(CLASS_FULL, &[&text, &9, &8])), Some("class_full"));
            assert_eq!(name_of(&fill(MEMORY_TIER, &[&"watches", &text])), Some("memory_tier"));
            assert_eq!(name_of(&format!("there is no setting {text}")), None);
            assert_eq!(name_of(&format!("the prefix `{text}` holds a graph")), None);
            assert_eq!(name_of(&format!("job 1 cannot be undone: {text}")), None);
            let too_large = at_key(&"a text is too large to evaluate", key);
            assert_eq!(name_of(&too_large), None);
            assert_eq!(without_key(&too_large), Some("a text is too large to evaluate"));
        }
        let unescaped = format!("{VIOLATION}the field `a` {NOT_UNIQUE} (key ` is required (key k, schema s)");
        assert_eq!(name_of(&unescaped), Some("schema_violation"));
    }
}
