//! Node labels: `KEY=VALUE` pairs that describe a node's hardware, so that classes can select nodes.
//!
//! A node has at most one value for each key. Its labels come from `nomad serve --label` and from `nomad node label`,
//! and the later change wins. The record therefore remembers the labels of the last start: a restart with the same
//! options does not revert an administrator's change.

use std::collections::BTreeMap;

use super::locality::{NAME_MAX_BYTES, is_valid_name};
use crate::wire::LabelsRecord;

/// Maximum number of labels of one node.
pub const LABELS_MAX: usize = 16;
/// The label of the nodes that form the cold tier.
pub const COLD: &str = "storage=cold";
/// The label that `placement=cost` prefers.
pub const HDD: &str = "disk=hdd";

/// Why labels were rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LabelError {
    /// The text is not a label.
    #[error(
        "{0:?} is not a label; write KEY=VALUE, each with 1 to {NAME_MAX_BYTES} characters from A-Z a-z 0-9 . _ -"
    )]
    Malformed(String),
    /// One change names this key twice.
    #[error("the label `{0}` is given twice")]
    Repeated(String),
    /// The node has no label with this key.
    #[error("the node has no label with the key {0:?}")]
    Absent(String),
    /// The node would have more than [`LABELS_MAX`] labels.
    #[error("a node can have at most {LABELS_MAX} labels")]
    TooMany,
}

/// Splits a label into its key and its value.
///
/// # Errors
///
/// Fails unless the text is `KEY=VALUE` with two valid names.
pub fn parse(label: &str) -> Result<(&str, &str), LabelError> {
    let is_name = |name: &str| !name.is_empty() && is_valid_name(name);
    let parts = label.split_once('=').filter(|(key, value)| is_name(key) && is_name(value));
    parts.ok_or_else(|| LabelError::Malformed(shortened(label)))
}

/// Validates the labels of one node, and returns them sorted by key.
///
/// # Errors
///
/// Fails if a label is malformed, a key is repeated, or there are too many labels.
pub fn normalized(labels: &[String]) -> Result<Vec<String>, LabelError> {
    changed(&[], labels, &[])
}

/// Returns `labels` without the keys in `remove`, and with the labels in `set`.
///
/// # Errors
///
/// Fails like [`normalized`], and if a key to remove is absent.
pub fn changed(labels: &[String], set: &[String], remove: &[String]) -> Result<Vec<String>, LabelError> {
    let mut by_key = index(labels)?;
    let new = index(set)?;
    for key in remove {
        if new.contains_key(key.as_str()) {
            return Err(LabelError::Repeated(key.clone()));
        }
        by_key.remove(key.as_str()).ok_or_else(|| LabelError::Absent(shortened(key)))?;
    }
    by_key.extend(new);
    match by_key.len() > LABELS_MAX {
        true => Err(LabelError::TooMany),
        false => Ok(by_key.into_values().cloned().collect()),
    }
}

/// Returns the record of a node that has started with the normalized labels `flags`, or `None` if the record stays as
/// it is. The flags replace those of the previous start. A start without labels changes nothing.
pub fn after_start(record: &LabelsRecord, flags: &[String]) -> Option<LabelsRecord> {
    if flags.is_empty() || record.started_with == flags {
        return None;
    }
    let kept: Vec<String> =
        record.labels.iter().filter(|label| !record.started_with.contains(label)).cloned().collect();
    // If both together are too many, the flags win, because the node cannot be told that they were rejected.
    let labels = changed(&kept, flags, &[]).or_else(|_| normalized(flags)).ok()?;
    Some(LabelsRecord { labels, started_with: flags.to_vec() })
}

fn index(labels: &[String]) -> Result<BTreeMap<&str, &String>, LabelError> {
    let mut by_key = BTreeMap::new();
    for label in labels {
        let (key, _) = parse(label)?;
        if by_key.insert(key, label).is_some() {
            return Err(LabelError::Repeated(key.to_owned()));
        }
    }
    Ok(by_key)
}

fn shortened(text: &str) -> String {
    text.chars().take(NAME_MAX_BYTES).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn labels_are_validated_and_bounded() {
        assert_eq!(normalized(&list("rack=7 disk=ssd")), Ok(list("disk=ssd rack=7")));
        for bad in ["disk", "=ssd", "disk=", "disk=a=b", "d/k=ssd", &format!("k={}", "v".repeat(65))] {
            assert!(matches!(parse(bad), Err(LabelError::Malformed(_))), "{bad}");
        }
        assert_eq!(normalized(&list("disk=ssd disk=hdd")), Err(LabelError::Repeated("disk".to_owned())));
        let many: Vec<String> = (0..LABELS_MAX).map(|n| format!("k{n}=v")).collect();
        assert!(changed(&many, &list("k0=other"), &[]).is_ok());
        assert_eq!(changed(&many, &list("one=more"), &[]), Err(LabelError::TooMany));
    }

    #[test]
    fn change_sets_and_removes_by_key() {
        let labels = list("disk=ssd rack=7");
        assert_eq!(changed(&labels, &list("disk=hdd"), &list("rack")), Ok(list("disk=hdd")));
        assert_eq!(changed(&labels, &[], &list("gpu")), Err(LabelError::Absent("gpu".to_owned())));
        assert_eq!(
            changed(&labels, &list("rack=8"), &list("rack")),
            Err(LabelError::Repeated("rack".to_owned()))
        );
    }

    #[test]
    fn only_new_flags_override_an_administrator() {
        let record =
            LabelsRecord { labels: list("disk=hdd owner=ann rack=7"), started_with: list("disk=ssd rack=7") };
        assert_eq!(after_start(&record, &list("disk=ssd rack=7")), None);
        assert_eq!(after_start(&record, &[]), None);
        assert_eq!(after_start(&record, &list("disk=nvme")).unwrap().labels, list("disk=nvme owner=ann"));
    }
}
