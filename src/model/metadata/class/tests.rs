use proptest::prelude::*;

use super::*;
use crate::data::key::{Database, Key, KeyRange};

fn class(line: &str) -> Result<Class, ClassError> {
    let arguments: Vec<&str> = line.split(' ').collect();
    Class::parse(arguments[0], &arguments[1..])
}

fn classes(all: &[(&str, &str)]) -> Classes {
    all.iter()
        .map(|(prefix, line)| PrefixClass::new(prefix.as_bytes(), class(line).unwrap()).unwrap())
        .collect()
}

fn key(name: &str) -> Key {
    Key::from_name(name.as_bytes()).unwrap()
}

fn name(length: std::ops::Range<usize>) -> impl Strategy<Value = Vec<u8>> {
    prop::collection::vec(prop::sample::select(vec![1, b'a', b'b', 0xff]), length)
}

const ARGUMENTS: [&str; 22] = [
    "storage=memory",
    "storage=disk",
    "storage=cold",
    "copies=3",
    "placement=durability",
    "placement=performance",
    "placement=balanced",
    "label=rack=a",
    "spill=yes",
    "tier=auto",
    "max=1500000",
    "max=2TiB",
    "evict=lru",
    "evict=no",
    "ttl=none",
    "ttl=90s",
    "renew=no",
    "reads=stale",
    "backup=no",
    "writes=available",
    "conflict=merge:carts",
    "accept_after=0",
];

proptest! {
    #[test]
    fn lookup_matches_a_linear_search(
        prefixes in prop::collection::btree_set(name(0..4), 0..12),
        names in prop::collection::vec(name(1..5), 20),
    ) {
        let all: Classes = prefixes.iter().map(|prefix| PrefixClass::new(prefix, Class::PERSISTENT).unwrap()).collect();
        for name in &names {
            let expected = prefixes.iter().filter(|prefix| name.starts_with(prefix)).max_by_key(|prefix| prefix.len());
            let key = Key::from_name(name).unwrap();
            prop_assert_eq!(all.find(&key).map(|found| found.prefix.to_vec()), expected.cloned());
            prop_assert_eq!(all.covering(&KeyRange::of(&key)), all.find(&key));
            prop_assert_eq!(all.find(&Database::new(1).unwrap().key(name).unwrap()), None);
        }
        for pair in names.windows(2) {
            let range = KeyRange::new(Key::from_name(&pair[0]).unwrap(), Key::from_name(&pair[1]).ok());
            let expected = all.spans().iter().filter(|span| !span.range.intersection(&range).is_empty());
            prop_assert!(all.spans_in(&range).eq(expected));
        }
    }

    #[test]
    fn pages_have_the_class_of_their_head(
        prefixes in prop::collection::btree_set(name(0..4), 0..12),
        head in name(1..4),
        generation in any::<u64>(),
    ) {
        let all: Classes = prefixes.iter().map(|prefix| PrefixClass::new(prefix, Class::PERSISTENT).unwrap()).collect();
        let head = Key::from_name(&head).unwrap();
        prop_assert_eq!(all.find(&head.page(generation, 1)), all.find(&head));
    }

    #[test]
    fn every_accepted_class_round_trips(
        preset in prop::sample::select(Preset::ALL),
        arguments in prop::sample::subsequence(ARGUMENTS.to_vec(), 0..4),
    ) {
        if let Ok(class) = Class::parse(preset.name(), &arguments) {
            let stored = PrefixClass::new(b"/a/", class.clone()).unwrap();
            prop_assert_eq!(PrefixClass::from_record(&stored.to_record()), Ok(stored));
            prop_assert_eq!(Class::parse(preset.name(), &class.overrides()), Ok(class));
        }
    }
}

#[test]
fn presets_have_the_documented_options() {
    let options = |name| class(name).unwrap().arguments().join(" ");
    assert_eq!(
        options("ephemeral"),
        "storage=memory copies=default placement=balanced max=none evict=lru ttl=10m renew=no backup=no writes=ordered"
    );
    assert_eq!(
        options("computational"),
        "storage=disk copies=default placement=performance label=disk=ssd spill=no tier=fixed max=none ttl=1d \
         renew=no reads=linearizable backup=no writes=ordered"
    );
    assert_eq!(
        options("session"),
        "storage=disk copies=default placement=balanced tier=fixed max=none ttl=30m renew=yes reads=linearizable \
         backup=no writes=ordered"
    );
    assert_eq!(class("persistent"), Ok(Class::PERSISTENT));
}

#[test]
fn stored_presets_read_linearizably() {
    let stored = |text: &str| {
        let record = PrefixClass::new(b"/p/", class(text).unwrap()).unwrap().to_record();
        PrefixClass::from_record(&record).unwrap().class.reads
    };
    for text in ["session", "session reads=session", "ephemeral storage=disk reads=session", "computational"]
    {
        assert_eq!(stored(text), Reads::Linearizable, "{text}");
    }
    assert_eq!(
        ["persistent reads=session", "session reads=stale"].map(stored),
        [Reads::Session, Reads::Stale]
    );
}

#[test]
fn options_accept_on_off_and_common_size_units() {
    let expected = class("session max=1GiB backup=yes renew=no ttl=none evict=no").unwrap();
    assert_eq!(class("session max=1GB backup=on renew=off ttl=off evict=off"), Ok(expected));
}

#[test]
fn refusals_give_the_reason() {
    for (line, reason) in [
        ("cache", "there is no class `cache`"),
        ("session ttl", "not of the form option=value"),
        ("session tll=1m", "there is no option `tll`"),
        ("session ttl=1m ttl=2m", "given twice"),
        ("session ttl=3600", "such as 10m"),
        ("session ttl=0", "from 1s"),
        ("session copies=1", "expected 3, 5 or default"),
        ("session max=99999999999TiB", "invalid value"),
        ("persistent evict=lru", "`evict` has no effect on disk without `max`"),
        ("persistent renew=yes", "`renew` has no effect without `ttl`"),
        ("persistent conflict=keep", "without writes=available"),
        ("ephemeral reads=stale", "`reads` has no effect with storage=memory"),
        ("persistent storage=memory", "add backup=no"),
        ("ephemeral writes=available", "add storage=disk"),
        ("session writes=available", "add renew=no"),
        ("persistent max=1GiB evict=lfu", "use evict=lru"),
        ("persistent placement=durability copies=3", "five replicas"),
    ] {
        let error = class(line).unwrap_err().to_string();
        assert!(error.contains(reason), "{line}: {error}");
    }
    for prefix in [&b"_/nodes"[..], b"a\0", &[b'a'; PREFIX_MAX_BYTES + 1]] {
        assert!(matches!(PrefixClass::range_of(prefix), Err(ClassError::Prefix(_))), "{prefix:?}");
    }
}

#[test]
fn a_prefix_inside_a_separate_one_gets_boundaries() {
    let all = classes(&[("/c/", "ephemeral"), ("/c/keep/", "persistent"), ("/s/", "session")]);
    assert_eq!(all.boundaries(), ["/c/", "/c/keep/", "/c/keep0", "/c0"].map(key));
    for boundary in all.boundaries() {
        assert_eq!(all.boundary_owner(&boundary).unwrap().prefix, "/c/");
    }
    assert_eq!((all.boundary_owner(&key("/s/")), all.boundary_owner(&key("/c/a"))), (None, None));
}

#[test]
fn the_number_of_classes_is_limited() {
    let many = |count: usize, line: &str| -> Classes {
        (0..count)
            .map(|n| PrefixClass::new(format!("/{n}/").as_bytes(), class(line).unwrap()).unwrap())
            .collect()
    };
    assert_eq!(many(OWN_SHARDS_MAX, "ephemeral").check_limits(), Ok(()));
    assert!(many(OWN_SHARDS_MAX + 1, "ephemeral").check_limits().is_err());
    assert_eq!(many(CLASSES_MAX, "session").check_limits(), Ok(()));
    assert!(many(CLASSES_MAX + 1, "session").check_limits().is_err());
}

#[test]
fn renewal_is_due_after_a_tenth_of_the_ttl() {
    let session = class("session ttl=10s").unwrap();
    let due = [0, 5_000, 5_001, 14_000, 14_001, 99_000].map(|expiry| session.is_renewal_due(expiry, 5_000));
    assert_eq!(due, [false, false, true, true, false, false]);
    assert!(!class("session ttl=10s renew=no").unwrap().is_renewal_due(6_000, 5_000));
}
