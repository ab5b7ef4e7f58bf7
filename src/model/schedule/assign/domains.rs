//! The spread constraint: how many replicas of one shard a region and a zone are allowed to hold.
//!
//! Regions come first. Their limit is the smallest that lets all replicas be placed, and the limits of zones are the
//! smallest that do so within the limit of regions. The limits are nested, so replicas can be placed one at a time in
//! any order without reaching a dead end.

use super::{CandidateNode, water_fill};
use crate::metadata::locality::Locality;

/// The failure domains of a list of nodes. A *site* is an index into that list.
pub(super) struct Domains {
    /// The zone of each site.
    zones: Vec<usize>,
    /// The region of each zone.
    regions: Vec<usize>,
    /// The number of replicas of one shard that each zone is allowed to hold.
    zone_limits: Vec<usize>,
    /// The highest of `zone_limits`.
    pub zone_max: usize,
    /// The number of replicas of one shard that a region is allowed to hold. Unlimited if there is only one.
    pub region_max: usize,
}

/// Numbers the distinct `names` in sorted order. Returns the number of each name, and the distinct names.
fn number<'a>(names: &[&'a str]) -> (Vec<usize>, Vec<&'a str>) {
    let mut distinct = names.to_vec();
    distinct.sort_unstable();
    distinct.dedup();
    (names.iter().map(|name| distinct.partition_point(|other| other < name)).collect(), distinct)
}

impl Domains {
    /// `replicas` must not exceed the number of sites.
    pub fn new(sites: &[CandidateNode], replicas: usize) -> Domains {
        let (zones, labels) = number(&sites.iter().map(|site| site.zone.as_str()).collect::<Vec<_>>());
        let (regions, names) =
            number(&labels.iter().map(|label| Locality::parse(label).region).collect::<Vec<_>>());
        let mut zone_sizes = vec![0; labels.len()];
        zones.iter().for_each(|zone| zone_sizes[*zone] += 1);
        let capacity = |region: usize, zone_max: usize| -> usize {
            let sizes = zone_sizes.iter().zip(&regions).filter(|(_, of)| **of == region);
            sizes.map(|(size, _)| zone_max.min(*size)).sum()
        };
        let fits = |region_max: usize, zone_max: usize| {
            let of_region = |region| capacity(region, zone_max).min(region_max);
            (0..names.len()).map(of_region).sum::<usize>() >= replicas
        };
        let region_max = match names.len() {
            0 | 1 => usize::MAX,
            _ => (1..=replicas).find(|most| fits(*most, replicas)).unwrap_or(1),
        };
        let zone_max = (1..=replicas).find(|most| fits(region_max, *most)).unwrap_or(1);
        // A region with many zones keeps its replicas apart, even if another region cannot.
        let limit = |region: &usize| {
            (1..zone_max).find(|most| capacity(*region, *most) >= region_max).unwrap_or(zone_max)
        };
        let zone_limits = regions.iter().map(limit).collect();
        Domains { zones, regions, zone_limits, zone_max, region_max }
    }

    fn region(&self, site: usize) -> usize {
        self.regions[self.zones[site]]
    }

    /// Counts the sites of `held` that are in the region of `site`, and those that are in its zone.
    pub fn neighbors(&self, held: &[usize], site: usize) -> (usize, usize) {
        let in_region = held.iter().filter(|other| self.region(**other) == self.region(site));
        (in_region.clone().count(), in_region.filter(|other| self.zones[**other] == self.zones[site]).count())
    }

    /// Returns true if `held` exceeds the limit of the region or zone of `site`.
    pub fn is_crowded(&self, held: &[usize], site: usize) -> bool {
        let (in_region, in_zone) = self.neighbors(held, site);
        in_region > self.region_max || in_zone > self.zone_limits[self.zones[site]]
    }

    /// Ranks the violation that adding `site` to `held` causes. 0 is none, and a crowded region ranks above any
    /// crowded zone.
    pub fn violation(&self, held: &[usize], site: usize) -> usize {
        match self.neighbors(held, site) {
            (in_region, in_zone) if in_region >= self.region_max => in_region * (held.len() + 1) + in_zone,
            (_, in_zone) if in_zone >= self.zone_limits[self.zones[site]] => in_zone,
            _ => 0,
        }
    }

    /// Returns true if replacing `from` with `to` in `held` takes no region or zone above its limit.
    pub fn allows_move(&self, held: &[usize], from: usize, to: usize) -> bool {
        let (in_region, in_zone) = self.neighbors(held, to);
        (self.region(from) == self.region(to) || in_region < self.region_max)
            && (self.zones[from] == self.zones[to] || in_zone < self.zone_limits[self.zones[to]])
    }

    /// Divides the replicas of all shards by weight among the regions, then their zones, and then their sites.
    pub fn divide(&self, sites: &[CandidateNode], shards: usize, replicas: usize) -> Vec<f64> {
        let of_zone = |zone: usize| (0..sites.len()).filter(move |site| self.zones[*site] == zone);
        let of_region =
            |region: usize| (0..self.regions.len()).filter(move |zone| self.regions[*zone] == region);
        let site_bucket = |site: usize| (f64::from(sites[site].weight.max(1)), shards as f64);
        let enclosing = |parts: &[(f64, f64)], limit: usize| {
            let (weight, capacity) =
                parts.iter().fold((0.0, 0.0), |sum, part| (sum.0 + part.0, sum.1 + part.1));
            (weight, f64::min(capacity, limit as f64 * shards as f64))
        };
        let site_buckets = |zone: usize| of_zone(zone).map(site_bucket).collect::<Vec<_>>();
        let zone_bucket = |zone: usize| enclosing(&site_buckets(zone), self.zone_limits[zone]);
        let zone_buckets = |region: usize| of_region(region).map(zone_bucket).collect::<Vec<_>>();
        let region_count = self.regions.iter().max().map_or(0, |last| last + 1);
        let region_buckets: Vec<(f64, f64)> =
            (0..region_count).map(|region| enclosing(&zone_buckets(region), self.region_max)).collect();
        let mut exact = vec![0.0; sites.len()];
        for (region, total) in water_fill((shards * replicas) as f64, &region_buckets).into_iter().enumerate()
        {
            for (zone, total) in of_region(region).zip(water_fill(total, &zone_buckets(region))) {
                for (site, share) in of_zone(zone).zip(water_fill(total, &site_buckets(zone))) {
                    exact[site] = share;
                }
            }
        }
        exact
    }
}
