//! The text form of a class, `option=value`, and the rules for combining options.
//!
//! Users, stored records and JSON documents all use this form. To add an option, add a field to [`Class`] and a row to
//! [`OPTIONS`].

use std::fmt;

use super::super::config::Unit;
use super::super::system::is_name;
use super::options::{Class, Conflict, Evict, Placement, Preset, Reads, Storage, Tier, Writes};

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
/// Maximum number of characters of a user's text that an error repeats.
const QUOTE_MAX_CHARS: usize = 64;

/// The definition of one option.
#[derive(Debug)]
pub struct OptionSpec {
    /// The option's name.
    pub name: &'static str,
    /// The accepted values.
    pub values: &'static str,
    /// A one-line description for users.
    pub doc: &'static str,
    get: fn(&Class) -> String,
    set: fn(&mut Class, &str) -> Option<()>,
    /// Returns why the option has no effect in a class.
    unused: fn(&Class) -> Option<&'static str>,
}

/// The reason why a class is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ClassError {
    /// No preset has this name.
    #[error("there is no class `{0}`; the classes are ephemeral, computational, session and persistent")]
    UnknownClass(String),
    /// The argument is not of the form `option=value`.
    #[error("`{0}` is not of the form option=value")]
    Syntax(String),
    /// No option has this name.
    #[error("there is no option `{0}`; the options are {names}", names = option_names())]
    UnknownOption(String),
    /// The option was given more than once.
    #[error("the option `{0}` is given twice")]
    Repeated(&'static str),
    /// The option does not accept this value.
    #[error("invalid value `{value}` for `{option}`: expected {expected}")]
    Value {
        /// The option's name.
        option: &'static str,
        /// The rejected value.
        value: String,
        /// The accepted values.
        expected: &'static str,
    },
    /// The option would have no effect.
    #[error("`{option}` has no effect {reason}")]
    Unused {
        /// The option's name.
        option: &'static str,
        /// The circumstance that makes the option ineffective.
        reason: &'static str,
    },
    /// Two options contradict each other.
    #[error("{0}")]
    Incompatible(&'static str),
    /// The prefix cannot have a class.
    #[error("invalid prefix: {0}")]
    Prefix(String),
    /// The cluster would have too many classes.
    #[error("{0}")]
    TooMany(String),
}

/// All options, in the order in which they are shown.
pub const OPTIONS: &[OptionSpec] = &[
    OptionSpec {
        name: "storage",
        values: "memory, disk or cold",
        doc: "where the keys are stored",
        get: |class| class.storage.to_string(),
        set: |class, text| Storage::from_name(text).map(|value| class.storage = value),
        unused: |_| None,
    },
    OptionSpec {
        name: "copies",
        values: "3, 5 or default",
        doc: "replicas of each shard; default follows the setting `replicas`",
        get: |class| class.copies.map_or("default".to_owned(), |copies| copies.to_string()),
        set: |class, text| {
            let known = [("default", None), ("3", Some(3)), ("5", Some(5))];
            known.into_iter().find(|(name, _)| *name == text).map(|(_, copies)| class.copies = copies)
        },
        unused: |_| None,
    },
    OptionSpec {
        name: "placement",
        values: "balanced, performance, durability or cost",
        doc: "which nodes hold the replicas",
        get: |class| class.placement.to_string(),
        set: |class, text| Placement::from_name(text).map(|value| class.placement = value),
        unused: |_| None,
    },
    OptionSpec {
        name: "label",
        values: "NAME=VALUE, each of a-z 0-9 _ . -",
        doc: "the label of the nodes that placement=performance uses",
        get: |class| class.performance_label().to_owned(),
        set: |class, text| {
            text.split_once('=').filter(|(name, value)| is_name(name) && is_name(value))?;
            class.label = (text != Class::PERSISTENT.performance_label()).then(|| text.to_owned());
            Some(())
        },
        unused: |class| {
            (class.placement != Placement::Performance).then_some("without placement=performance")
        },
    },
    OptionSpec {
        name: "spill",
        values: "yes or no",
        doc: "use other nodes rather than leave a shard under-replicated",
        get: |class| format_flag(class.spill),
        set: |class, text| parse_flag(text).map(|value| class.spill = value),
        unused: |class| {
            let is_filtered = class.placement != Placement::Balanced
                || class.storage == Storage::Cold
                || class.tier == Tier::Auto;
            (!is_filtered).then_some("when all nodes are eligible")
        },
    },
    OptionSpec {
        name: "tier",
        values: "fixed or auto",
        doc: "auto moves idle shards to cold nodes, and back when they are used",
        get: |class| class.tier.to_string(),
        set: |class, text| Tier::from_name(text).map(|value| class.tier = value),
        unused: |class| (class.storage != Storage::Disk).then_some("without storage=disk"),
    },
    OptionSpec {
        name: "max",
        values: "a size of at least 64KiB, such as 2GiB, or none",
        doc: "size limit for the keys and values under the prefix",
        get: |class| class.max_bytes.map_or("none".to_owned(), format_bytes),
        set: |class, text| optional(text, parse_bytes).map(|value| class.max_bytes = value),
        unused: |_| None,
    },
    OptionSpec {
        name: "evict",
        values: "no, lru or lfu",
        doc: "which keys are deleted when the prefix is full; no refuses writes instead",
        get: |class| class.evict.to_string(),
        set: |class, text| {
            Evict::from_name(if text == "off" { "no" } else { text }).map(|value| class.evict = value)
        },
        unused: |class| {
            (class.storage != Storage::Memory && class.max_bytes.is_none()).then_some("on disk without `max`")
        },
    },
    OptionSpec {
        name: "ttl",
        values: "a duration from 1s to 3650d, such as 10m, or none",
        doc: "TTL of keys that are written without one",
        get: |class| class.ttl_ms.map_or("none".to_owned(), format_duration),
        set: |class, text| {
            optional(text, |text| parse_duration(text, 1_000, 3650 * DAY_MS))
                .map(|value| class.ttl_ms = value)
        },
        unused: |_| None,
    },
    OptionSpec {
        name: "renew",
        values: "yes or no",
        doc: "reading a key resets its remaining time to `ttl`",
        get: |class| format_flag(class.renew),
        set: |class, text| parse_flag(text).map(|value| class.renew = value),
        unused: |class| class.ttl_ms.is_none().then_some("without `ttl`"),
    },
    OptionSpec {
        name: "reads",
        values: "linearizable, session or stale",
        doc: "consistency level of reads that do not specify one",
        get: |class| class.reads.to_string(),
        set: |class, text| Reads::from_name(text).map(|value| class.reads = value),
        unused: |class| {
            (class.storage == Storage::Memory).then_some("with storage=memory, whose reads are never stale")
        },
    },
    OptionSpec {
        name: "backup",
        values: "yes or no",
        doc: "whether backups contain the keys",
        get: |class| format_flag(class.backup),
        set: |class, text| parse_flag(text).map(|value| class.backup = value),
        unused: |_| None,
    },
    OptionSpec {
        name: "writes",
        values: "ordered or available",
        doc: "available accepts writes without a quorum and commits them later",
        get: |class| class.writes.to_string(),
        set: |class, text| Writes::from_name(text).map(|value| class.writes = value),
        unused: |_| None,
    },
    OptionSpec {
        name: "conflict",
        values: "last, keep or merge:NAME",
        doc: "how concurrent puts of one key are resolved",
        get: |class| class.conflict.to_string(),
        set: |class, text| {
            class.conflict = match text {
                "last" => Conflict::Last,
                "keep" => Conflict::Keep,
                _ => Conflict::Merge(text.strip_prefix("merge:").filter(|name| is_name(name))?.to_owned()),
            };
            Some(())
        },
        unused: unless_available,
    },
    OptionSpec {
        name: "accept_after",
        values: "a duration from 0 to 8s",
        doc: "how long a write waits for its commit before it is reported as accepted",
        get: |class| format_duration(class.accept_after_ms),
        // The limit leaves time for the response within a client's default timeout.
        set: |class, text| parse_duration(text, 0, 8_000).map(|value| class.accept_after_ms = value),
        unused: unless_available,
    },
    OptionSpec {
        name: "offline_max",
        values: "a duration from 1m to 365d",
        doc: "how long a node can be disconnected before its writes become dead letters",
        get: |class| format_duration(class.offline_max_ms),
        set: |class, text| {
            parse_duration(text, 60_000, 365 * DAY_MS).map(|value| class.offline_max_ms = value)
        },
        unused: unless_available,
    },
];

impl Class {
    /// Builds a class from its name and `option=value` arguments.
    ///
    /// # Errors
    ///
    /// Fails if a name or value is invalid, if options contradict each other, or if an option would have no effect.
    pub fn parse(name: &str, options: &[impl AsRef<str>]) -> Result<Class, ClassError> {
        let preset = Preset::from_name(name).ok_or_else(|| ClassError::UnknownClass(quote(name)))?;
        let (mut class, mut given) = (Class::preset(preset), Vec::<&OptionSpec>::new());
        for argument in options {
            let argument = argument.as_ref();
            let (name, value) =
                argument.split_once('=').ok_or_else(|| ClassError::Syntax(quote(argument)))?;
            let option = OPTIONS.iter().find(|option| option.name == name);
            let option = option.ok_or_else(|| ClassError::UnknownOption(quote(name)))?;
            if given.iter().any(|earlier| earlier.name == name) {
                return Err(ClassError::Repeated(option.name));
            }
            let invalid =
                || ClassError::Value { option: option.name, value: quote(value), expected: option.values };
            (option.set)(&mut class, value).ok_or_else(invalid)?;
            given.push(option);
        }
        // Without an effect, an option takes its neutral value, so that code can test a field alone. Naming that value
        // is harmless.
        for option in OPTIONS {
            let Some(reason) = (option.unused)(&class) else { continue };
            let neutral = (option.get)(&Class::PERSISTENT);
            if given.iter().any(|given| given.name == option.name) && (option.get)(&class) != neutral {
                return Err(ClassError::Unused { option: option.name, reason });
            }
            (option.set)(&mut class, &neutral).expect("an option accepts its own output");
        }
        if class.placement == Placement::Durability {
            class.copies.get_or_insert(5);
        }
        class.contradiction().map_or(Ok(class), |reason| Err(ClassError::Incompatible(reason)))
    }

    fn contradiction(&self) -> Option<&'static str> {
        let (in_memory, is_available) = (self.storage == Storage::Memory, self.writes == Writes::Available);
        let rules = [
            (in_memory && self.backup, "storage=memory cannot be backed up; add backup=no or storage=disk"),
            (in_memory && is_available, "writes=available needs durable storage; add storage=disk"),
            (
                !in_memory && self.evict == Evict::Lfu,
                "evict=lfu needs storage=memory; on disk, use evict=lru",
            ),
            (
                self.placement == Placement::Durability && self.copies != Some(5),
                "placement=durability keeps five replicas; remove copies=3",
            ),
            (
                is_available && self.evict != Evict::No,
                "eviction cannot be combined with writes=available; remove `max`",
            ),
            (
                is_available && self.max_bytes.is_some(),
                "`max` cannot be combined with writes=available, because an accepted write cannot be refused later",
            ),
            (is_available && self.renew, "renewal cannot be combined with writes=available; add renew=no"),
        ];
        rules.into_iter().find(|(is_broken, _)| *is_broken).map(|(_, reason)| reason)
    }

    /// Returns the name and value of each option that has an effect in this class.
    pub fn options(&self) -> impl Iterator<Item = (&'static str, String)> {
        let used = OPTIONS.iter().filter(|option| (option.unused)(self).is_none());
        used.map(|option| (option.name, (option.get)(self)))
    }

    /// Returns [`Class::options`] as `option=value` arguments, from which [`Class::parse`] builds the same class.
    pub fn arguments(&self) -> Vec<String> {
        self.options().map(|(name, value)| format!("{name}={value}")).collect()
    }

    /// Returns the arguments whose values differ from those of the preset.
    pub fn overrides(&self) -> Vec<String> {
        let preset = Class::preset(self.preset);
        let changed = OPTIONS
            .iter()
            .filter(|option| (option.unused)(self).is_none() && (option.get)(self) != (option.get)(&preset));
        changed.map(|option| format!("{}={}", option.name, (option.get)(self))).collect()
    }

    /// Returns the consequences of this class that a user might not expect.
    pub fn warnings(&self) -> Vec<&'static str> {
        let warnings = [
            (
                self.storage == Storage::Memory,
                "keys in memory can vanish at any time, for example when a node fails",
            ),
            (
                self.storage != Storage::Memory && self.evict == Evict::Lru && !self.renew,
                "on disk, evict=lru deletes the keys that were written longest ago, even if they are read often",
            ),
            (
                self.writes == Writes::Available && self.conflict == Conflict::Last,
                "conflict=last discards the earlier of two concurrent puts; conflict=keep saves it",
            ),
        ];
        warnings.into_iter().filter(|(applies, _)| *applies).map(|(_, warning)| warning).collect()
    }
}

/// Shows the name and the overrides, such as `session ttl=1h`.
impl fmt::Display for Class {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.preset.name())?;
        self.overrides().iter().try_for_each(|argument| write!(f, " {argument}"))
    }
}

fn unless_available(class: &Class) -> Option<&'static str> {
    (class.writes != Writes::Available).then_some("without writes=available")
}

fn option_names() -> String {
    OPTIONS.iter().map(|option| option.name).collect::<Vec<_>>().join(", ")
}

fn quote(text: &str) -> String {
    text.chars().take(QUOTE_MAX_CHARS).flat_map(char::escape_debug).collect()
}

fn optional(text: &str, parse: impl Fn(&str) -> Option<u64>) -> Option<Option<u64>> {
    if matches!(text, "none" | "off") { Some(None) } else { parse(text).map(Some) }
}

fn parse_flag(text: &str) -> Option<bool> {
    match text {
        "yes" | "true" | "on" => Some(true),
        "no" | "false" | "off" => Some(false),
        _ => None,
    }
}

fn format_flag(flag: bool) -> String {
    if flag { "yes" } else { "no" }.to_owned()
}

/// Requires a unit, because `ttl=3600` means seconds to a user of Redis and milliseconds in the cluster settings.
fn parse_duration(text: &str, min_ms: u64, max_ms: u64) -> Option<u64> {
    let has_unit = text == "0" || text.ends_with(char::is_alphabetic);
    Unit::Milliseconds.parse(text).filter(|ms| has_unit && (min_ms..=max_ms).contains(ms))
}

fn format_duration(ms: u64) -> String {
    format_exactly(ms, &[("d", DAY_MS), ("h", HOUR_MS), ("m", 60_000), ("s", 1_000), ("ms", 1)])
}

fn parse_bytes(text: &str) -> Option<u64> {
    Unit::Bytes.parse(text).filter(|bytes| *bytes >= 64 << 10)
}

fn format_bytes(bytes: u64) -> String {
    format_exactly(bytes, &[("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10), ("B", 1)])
}

/// Formats a number in the largest unit that divides it.
fn format_exactly(number: u64, units: &[(&str, u64)]) -> String {
    let unit = units.iter().find(|(_, size)| number != 0 && number.is_multiple_of(*size));
    unit.map_or_else(|| number.to_string(), |(suffix, size)| format!("{}{suffix}", number / size))
}
