//! Every change of some keys, as a stream.
//!
//! Promises: each change once, in the order of their timestamps, what belongs together in one piece, whatever
//! becomes of shards and members meanwhile ([`nodenomad_model::feed`] says how). Memory is bounded by a page or a
//! transaction a shard: nothing more is asked for until that is consumed. Does not: hold history back. Who stops listening
//! for longer than the cluster remembers is told so ([`Error::TooOld`]), and nothing is skipped.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::stream::{self, BoxStream, FuturesUnordered, Stream, StreamExt};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until};

use super::cluster::Cluster;
use super::error::{Cause, Error};
use super::kv::{Client, garbled};
use super::map::Route;
use super::retry::{Miss, Nature, Retry};
use super::routed::Aim;
use nodenomad_model::feed::{Change, ChangeKind, ChangePage, ChangeSet, Order};
use nodenomad_model::id::NodeId;
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::time::Timestamp;
use nodenomad_net::wire::{self as net, reply, request};

/// How long a question waits.
const WAIT: Duration = Duration::from_secs(30);
/// How much later its answer may come.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// A member that has answered nothing for so long is asked whether it is there, milliseconds.
const SILENT_MS: (u64, u64) = (2000, 3000);
/// Shards that are behind are asked to settle no more often than this, for each part of the keys: who watches
/// many shards gets more at a time instead.
const SETTLE_EVERY: Duration = Duration::from_micros(250);
/// The pause after an answer that came early and says nothing, milliseconds.
const PAUSE_MS: (u64, u64) = (100, 300);

/// Every change of some keys. What has one timestamp comes together: it was one write, or one transaction.
///
/// An error that is [retryable](Error::retryable) does not end it: whoever asks on hears all that has happened
/// meanwhile.
pub struct Watch {
    sets: BoxStream<'static, Result<ChangeSet, Error>>,
    told: Arc<AtomicU64>,
}

/// Where a watch stands.
struct Listening {
    client: Client,
    range: KeyRange,
    order: Order,
    /// Which questions are under way, by part.
    asked: Vec<Asked>,
    answers: FuturesUnordered<oneshot::Receiver<Heard>>,
    /// How often the keys were cut into parts.
    cut: u64,
    /// When shards that are behind may be asked to settle again.
    settle_at: Instant,
    told: Arc<AtomicU64>,
}

#[derive(Clone, Copy, Default)]
struct Asked {
    waits: bool,
    settles: bool,
}

/// What came of a question.
struct Heard {
    cut: u64,
    part: usize,
    settles: bool,
    answer: Result<Answer, Error>,
}

enum Answer {
    Page(ChangePage),
    /// No shard has all of these keys any more.
    Parted,
}

/// One question to one shard.
struct Question {
    range: KeyRange,
    after: Timestamp,
    settle: Option<Timestamp>,
}

impl Client {
    /// Every change of these keys after a timestamp, for instance [`Watch::told`] of an earlier one. `None`: all
    /// that begins after this has returned, and nothing that was acknowledged before.
    ///
    /// # Errors
    /// Those of reads. [`Error::TooOld`] may also come from the stream.
    pub async fn watch(&self, range: KeyRange, after: Option<Timestamp>) -> Result<Watch, Error> {
        if range.start.is_system() || range.is_empty() {
            return Err(Error::Invalid(Cause::NotWatched));
        }
        let (range, told) = (range.within_keyspace(), Arc::<AtomicU64>::default());
        let mut listening = Listening::new(self, range, after.unwrap_or_default(), told.clone());
        if after.is_none() {
            listening.begin_now().await?;
        }
        told.store(listening.order.told().0, Ordering::Relaxed);
        let sets = stream::unfold(Some(listening), |listening| async move {
            let mut listening = listening?;
            let set = listening.next().await;
            let goes_on = set.as_ref().err().is_none_or(Error::retryable);
            Some((set, goes_on.then_some(listening)))
        });
        Ok(Watch { sets: sets.boxed(), told })
    }
}

impl Watch {
    /// All up to here was handed out. It moves on while nothing happens, too, as long as the stream is polled.
    pub fn told(&self) -> Timestamp {
        Timestamp(self.told.load(Ordering::Relaxed))
    }
}

impl Stream for Watch {
    type Item = Result<ChangeSet, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.sets.poll_next_unpin(context)
    }
}

impl Listening {
    fn new(client: &Client, range: KeyRange, after: Timestamp, told: Arc<AtomicU64>) -> Listening {
        let order = Order::new([], after);
        let (client, asked, answers) = (client.clone(), Vec::new(), FuturesUnordered::new());
        let settle_at = Instant::now();
        let mut listening = Listening { client, range, order, asked, answers, cut: 0, settle_at, told };
        listening.cut();
        listening
    }

    /// Goes on from what was handed out last, by the newest map.
    fn cut(&mut self) {
        let map = self.client.0.map();
        let parts = map.shards().map(|route| route.range.intersection(&self.range));
        self.order = Order::new(parts.filter(|part| !part.is_empty()), self.order.told());
        self.asked = vec![Asked::default(); self.order.parts()];
        self.answers.clear();
        self.cut += 1;
    }

    /// Begins at the present: what comes after this is stamped above it, in every shard.
    async fn begin_now(&mut self) -> Result<(), Error> {
        let over = std::slice::from_ref(&self.range);
        let now = self.client.0.fresh_time(self.client.0.timeout, over).await?;
        self.order = Order::new([], now);
        loop {
            self.cut();
            for part in 0..self.order.parts() {
                self.ask(part, Some(now));
            }
            let mut is_parted = false;
            while let Some(heard) = self.answers.next().await {
                match heard.map_err(|_| abandoned())?.answer? {
                    Answer::Parted => is_parted = true,
                    // What has happened since is asked for again.
                    Answer::Page(_) => {}
                }
            }
            if !is_parted {
                self.asked.fill(Asked::default());
                return Ok(());
            }
        }
    }

    /// What happened next.
    async fn next(&mut self) -> Result<ChangeSet, Error> {
        loop {
            let set = self.order.next_set();
            self.told.store(self.order.told().0, Ordering::Relaxed);
            if let Some(set) = set {
                return Ok(set);
            }
            let is_behind = self.ask_all();
            let heard = tokio::select! {
                biased;
                Some(heard) = self.answers.next() => heard,
                () = sleep_until(self.settle_at), if is_behind => continue,
                else => return Err(abandoned()),
            };
            let heard = heard.map_err(|_| abandoned())?;
            if heard.cut != self.cut {
                continue;
            }
            let asked = &mut self.asked[heard.part];
            *(if heard.settles { &mut asked.settles } else { &mut asked.waits }) = false;
            match heard.answer? {
                Answer::Page(page) => self.order.hear(heard.part, page),
                Answer::Parted => self.cut(),
            }
        }
    }

    /// Asks all shards of which more must be known. True if some are behind, and must be asked a little later.
    fn ask_all(&mut self) -> bool {
        let may_settle = Instant::now() >= self.settle_at;
        let mut is_behind = false;
        for part in 0..self.order.parts() {
            let Asked { waits, settles } = self.asked[part];
            match self.order.wanted(part) {
                Some(upto) if !settles => match may_settle {
                    true => self.ask(part, Some(upto)),
                    false => is_behind = true,
                },
                None if !waits && !self.order.is_ahead(part) => self.ask(part, None),
                _ => {}
            }
        }
        if self.asked.iter().any(|asked| asked.settles) && may_settle {
            self.settle_at = Instant::now() + SETTLE_EVERY * self.order.parts() as u32;
        }
        is_behind
    }

    /// Asks a part's shard, behind: a question that is under way goes on if the watch is given up, and must be
    /// counted until it is answered.
    fn ask(&mut self, part: usize, settle: Option<Timestamp>) {
        let settles = settle.is_some();
        let asked = &mut self.asked[part];
        *(if settles { &mut asked.settles } else { &mut asked.waits }) = true;
        let (range, after) = (self.order.range(part).clone(), self.order.settled(part));
        let question = Question { range, after, settle };
        let (cluster, cut) = (self.client.0.clone(), self.cut);
        let (answer, answered) = oneshot::channel();
        self.client.0.exec.spawn(async move {
            let heard = Heard { cut, part, settles, answer: cluster.changes(question).await };
            let _ = answer.send(heard); // whoever has given up does not want it
        });
        self.answers.push(answered);
    }
}

impl Cluster {
    /// The next page. What happened at one time is all in it, however many answers that takes.
    async fn changes(&self, question: Question) -> Result<Answer, Error> {
        let end = question.range.end.clone();
        let Some((mut page, mut rest)) = self.ask_leader(question).await? else { return Ok(Answer::Parted) };
        let at = page.settled;
        while let Some(start) = rest {
            let range = KeyRange::new(start, end.clone());
            let told = self.ask_leader(Question { range, after: at.previous(), settle: Some(at) }).await?;
            let Some((more, next)) = told.filter(|(more, _)| more.settled >= at) else {
                return Ok(Answer::Parted);
            };
            rest = next.filter(|_| more.settled == at);
            page.changes.extend(more.changes.into_iter().take_while(|change| change.stamp == at));
        }
        Ok(Answer::Page(page))
    }

    /// Asks whoever leads the shard that has all of these keys; `None`: no shard has. With a key: from there on the
    /// changes of the last timestamp did not fit.
    async fn ask_leader(&self, question: Question) -> Result<Option<(ChangePage, Option<Key>)>, Error> {
        // Without a place it is answered at once, and asked again a little later.
        let place = self.listening.try_acquire().ok();
        let wait = if place.is_some() && question.settle.is_none() { WAIT } else { Duration::ZERO };
        let mut retry = Retry::new(Nature::Read, self.timeout);
        loop {
            let _ = retry.attempt()?;
            let map = self.map();
            let route = map.route(&question.range.start);
            let Some((node, route)) =
                route.and_then(|route| Some((self.target(route, Aim::Leader, &retry)?, route)))
            else {
                let next = retry.no_route();
                self.follow(&mut retry, None, next).await;
                continue;
            };
            if route.range.intersection(&question.range) != question.range {
                return Ok(None);
            }
            let begin = Instant::now();
            match self.ask_and_wait(node, &question, route, wait).await {
                Ok(reply::Body::Changes(told)) => {
                    self.set_leader(route.shard, node);
                    let rest =
                        Some(told.rest.clone()).filter(|rest| !rest.is_empty()).map(Key::from_internal);
                    let rest = rest.transpose().map_err(|_| garbled(node))?;
                    let page = page(node, told, &question)?;
                    let is_early = page.changes.is_empty() && begin.elapsed() < WAIT / 4;
                    if is_early && question.settle.is_none() {
                        sleep(Duration::from_millis(self.chance.between(PAUSE_MS.0, PAUSE_MS.1))).await;
                    }
                    return Ok(Some((page, rest)));
                }
                Ok(_) => return Err(garbled(node)),
                Err(miss) => {
                    if begin.elapsed() > ANSWER_WITHIN {
                        // All was well until now.
                        retry = Retry::new(Nature::Read, self.timeout);
                    }
                    self.missed(&mut retry, route.shard, node, miss).await?;
                }
            }
        }
    }
}

impl Cluster {
    /// Asks one member, once. While the question waits there the member may die without a word: so others are
    /// asked now and then that do not wait, and tell the same.
    async fn ask_and_wait(
        &self,
        node: NodeId,
        question: &Question,
        route: &Route,
        wait: Duration,
    ) -> Result<reply::Body, Miss> {
        let mut answer = pin!(self.ask(node, question.to_wire(route, wait), wait + ANSWER_WITHIN));
        loop {
            let silent_for = Duration::from_millis(self.chance.between(SILENT_MS.0, SILENT_MS.1));
            tokio::select! {
                biased;
                answer = &mut answer => return answer,
                () = sleep(silent_for) => {}
            }
            if !self.has_answered(node, silent_for) {
                let told = self.ask(node, question.to_wire(route, Duration::ZERO), ANSWER_WITHIN).await;
                if !matches!(&told, Ok(reply::Body::Changes(told)) if told.changes.is_empty()) {
                    return told;
                }
            }
        }
    }
}

impl Question {
    fn to_wire(&self, route: &Route, wait: Duration) -> request::Body {
        request::Body::Changes(net::ChangesRequest {
            shard: route.shard.0,
            start: self.range.start.to_bytes(),
            end: self.range.end.as_ref().map(Key::to_bytes).unwrap_or_default(),
            after: self.after.0,
            settle: self.settle.map_or(0, |upto| upto.0),
            wait_ms: wait.as_millis() as u32,
        })
    }
}

/// Checks what was answered.
fn page(node: NodeId, told: net::ChangesReply, question: &Question) -> Result<ChangePage, Error> {
    let wrong = |what| Error::Internal(Cause::Garbled { node, what });
    let settled = Timestamp(told.settled);
    let mut changes: Vec<Change> = Vec::with_capacity(told.changes.len());
    for change in told.changes {
        let kind = match change.kind() {
            net::ChangeKind::ChangePut => {
                let expires_at_ms = Some(change.expires_at_ms).filter(|at_ms| *at_ms != 0);
                ChangeKind::Put { value: change.value, expires_at_ms }
            }
            net::ChangeKind::ChangeCollection => ChangeKind::Collection,
            net::ChangeKind::ChangeDeleted => ChangeKind::Deleted,
            net::ChangeKind::ChangeExpired => ChangeKind::Expired,
        };
        let key = Key::from_internal(change.key).map_err(|_| wrong("a change without a key"))?;
        let change = Change { key, stamp: Timestamp(change.stamp), kind };
        let is_next = changes.last().is_none_or(|last| last.stamp <= change.stamp);
        let is_asked_for = question.range.contains(&change.key) && change.stamp > question.after;
        if !is_next || !is_asked_for || change.stamp > settled {
            return Err(wrong("a change out of place"));
        }
        changes.push(change);
    }
    Ok(ChangePage { changes, settled })
}

fn abandoned() -> Error {
    Error::Internal(Cause::Abandoned)
}
