//! Two-level failure domains: a node is in a zone, and the zone is in a region.
//!
//! The `zone` field of a node's record holds both as one *label*, `REGION/ZONE`. Zone names have never been allowed to
//! contain `/`, so a label without it is a zone in the unnamed region.

use std::fmt;

/// Maximum length of the name of a region or zone, in bytes.
pub const NAME_MAX_BYTES: usize = 64;

/// The region and zone of a node. An empty name stands for the unnamed region or zone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Locality<'a> {
    /// A group of zones that can fail together and is distant from the others, such as a data center.
    pub region: &'a str,
    /// A group of nodes that can fail together. Zones with the same name in two regions are different zones.
    pub zone: &'a str,
}

impl<'a> Locality<'a> {
    /// Splits a label. [`fmt::Display`] is the inverse.
    pub fn parse(label: &str) -> Locality<'_> {
        let (region, zone) = label.split_once('/').unwrap_or(("", label));
        Locality { region, zone }
    }

    /// Takes the names that `given` has, and keeps the others.
    pub fn updated(self, given: Locality<'a>) -> Locality<'a> {
        let choose = |old, new: &'a str| if new.is_empty() { old } else { new };
        Locality { region: choose(self.region, given.region), zone: choose(self.zone, given.zone) }
    }
}

impl fmt::Display for Locality<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.region {
            "" => f.write_str(self.zone),
            region => write!(f, "{region}/{}", self.zone),
        }
    }
}

/// Returns true if `name` is allowed as the name of a region or zone.
pub fn is_valid_name(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    name.len() <= NAME_MAX_BYTES && name.chars().all(is_allowed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_without_a_region_is_the_zone_name() {
        for (label, region, zone) in [("", "", ""), ("a", "", "a"), ("eu/", "eu", ""), ("eu/a", "eu", "a")] {
            assert_eq!(Locality::parse(label), Locality { region, zone });
            assert_eq!(Locality { region, zone }.to_string(), label);
        }
        assert!(is_valid_name("eu-west_1.a") && !is_valid_name("eu/a"));
    }
}
