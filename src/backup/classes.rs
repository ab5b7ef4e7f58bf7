//! Data classes in backups: the records that a manifest stores, the key ranges that they exclude, and their restore.
//!
//! A backup must cover all keys, so a range with `backup=no` is a part without rows. The manifest's classes say which
//! empty parts are excluded.
//!
//! A restore sets the missing classes before the keys, so that the keys are placed correctly and shielded from an
//! enclosing class. A class with a size limit or available writes could refuse or evict the keys, and follows them.
//!
//! ## Invariants and what guards each
//!
//! - Restored keys never have the class of an enclosing prefix in place of their own: guarded by
//!   `cluster::classes::backups::a_restore_sets_inner_classes_first`,
//!   `cluster::classes::backups::a_restore_shields_its_keys_from_an_enclosing_class`.
//! - A restore whose keys a class would evict or discard changes nothing: guarded by
//!   `cluster::classes::backups::a_restore_that_would_lose_keys_is_refused`.
//! - Neither a backup nor its log contains an excluded key, and a key is included again when its class allows it:
//!   guarded by `cluster::classes::backups::backups_skip_excluded_prefixes_and_restore_classes`,
//!   `cluster::classes::backups::the_backup_log_follows_class_changes`.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::metadata::class::{Class, Classes};
use nodenomad_model::wire::{ClassList, ClassRecord};
use serde::{Deserialize, Serialize};

/// The classes of a cluster, as a manifest stores them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "StoredList", into = "StoredList")]
pub struct StoredClasses(pub Classes);

#[derive(Serialize, Deserialize)]
struct StoredList {
    /// The timestamp of the last change, in decimal.
    version: String,
    records: Vec<StoredClass>,
}

#[derive(Serialize, Deserialize)]
struct StoredClass {
    /// In base64.
    prefix: String,
    class: String,
    options: Vec<String>,
}

impl StoredClasses {
    /// Whether the cluster has never had a class.
    pub fn is_absent(&self) -> bool {
        self.0 == Classes::default()
    }

    /// Whether the keys of a part are excluded. A part is never partly excluded.
    pub fn excludes(&self, part: &KeyRange) -> bool {
        self.0.covering(part).is_some_and(|owner| !owner.class.backup)
    }
}

/// Divides the keys between two bounds into adjacent ranges, each with whether it is excluded.
pub fn divide(
    (mut from, end): (Key, Key),
    classes: &Classes,
    is_excluded: impl Fn(&Class) -> bool,
) -> Vec<((Key, Key), bool)> {
    let (all, mut ranges) = (KeyRange::new(from.clone(), Some(end.clone())), Vec::new());
    for span in classes.spans_in(&all).filter(|span| is_excluded(&span.owner.class)) {
        let KeyRange { start, end } = span.range.intersection(&all);
        let end = end.expect("both ranges are bounded");
        ranges.push(((std::mem::replace(&mut from, end.clone()), start.clone()), false));
        ranges.push(((start, end), true));
    }
    ranges.push(((from, end), false));
    ranges.retain(|((start, end), _)| start < end);
    ranges
}

impl From<StoredClasses> for StoredList {
    fn from(StoredClasses(classes): StoredClasses) -> StoredList {
        let records = classes.iter().map(|owner| {
            let ClassRecord { prefix, class, options } = owner.to_record();
            StoredClass { prefix: BASE64_STANDARD.encode(prefix), class, options }
        });
        StoredList { version: classes.version().0.to_string(), records: records.collect() }
    }
}

impl TryFrom<StoredList> for StoredClasses {
    type Error = String;

    fn try_from(list: StoredList) -> Result<StoredClasses, String> {
        let version = list.version.parse::<u64>().map_err(|error| error.to_string())?;
        let record = |StoredClass { prefix, class, options }| {
            let prefix = BASE64_STANDARD.decode(prefix).map_err(|error| error.to_string())?.into();
            Ok(ClassRecord { prefix, class, options })
        };
        let classes = list.records.into_iter().map(record).collect::<Result<_, String>>()?;
        Ok(StoredClasses(Classes::from_wire(Some(&ClassList { classes, version }))))
    }
}
