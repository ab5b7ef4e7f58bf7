//! Vote checks: one question to each peer confirms a leader for all its shards that have readers waiting.
//!
//! A linearizable read needs to know that nobody leads in its leader's place. Whoever does was elected by a
//! majority, and each of these had noted its new vote before it gave it. So a leader whose own vote is still
//! held by a majority has no successor: that can be asked of many shards at once, and is answered from what
//! the log keeps in memory, without waking any core.
//!
//! | message | says |
//! |---|---|
//! | `VoteCheck` | for each shard: whom it is for, and the vote of the leader that asks (term and replica) |
//! | `VoteCheckReply` | which of these votes are held there, at the time of the answer |
//!
//! Nothing of it is durable, and nothing changes at whoever is asked. A check that is lost is a check without
//! an answer.
//!
//! ## One check
//!
//! 1. All shards are taken that have readers; whoever comes from now on waits for the next check.
//! 2. For each the leader notes its *claim*: term, members, and up to where it must have applied.
//! 3. Each peer is asked about all that it shares. A shard is done at its own majority.
//! 4. A reader goes on once what was noted is applied.
//!
//! The next check leaves when the first answer is there, or after [`PACE`]: under load each carries what
//! gathered during a round trip, and who does not answer holds up nobody. Who has yet to answer
//! [`ASKED_MAX`] questions is not asked more. Nothing runs while nobody reads.
//!
//! ## The rules
//!
//! Each closes a way to read what is out of date. A leads, B is to take its place, C has a vote as well.
//!
//! | rule | without it |
//! |---|---|
//! | A reader uses only a check that began after it came | C says that it holds A's vote; B is elected and writes; who reads then at A is told what C said before |
//! | An answer is looked up when the question arrives, and counts for that question only | the same, with an answer that was kept |
//! | Only exactly the leader's vote counts; none is no answer | C votes for B, and loses its log; it holds no other vote than A's, as it holds none |
//! | A counts on itself only while it leads, its stored vote is its own, and it has applied an entry of its term | B has just been elected and does not know yet that the last write of A is committed |
//! | All is applied that A has ever told others is committed | C applies a write, and shows it to somebody who then reads at A, which has yet to apply it |
//! | A majority of each set of voters, by the newest members in the log | the voters change from A, C, D to B, E, F, who elect B; C and D know nothing of it |
//! | A leader that does not vote does not count itself | A is to vote no more; C upholds it, and so it has two, while B and D are two of three |
//! | What is read at a timestamp waits for the end of A's log | a write below it was given up when A fell silent, and is committed after the read |
//! | The clock is moved for the term that was confirmed | A loses its place and gets it back: what was promised in between lies ahead of its clock |
//!
//! The newest members are those that openraft has published, which may be one change late: each majority of
//! one set has somebody in common with each of the next, and a second change is made only after the first was
//! published. Committed ones would be late by one more.
//!
//! ## Where ReadIndex stays
//!
//! After sleep (it wakes the others), at the beginning of a term, to renew the lease of writes, for changes
//! of members, with peers whose program knows no vote checks, and wherever a check finds no majority.
//!
//! ## Invariants and what guards each
//!
//! - A reader is answered by a check that began after it came: guarded by
//!   `cluster::node::a_reader_waits_for_a_round_of_its_own`.
//! - Who has no vote, or was counted, does not count: guarded by
//!   `node::replication::raft::group::claim::tests::it_takes_a_majority_of_each_set_of_voters`,
//!   `node::replication::raft::group::claim::tests::a_leader_without_a_vote_does_not_count_itself`.
//! - What is asked is bounded, in size and number: guarded by `tests::the_largest_question_is_read`,
//!   `tests::who_does_not_answer_is_not_asked_for_ever`.
//! - Nothing that is read is out of date: guarded by
//!   `cluster::many_shards::what_is_read_of_many_shards_is_never_out_of_date`.
//!
//! The simulation breaks each rule that can be broken by itself, and then sees what is out of date
//! (tests/sim/votes.rs).

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use crate::raft::group::{Claim, Confirmed, Group};
use nodenomad_model::config::HEARTBEAT_MAX_MS;
use nodenomad_model::id::NodeId;
use nodenomad_net::exec::Exec;
use nodenomad_net::fault::{Bug, planted};
use nodenomad_net::kind;
use nodenomad_net::peers::Peers;
use nodenomad_net::rpc::INLINE_MAX_BYTES;
use nodenomad_net::transport::Class;
use nodenomad_net::wire::{HeldVote, VoteCheck, VoteCheckReply};

use super::counts::ReplicaCounts;

/// Readers waiting for one shard's next round.
pub const READERS_MAX: usize = 16_384;
/// Shards that one check covers: some 20 bytes each to a peer. The others wait for the next.
const SHARDS_MAX: usize = 4096;
/// What one of them takes in a question: four numbers of ten bytes, each with its head, and a head for all.
const HELD_VOTE_MAX_BYTES: usize = 4 * 11 + 2;
/// No question is longer, so that each shares the stream of all calls. Longer ones are not read.
pub const QUESTION_MAX_BYTES: usize = INLINE_MAX_BYTES;
/// After this the next check leaves, answered or not. Much less than a round trip between far machines, and
/// more than a busy one near by takes.
const PACE: Duration = Duration::from_millis(5);
/// The longest wait for an answer: as long as for that to a heartbeat.
const ANSWER_MAX: Duration = Duration::from_millis(HEARTBEAT_MAX_MS);
/// Questions that one peer has yet to answer: a few more than leave by [`PACE`] alone while one is waited for.
/// What stands still would find thousands when it goes on.
const ASKED_MAX: usize = 128;

const _: () = assert!(SHARDS_MAX * HELD_VOTE_MAX_BYTES <= QUESTION_MAX_BYTES);
const _: () = assert!(ANSWER_MAX.as_millis() / PACE.as_millis() < ASKED_MAX as u128);

/// `None`: no majority was found, and ReadIndex must tell.
type Answer = oneshot::Sender<Option<Confirmed>>;

/// The checks of one node. Shared; cheap to clone.
#[derive(Clone)]
pub struct VoteChecks(Arc<Parts>);

struct Parts {
    peers: Peers,
    exec: Exec,
    counts: Arc<ReplicaCounts>,
    next: Mutex<Next>,
    /// How many questions each peer has yet to answer; who has none is not listed.
    asked: Mutex<BTreeMap<NodeId, usize>>,
}

#[derive(Default)]
struct Next {
    /// Shards whose readers wait for the next check, each once.
    shards: Vec<Arc<Readers>>,
    /// It is not to leave yet, or is about to.
    is_due: bool,
}

/// Those who wait for the next check of one shard.
pub struct Readers {
    group: Group,
    checks: VoteChecks,
    waiting: Mutex<Vec<Answer>>,
}

/// One shard in a check.
struct Round {
    shard: Arc<Readers>,
    claim: Claim,
    readers: Vec<Answer>,
    is_answered: bool,
    /// Peers that may yet answer.
    awaited: usize,
}

/// What one peer is asked: for each vote, the round that it belongs to.
#[derive(Default)]
struct Question {
    rounds: Vec<usize>,
    votes: Vec<HeldVote>,
    reads: usize,
}

impl Readers {
    pub fn new(group: Group, checks: VoteChecks) -> Arc<Readers> {
        Arc::new(Readers { group, checks, waiting: Mutex::default() })
    }

    /// Waits for a check that begins after the call; `None` if too many wait. `Some(None)` if it found no
    /// majority.
    pub async fn join(self: &Arc<Self>) -> Option<Option<Confirmed>> {
        let (answer, answered) = oneshot::channel();
        let is_first = {
            let mut waiting = self.waiting.lock();
            if waiting.len() >= READERS_MAX {
                return None;
            }
            waiting.push(answer);
            waiting.len() == 1
        };
        if is_first {
            self.checks.add(self.clone());
        }
        Some(answered.await.unwrap_or_default())
    }

    pub fn waiting(&self) -> usize {
        self.waiting.lock().len()
    }

    /// Whoever comes from now on waits for the next check.
    fn close(&self) -> Vec<Answer> {
        std::mem::take(&mut *self.waiting.lock())
    }
}

impl Round {
    /// Answers its readers if enough have upheld it, or nobody is left who could.
    fn settle(&mut self, begin: Instant, counts: &ReplicaCounts) {
        let is_upheld = self.claim.is_upheld();
        if self.is_answered || !is_upheld && self.awaited > 0 {
            return;
        }
        self.is_answered = true;
        if planted(Bug::LateReaderJoins) {
            self.readers = self.shard.close();
        }
        match is_upheld {
            true => {
                counts.round_seconds.observe_time(begin.elapsed());
                counts.round_reads.observe(self.readers.len() as u64);
            }
            false => _ = counts.check_fallbacks.inc(),
        }
        answer(std::mem::take(&mut self.readers), is_upheld.then_some(self.claim.confirmed));
    }
}

fn answer(readers: Vec<Answer>, confirmed: Option<Confirmed>) {
    for reader in readers {
        // One that has given up does not matter.
        let _ = reader.send(confirmed);
    }
}

/// The place of the check that was begun last: the next one waits until it is given up.
struct Turn(Option<VoteChecks>);

impl Turn {
    /// Lets the next check leave, if anybody waits for it.
    fn end(&mut self) {
        let Some(checks) = self.0.take() else { return };
        let mut next = checks.0.next.lock();
        next.is_due = !next.shards.is_empty();
        if next.is_due {
            drop(next);
            checks.begin();
        }
    }
}

impl Drop for Turn {
    /// Only where a check did not come to its end: ReadIndex must tell those who wait for the next, and whoever
    /// comes then begins another.
    fn drop(&mut self) {
        let Some(checks) = &self.0 else { return };
        let waiting = std::mem::take(&mut *checks.0.next.lock());
        waiting.shards.iter().for_each(|shard| answer(shard.close(), None));
    }
}

/// The place of a question among those that a peer has yet to answer.
struct Place {
    checks: VoteChecks,
    node: NodeId,
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut asked = self.checks.0.asked.lock();
        match asked.get_mut(&self.node) {
            Some(count) if *count > 1 => *count -= 1,
            _ => _ = asked.remove(&self.node),
        }
    }
}

impl VoteChecks {
    pub fn new(peers: Peers, exec: Exec, counts: Arc<ReplicaCounts>) -> VoteChecks {
        let (next, asked) = Default::default();
        VoteChecks(Arc::new(Parts { peers, exec, counts, next, asked }))
    }

    fn add(&self, shard: Arc<Readers>) {
        let is_due = {
            let mut next = self.0.next.lock();
            next.shards.push(shard);
            std::mem::replace(&mut next.is_due, true)
        };
        if !is_due {
            self.begin();
        }
    }

    fn begin(&self) {
        self.0.exec.spawn(self.clone().check(Turn(Some(self.clone()))));
    }

    async fn check(self, mut turn: Turn) {
        let shards = {
            let mut next = self.0.next.lock();
            let count = next.shards.len().min(SHARDS_MAX);
            next.shards.drain(..count).collect::<Vec<_>>()
        };
        let begin = Instant::now();
        let mut rounds: Vec<Round> = shards.into_iter().filter_map(|shard| self.open(shard)).collect();
        let questions = questions(&mut rounds);
        rounds.iter_mut().for_each(|round| round.settle(begin, &self.0.counts));
        let mut answers: FuturesUnordered<_> =
            questions.into_iter().map(|(node, question)| self.ask(node, question)).collect();
        let mut alarm = pin!(sleep(PACE));
        let mut is_late = false;
        // Also when all readers have gone on: who does not answer is to be known.
        loop {
            tokio::select! {
                biased;
                answered = answers.next() => {
                    let Some((asked, held)) = answered else { break };
                    // That somebody cannot be asked is known at once, before anybody else has come.
                    if held.is_some() {
                        turn.end();
                    }
                    take_in(&mut rounds, &asked, &held.unwrap_or_default());
                    for round in asked.rounds {
                        rounds[round].settle(begin, &self.0.counts);
                    }
                }
                () = &mut alarm => {
                    turn.end();
                    if std::mem::replace(&mut is_late, true) {
                        break;
                    }
                    alarm.as_mut().reset(begin + ANSWER_MAX);
                }
            }
        }
        turn.end();
        for round in &mut rounds {
            round.awaited = 0;
            round.settle(begin, &self.0.counts);
        }
    }

    /// In this order: nobody joins any more, then it is noted what must be so, and then others are asked.
    fn open(&self, shard: Arc<Readers>) -> Option<Round> {
        let stays_open = planted(Bug::LateReaderJoins);
        let readers = if stays_open { Vec::new() } else { shard.close() };
        let Some(claim) = shard.group.claim() else {
            self.0.counts.check_fallbacks.inc();
            answer(if stays_open { shard.close() } else { readers }, None);
            return None;
        };
        Some(Round { shard, claim, readers, is_answered: false, awaited: 0 })
    }

    /// Also returns the places of the votes that are held there; `None` if there is no answer.
    async fn ask(&self, node: NodeId, question: Question) -> (Question, Option<Vec<u32>>) {
        let held = self.held(node, &question).await;
        (question, held)
    }

    /// `None` if too many questions wait for that peer already.
    fn enter(&self, node: NodeId) -> Option<Place> {
        let mut asked = self.0.asked.lock();
        let count = asked.entry(node).or_default();
        (*count < ASKED_MAX).then(|| {
            *count += 1;
            Place { checks: self.clone(), node }
        })
    }

    async fn held(&self, node: NodeId, question: &Question) -> Option<Vec<u32>> {
        let _place = self.enter(node)?;
        let caller = self.0.peers.caller(node, Class::Control).await.ok()?;
        if !caller.knows(kind::VOTE_CHECK) {
            return None;
        }
        self.0.counts.check_shards.observe(question.votes.len() as u64);
        self.0.counts.check_reads.observe(question.reads as u64);
        let body = VoteCheck { votes: question.votes.clone() }.encode_to_vec();
        let reply = caller.call(kind::VOTE_CHECK, body.into()).await.ok()?;
        VoteCheckReply::decode(reply).ok().filter(|reply| reply.understood).map(|reply| reply.held)
    }
}

/// What each peer is to be asked.
fn questions(rounds: &mut [Round]) -> BTreeMap<NodeId, Question> {
    let mut questions = BTreeMap::<NodeId, Question>::new();
    for (place, round) in rounds.iter_mut().enumerate() {
        // Who votes alone needs nobody.
        if round.claim.is_upheld() {
            continue;
        }
        let (shard, vote) = (round.shard.group.shard().0, round.claim.vote);
        for (replica, node) in round.claim.others() {
            let question = questions.entry(node).or_default();
            question.rounds.push(place);
            question.votes.push(HeldVote { shard, replica, term: vote.term, leader: vote.replica });
            question.reads += round.readers.len();
            round.awaited += 1;
        }
    }
    questions
}

/// Takes in one peer's answer: the places of the votes that it holds.
fn take_in(rounds: &mut [Round], asked: &Question, held: &[u32]) {
    for round in &asked.rounds {
        rounds[*round].awaited -= 1;
    }
    // What was not asked is not looked at.
    for place in held.iter().map(|place| *place as usize).filter(|place| *place < asked.rounds.len()) {
        rounds[asked.rounds[place]].claim.uphold(asked.votes[place].replica);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodenomad_net::chance::Chance;
    use nodenomad_net::identity::Peer;
    use nodenomad_net::transport::sim::SimNet;

    #[test]
    fn who_does_not_answer_is_not_asked_for_ever() {
        let exec = Exec::Inline { delay: Duration::ZERO, gate: None };
        let transport = SimNet::new(Chance::from_seed(1)).transport("a:1", Peer::Node(NodeId(1)));
        let peers = Peers::new(Arc::new(transport), exec, Chance::from_seed(2));
        let checks = VoteChecks::new(peers, exec, Arc::default());
        let (silent, other) = (NodeId(2), NodeId(3));
        let mut places: Vec<Place> = (0..ASKED_MAX).map(|_| checks.enter(silent).unwrap()).collect();
        assert!(checks.enter(silent).is_none());
        assert!(checks.enter(other).is_some(), "it is asked as ever");
        places.pop();
        assert!(checks.enter(silent).is_some());
        drop(places);
        assert!(checks.0.asked.lock().is_empty(), "nobody is remembered for ever");
    }

    #[test]
    fn the_largest_question_is_read() {
        let most = HeldVote { shard: u64::MAX, replica: u64::MAX, term: u64::MAX, leader: u64::MAX };
        let question = VoteCheck { votes: vec![most; SHARDS_MAX] };
        assert_eq!(question.encoded_len(), SHARDS_MAX * HELD_VOTE_MAX_BYTES);
    }
}
