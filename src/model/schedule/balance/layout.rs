//! The model on which the planner searches: nodes with their load and fullness, once all running jobs have finished.

use super::facts::{Inputs, ShardFacts};
use super::work::Work;
use crate::id::{NodeId, ShardId};
use crate::metadata::map::{Node, NodeState, Role, Shard};
use crate::schedule::ledger::Change;
use crate::schedule::placement::{Groups, LARGE_COPY_BYTES, is_copying, nodes_after};
use crate::schedule::silence::Silence;

/// One more shard with requests on each node makes every request this much more expensive, because log entries carry
/// fewer writes.
const SHARD_COST: f64 = 0.15;

/// What is balanced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Resource {
    Work,
    Bytes,
}

/// A node.
#[derive(Clone)]
pub(super) struct Site {
    pub id: NodeId,
    /// Indexed by [`Resource`], like `amounts`.
    capacities: [f64; 2],
    amounts: [f64; 2],
    pub free_bytes: f64,
    /// The work that stays here until the running copies have finished.
    leaving_work: f64,
    /// The node is a responsive member that is not draining.
    pub is_available: bool,
    pub can_take_work: bool,
    pub pieces: Vec<usize>,
    /// The site has given or taken something in a step that cannot take effect at once.
    pub has_given: bool,
    pub has_taken: bool,
    /// The site has given or taken a large replica, recently or in this search.
    pub is_giver: bool,
    pub is_taker: bool,
}

/// A shard, or a part that a split would create.
#[derive(Clone)]
pub(super) struct Piece<'a> {
    pub shard: &'a Shard,
    pub facts: Option<&'a ShardFacts>,
    pub sites: Vec<usize>,
    pub leader: usize,
    /// Zero unless the shard is active.
    pub work: Work,
    pub bytes: f64,
    pub can_move: bool,
    pub can_transfer: bool,
    /// The site to which a running job is copying the shard.
    pub copied_to: Option<usize>,
    /// The first move that the search has made.
    pub first_move: Option<PlannedMove>,
}

#[derive(Clone, Copy)]
pub(super) struct PlannedMove {
    pub from: usize,
    pub to: usize,
    /// The move is worthwhile only after an earlier one, so a later plan starts it.
    pub is_dependent: bool,
    pub resource: Resource,
    /// The position among all steps of the search.
    pub rank: usize,
}

#[derive(Clone)]
pub(super) struct Layout<'a> {
    pub inputs: Inputs<'a>,
    pub groups: &'a Groups<'a>,
    /// Sorted by ID.
    pub sites: Vec<Site>,
    pub pieces: Vec<Piece<'a>>,
    /// The pieces with a voter that leaves when a running copy has finished.
    moving: Vec<usize>,
}

impl Site {
    /// Returns the load or the fullness with `added` more work or bytes.
    pub fn level_with(&self, resource: Resource, added: f64) -> f64 {
        (self.amounts[resource as usize] + added) / self.capacity(resource)
    }

    pub fn level(&self, resource: Resource) -> f64 {
        self.level_with(resource, 0.0)
    }

    pub fn capacity(&self, resource: Resource) -> f64 {
        self.capacities[resource as usize]
    }
}

impl Piece<'_> {
    pub fn is_large(&self) -> bool {
        self.bytes >= LARGE_COPY_BYTES as f64
    }

    /// Returns true if a large copy is running or planned.
    pub fn has_large_copy(&self) -> bool {
        self.is_large() && (self.copied_to.is_some() || self.first_move.is_some())
    }

    /// Returns the work or the bytes of the replica on `site`.
    pub fn amount(&self, resource: Resource, site: usize) -> f64 {
        match resource {
            Resource::Work if site == self.leader => self.work.of_leader(),
            Resource::Work => self.work.following,
            Resource::Bytes => self.bytes,
        }
    }
}

impl<'a> Layout<'a> {
    pub fn new(inputs: Inputs<'a>, groups: &'a Groups<'a>) -> Layout<'a> {
        let mut layout =
            Layout { inputs, groups, sites: sites(inputs, groups), pieces: Vec::new(), moving: Vec::new() };
        for shard in inputs.map.shards().filter(|shard| shard.id != ShardId::META) {
            if let Some(piece) = layout.piece_of(shard) {
                layout.count_leaving(&piece);
                layout.add(piece);
            }
        }
        for job in inputs.map.jobs() {
            if let Some(target) = job.add.and_then(|add| layout.site_of(NodeId(add.node))) {
                layout.sites[target].free_bytes -= inputs.bytes(ShardId(job.shard)) as f64;
            }
        }
        layout
    }

    fn piece_of(&self, shard: &'a Shard) -> Option<Piece<'a>> {
        let Inputs { map, settings, liveness, facts: all } = self.inputs;
        let facts = all.shards.get(&shard.id);
        let sites: Vec<usize> =
            nodes_after(map, shard).into_iter().filter_map(|node| self.site_of(node)).collect();
        let job = map.job(shard.id);
        // Leadership follows a migrating replica to its target.
        let leaders =
            facts.map(|it| it.leader).into_iter().chain(job.and_then(|job| Some(NodeId(job.add?.node))));
        let leader = leaders.filter_map(|node| self.site_of(node)).find(|site| sites.contains(site));
        let is_sound = facts.is_some()
            && shard.replicas.iter().all(|replica| !liveness.damaged.contains(&replica.id))
            && (job.is_some() || shard.replicas.iter().all(|replica| replica.role == Role::Voter));
        Some(Piece {
            shard,
            facts,
            leader: leader.or(sites.first().copied())?,
            work: facts.filter(|_| all.active.contains(&shard.id)).map_or(Work::default(), |it| it.work),
            bytes: self.inputs.bytes(shard.id) as f64,
            can_move: is_sound
                && settings.rebalance != 0
                && self.inputs.is_weighed(shard.id)
                && all.ledger.allows(shard.id, Change::Move)
                && sites.iter().all(|site| self.sites[*site].is_available),
            can_transfer: is_sound
                && settings.balance_leaders != 0
                && all.ledger.allows(shard.id, Change::LoadTransfer),
            copied_to: job.filter(|job| is_copying(job)).and_then(|job| self.site_of(NodeId(job.add?.node))),
            sites,
            first_move: None,
        })
    }

    fn count_leaving(&mut self, piece: &Piece<'a>) {
        for voter in piece.shard.voters() {
            if let Some(at) = self.site_of(voter.node).filter(|at| !piece.sites.contains(at)) {
                let leads = piece.facts.is_some_and(|facts| facts.leader == voter.node);
                self.sites[at].leaving_work +=
                    if leads { piece.work.of_leader() } else { piece.work.following };
                self.moving.push(self.pieces.len());
            }
        }
    }

    /// Returns true while a replica with requests is being moved.
    pub fn is_moving_work(&self) -> bool {
        self.sites.iter().any(|site| site.leaving_work > 0.0)
    }

    /// Calls `change` while both the source and the target of each running copy have its work, and its leader stays.
    pub fn during_copies(&mut self, change: impl FnOnce(&mut Layout<'a>)) {
        let mut held = self.moving.clone();
        held.retain(|index| std::mem::take(&mut self.pieces[*index].can_transfer));
        self.sites.iter_mut().for_each(|site| site.amounts[Resource::Work as usize] += site.leaving_work);
        change(self);
        self.sites.iter_mut().for_each(|site| site.amounts[Resource::Work as usize] -= site.leaving_work);
        held.into_iter().for_each(|index| self.pieces[index].can_transfer = true);
    }

    pub fn site_of(&self, node: NodeId) -> Option<usize> {
        self.sites.binary_search_by_key(&node, |site| site.id).ok()
    }

    pub fn add(&mut self, piece: Piece<'a>) {
        self.pieces.push(piece);
        self.count(self.pieces.len() - 1, 1.0);
    }

    /// Changes a piece, and updates the sums of its sites.
    pub fn change(&mut self, index: usize, change: impl FnOnce(&mut Piece<'a>)) {
        self.count(index, -1.0);
        change(&mut self.pieces[index]);
        self.count(index, 1.0);
    }

    fn count(&mut self, index: usize, sign: f64) {
        let piece = &self.pieces[index];
        for at in &piece.sites {
            let site = &mut self.sites[*at];
            for resource in [Resource::Work, Resource::Bytes] {
                site.amounts[resource as usize] += sign * piece.amount(resource, *at);
            }
            if sign > 0.0 { site.pieces.push(index) } else { site.pieces.retain(|other| *other != index) }
        }
    }

    /// Divides a piece into parts with these shares of its work and its bytes.
    pub fn split(&mut self, index: usize, shares: &[f64]) {
        let whole = self.pieces[index].clone();
        let part = |share: f64| Piece {
            work: whole.work.scaled(share),
            bytes: whole.bytes * share,
            ..whole.clone()
        };
        self.change(index, |first| *first = part(shares[0]));
        shares[1..].iter().for_each(|share| self.add(part(*share)));
    }

    pub fn available(&self) -> impl Iterator<Item = &Site> {
        self.sites.iter().filter(|site| site.is_available)
    }

    pub fn peak(&self, resource: Resource) -> f64 {
        self.available().map(|site| site.level(resource)).fold(0.0, f64::max)
    }

    /// Returns the sites on which less than half of the load comes from one shard that no split can divide.
    pub fn relievable(&self) -> impl Iterator<Item = &Site> {
        let is_relievable = |(at, site): &(usize, &Site)| {
            let pieces = site.pieces.iter().map(|index| &self.pieces[*index]);
            let mut indivisible =
                pieces.filter(|piece| piece.facts.is_some_and(|it| it.split_points.is_err()));
            let half = site.amounts[Resource::Work as usize] / 2.0;
            site.is_available && indivisible.all(|piece| piece.amount(Resource::Work, *at) <= half)
        };
        self.sites.iter().enumerate().filter(is_relievable).map(|(_, site)| site)
    }

    /// Rates the layout: the highest load, including the fixed costs of the shards. Throughput is inversely
    /// proportional to it.
    pub fn cost(&self) -> f64 {
        let peak = self.relievable().map(|site| site.level(Resource::Work)).fold(0.0, f64::max);
        let active = self.pieces.iter().filter(|piece| piece.work.of_leader() > 0.0).count();
        peak * (1.0 + SHARD_COST * active as f64 / self.available().count().max(1) as f64)
    }

    /// Returns the work of the pieces per unit of capacity, if it were spread evenly.
    pub fn mean_load(&self, work: impl Fn(&Piece<'a>) -> f64) -> f64 {
        let work: f64 = self.pieces.iter().map(work).sum();
        work / self.available().map(|site| site.capacity(Resource::Work)).sum::<f64>()
    }
}

fn sites(inputs: Inputs<'_>, groups: &Groups<'_>) -> Vec<Site> {
    let Inputs { map, liveness, facts, .. } = inputs;
    let mean_sizes: Vec<f64> = groups
        .all
        .iter()
        .map(|it| {
            it.shards.iter().map(|shard| inputs.bytes(shard.id) as f64).sum::<f64>()
                / it.shards.len().max(1) as f64
        })
        .collect();
    // An operator who sets weights has already accounted for the sizes of the machines.
    let has_weights = map.members().zip(map.members().skip(1)).any(|(one, other)| one.weight != other.weight);
    let site = |node: &Node| {
        let measured = facts.nodes.get(&node.id);
        let processors = match measured {
            Some(measured) if !has_weights => measured.processors.capacity,
            _ => f64::from(node.weight.max(1)),
        };
        let shares =
            groups.all.iter().map(|group| group.balance.share(node.id).map_or(0.0, |share| share.exact));
        let share_bytes: f64 = shares.zip(&mean_sizes).map(|(replicas, bytes)| replicas * bytes).sum();
        Site {
            id: node.id,
            capacities: [processors, share_bytes.max(1.0)],
            amounts: [measured.map_or(0.0, |it| it.fixed_work), 0.0],
            free_bytes: liveness.room_bytes.get(&node.id).map_or(f64::MAX, |bytes| *bytes as f64),
            is_available: node.state == NodeState::Member
                && liveness.silence(node.id) == Silence::Reporting
                && (measured.is_some() || facts.active.is_empty()),
            leaving_work: 0.0,
            has_given: false,
            has_taken: false,
            is_giver: facts.givers.contains(&node.id),
            is_taker: facts.takers.contains(&node.id),
            can_take_work: measured.is_some_and(|it| it.processors.can_take_work()),
            pieces: Vec::new(),
        }
    };
    map.nodes().map(site).collect()
}
