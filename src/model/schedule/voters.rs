//! The number of voters that a shard should have.
//!
//! A node's readiness and the health report use this one rule, so they agree on which shards are under-replicated.

/// The largest odd number of voters that `replicas` and the cluster's `members` allow. A shard with two `voters` has
/// lost its third and cannot survive another failure, however few members there are.
pub fn target(replicas: usize, members: usize, voters: usize) -> usize {
    let possible = replicas.min(if voters == 2 { members.max(3) } else { members });
    if possible.is_multiple_of(2) { possible.saturating_sub(1) } else { possible }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn target_is_the_largest_odd_number_of_voters_that_fits() {
        assert_eq!([0, 1, 2, 3, 4, 5, 6].map(|members| target(5, members, 1)), [0, 1, 1, 3, 3, 5, 5]);
        for (replicas, members, voters, expected) in
            [(3, 1, 1, 1), (3, 2, 1, 1), (3, 2, 2, 3), (3, 9, 1, 3), (5, 4, 3, 3), (5, 5, 3, 5), (1, 3, 1, 1)]
        {
            assert_eq!(target(replicas, members, voters), expected, "{replicas}, {members}, {voters}");
        }
    }
}
