//! Keeps the cluster equal to a source by replication, until the clients switch over.
//!
//! | phase | checkpoint | what a later run does |
//! |---|---|---|
//! | loading | a position without an ID | deletes the keys, and loads new snapshots |
//! | following | a position for each primary | resumes there, or loads if a primary refuses |
//! | stopped at a change | the same, marked as needing a snapshot | loads if the source is still the same |
//! | switched | marked as switched | only puts the expiry times into effect |
//! | finished | absent | starts a new import, but only into empty databases |
//!
//! All primaries of a Redis Cluster feed one writer. They have disjoint keys, so their streams need no common order. If one
//! of them cannot continue, or the slots have moved, all are copied again.
//!
//! The switch is one write of the checkpoint, so it takes the same time for any number of keys.
//!
//! No option lets a new import replace existing keys. A supervisor restarts a command with all its options, so whatever
//! allowed the first run to delete would also allow a run after the switch to delete what clients have written.
//!
//! ## Invariants and what guards each
//!
//! - The switch loses no write that the source acknowledged before it was requested: guarded by
//!   `gateway::redis::import::lag::tests::switch_waits_for_every_primary_and_for_the_writers_to_stop`.
//! - The keys are deleted only if they are an unfinished copy, and of the same source unless the user consents: guarded by
//!   `redis::import::follower_applies_each_change_once_and_defers_expiry` and
//!   `redis::import::follower_survives_a_failover_and_keeps_its_copy_if_the_source_is_replaced`.

use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::{Either, select, try_join_all};
use nodenomad_client::Error;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_net::compile_once;
use tokio::sync::mpsc::{self, Receiver};
use tokio::time::{Instant, sleep, timeout_at};

use super::checkpoint::{Checkpoint, Position};
use super::error::ImportError;
use super::lag::Lag;
use super::piece::BATCH_BYTES;
use super::replay::is_client_write;
use super::replica::Replica;
use super::resp_client::RespClientError;
use super::server::{Primary, Server};
use super::target::Import;
use super::writer::{Block, Change, Writer};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// The copy counts as caught up while its lag is below this.
const CAUGHT_UP_LAG: Duration = Duration::from_secs(1);
const RECONNECT_DELAY: Duration = Duration::from_millis(500);
/// The number of messages between the replicas and the writer. Each has one batch, or the commands of one read.
const QUEUED_MESSAGES: usize = 16;

#[derive(Clone, Copy, Debug, Default)]
pub struct FollowOptions {
    /// Fail unless an earlier run has left a checkpoint.
    pub must_resume: bool,
    /// Switch with the copy as it is, without contacting the source.
    pub is_forced: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FollowState {
    #[default]
    Connecting,
    Loading,
    CatchingUp,
    CaughtUp,
    /// The switch was requested, and waits for the source's last writes.
    Switching,
    /// Clients can write. The expiry times are being put into effect.
    Switched,
}

#[derive(Clone, Debug, Default)]
pub struct FollowStatus {
    pub state: FollowState,
    /// The number of keys that this run has loaded, and (below) of commands that it has applied.
    pub keys: u64,
    pub commands: u64,
    pub lag_bytes: u64,
    pub lag: Option<Duration>,
    /// Why the follower is connecting again.
    pub interruption: Option<String>,
}

struct Follower<'a> {
    import: &'a Import,
    server: &'a Server,
    is_switch_requested: &'a AtomicBool,
    report: &'a mut dyn FnMut(&FollowStatus),
    writer: Writer<'a>,
    status: FollowStatus,
    /// The user's consent covers only the source as this run first finds it.
    may_delete_foreign_keys: bool,
    /// The other primaries of the source's cluster, in case the node that the user named fails.
    other_nodes: Vec<String>,
}

impl Import {
    /// Follows the source until `is_switch_requested` is set, switches, and puts the expiry times into effect. Dropping
    /// the future at any point leaves a state from which another call continues.
    #[compile_once(local)]
    pub async fn follow(
        &self,
        server: &Server,
        options: FollowOptions,
        is_switch_requested: &AtomicBool,
        report: &mut dyn FnMut(&FollowStatus),
    ) -> Result<FollowStatus, ImportError> {
        // A run that cannot start must not stop the follower that is running.
        let found = self.checkpoint().await?;
        self.check(&found, options).await?;
        if !found.is_switched && !options.is_forced {
            let tally = self.survey(&mut server.primaries().await?).await?;
            // Once the import has begun, the cluster's libraries are its own earlier copies.
            if !found.exists() {
                self.check_libraries(&tally.libraries).await?;
            }
        }
        let writer = Writer::take_over(self).await?;
        self.check(writer.checkpoint(), options).await?;
        let may_delete_foreign_keys = self.options.deletes_missing && writer.checkpoint().exists();
        let mut follower = Follower {
            import: self,
            server,
            is_switch_requested,
            report,
            writer,
            status: FollowStatus::default(),
            may_delete_foreign_keys,
            other_nodes: Vec::new(),
        };
        if !follower.writer.checkpoint().is_switched {
            if !options.is_forced {
                follower.follow_until_complete().await?;
            }
            if self.client.time_lead_ms() > 0 {
                return Err(ImportError::TimeAhead);
            }
            let switched = Checkpoint { is_switched: true, ..follower.writer.checkpoint().clone() };
            follower.writer.save(switched).await?;
        }
        follower.enter(FollowState::Switched);
        self.end_deferral().await?;
        follower.writer.remove_checkpoint().await?;
        Ok(follower.status)
    }

    async fn check(&self, checkpoint: &Checkpoint, options: FollowOptions) -> Result<(), ImportError> {
        if options.must_resume && !checkpoint.exists() || options.is_forced && !checkpoint.is_loaded() {
            return Err(ImportError::NothingToFinish);
        }
        if checkpoint.exists() && checkpoint.database != self.stored_selection() {
            return Err(ImportError::Unfinished(checkpoint.source.clone()));
        }
        if !checkpoint.exists() && self.has_keys().await? {
            return Err(ImportError::NotEmpty);
        }
        Ok(())
    }

    fn stored_selection(&self) -> Option<u32> {
        self.scope.database.map(|database| database.number().into())
    }
}

fn has_same_slots(checkpoint: &Checkpoint, primaries: &[Primary]) -> bool {
    checkpoint.positions.iter().map(|it| &it.slots).eq(primaries.iter().map(|it| &it.slots))
}

/// Whether the source can recover from this error by itself.
fn is_interruption(error: &ImportError) -> bool {
    matches!(
        error,
        ImportError::Source(RespClientError::Io(_) | RespClientError::TimedOut)
            | ImportError::UnservedSlots(_)
    )
}

impl Follower<'_> {
    fn enter(&mut self, state: FollowState) {
        self.status.state = state;
        (self.report)(&self.status);
    }

    async fn follow_until_complete(&mut self) -> Result<(), ImportError> {
        loop {
            let Err(error) = self.follow_connections().await else { return Ok(()) };
            let is_unrepeatable = match &error {
                ImportError::Write { source, .. } => matches!(**source, Error::Invalid(_)),
                other => matches!(
                    other,
                    ImportError::Resynchronize | ImportError::Command { .. } | ImportError::Key { .. }
                ),
            };
            // Resuming would fail at the same place again. A new snapshot has the effect of that command.
            if is_unrepeatable && self.writer.checkpoint().exists() {
                let stopped = Checkpoint {
                    source: self.server.address.clone(),
                    needs_snapshot: true,
                    ..self.writer.checkpoint().clone()
                };
                self.writer.save(stopped).await?;
            }
            if !is_interruption(&error) && !matches!(error, ImportError::Resynchronize) {
                return Err(error);
            }
            self.status.interruption = Some(error.to_string());
            self.status.lag = None;
            self.enter(FollowState::Connecting);
            sleep(RECONNECT_DELAY).await;
        }
    }

    async fn primaries(&mut self) -> Result<Vec<Primary>, ImportError> {
        let mut found = self.server.primaries().await;
        for node in &self.other_nodes {
            if found.as_ref().is_err_and(is_interruption) {
                found = self.server.primaries_from(node).await;
            }
        }
        let primaries = found?;
        let addresses = primaries.iter().map(|primary| primary.address.clone());
        self.other_nodes = addresses.filter(|address| *address != self.server.address).collect();
        Ok(primaries)
    }

    /// Fails unless new snapshots of these primaries may replace the cluster's keys. A server that has restarted without
    /// its data has the same address, so a loaded copy recognizes its source by the replication IDs.
    async fn check_reload(&self, primaries: &mut [Primary]) -> Result<(), ImportError> {
        let checkpoint = self.writer.checkpoint();
        let mut ids = Vec::new();
        let mut is_source_empty = true;
        let mut has_been_written = false;
        for primary in primaries {
            ids.extend(primary.replication_ids().await?);
            let databases = primary.databases().await?;
            has_been_written |= primary.has_been_written().await?;
            is_source_empty &=
                databases.is_some_and(|all| !all.keys().any(|it| self.import.scope.selects(*it)));
        }
        let is_same_source = match checkpoint.is_loaded() {
            true => checkpoint.positions.iter().all(|position| ids.contains(&position.id)),
            false => checkpoint.source == self.server.address,
        };
        // Without the IDs, only its emptiness shows that the server at the same address has restarted.
        let is_blank = is_source_empty && !has_been_written;
        if is_same_source && (checkpoint.is_loaded() || !is_blank) || !self.import.has_keys().await? {
            return Ok(());
        }
        match self.may_delete_foreign_keys || is_same_source {
            true if is_blank => Err(ImportError::EmptySource),
            true => Ok(()),
            false if checkpoint.is_loaded() => Err(ImportError::SourceReplaced),
            false if checkpoint.exists() => Err(ImportError::OtherSource(checkpoint.source.clone())),
            false => Err(ImportError::NotEmpty),
        }
    }

    /// Follows until the copy is complete for the switch, or a connection fails.
    async fn follow_connections(&mut self) -> Result<(), ImportError> {
        let mut primaries = self.primaries().await?;
        let checkpoint = self.writer.checkpoint().clone();
        let can_resume =
            checkpoint.is_loaded() && !checkpoint.needs_snapshot && has_same_slots(&checkpoint, &primaries);
        let resumed = can_resume.then_some(&checkpoint.positions);
        let committed: Vec<AtomicU64> = primaries.iter().map(|_| AtomicU64::new(0)).collect();
        let connecting = primaries.iter().enumerate().map(|(index, primary)| {
            Replica::connect(self.server, (index, primary), resumed.map(|all| &all[index]), &committed[index])
        });
        let replicas = try_join_all(connecting).await?;
        let is_loading = replicas.iter().any(|replica| replica.needs_snapshot);
        if is_loading {
            self.check_reload(&mut primaries).await?;
        }
        if is_loading && !replicas.iter().all(|replica| replica.needs_snapshot) {
            return Err(ImportError::Resynchronize);
        }
        self.status.interruption = None;
        let (sender, receiver) = mpsc::channel(QUEUED_MESSAGES);
        let import = self.import;
        let receiving = try_join_all(replicas.into_iter().map(|replica| replica.run(import, sender.clone())));
        drop(sender);
        let applying = self.apply(&mut primaries, is_loading, &committed, receiver);
        match select(Box::pin(receiving), Box::pin(applying)).await {
            Either::Right((applied, _)) => applied,
            // The writer finishes what it has received, because it must learn the outcome of its transaction.
            Either::Left((received, applying)) => match applying.await {
                Err(ImportError::Stopped) => received.and(Err(ImportError::Stopped)),
                applied => applied,
            },
        }
    }

    async fn apply(
        &mut self,
        primaries: &mut [Primary],
        is_loading: bool,
        committed: &[AtomicU64],
        mut receiver: Receiver<Vec<Block>>,
    ) -> Result<(), ImportError> {
        if is_loading {
            self.start_loading(primaries).await?;
        }
        self.may_delete_foreign_keys = false;
        let mut lag = Lag::new(Instant::now());
        let mut sample_at = Instant::now();
        let mut switch_requested_at = None;
        loop {
            if let Ok(first) = timeout_at(sample_at, receiver.recv()).await
                && self.write(first.ok_or(ImportError::Stopped)?, &mut receiver).await?
            {
                lag.record_write(Instant::now());
            }
            if !self.writer.checkpoint().is_loaded() {
                sample_at = Instant::now() + SAMPLE_INTERVAL;
                self.enter(FollowState::Loading);
                continue;
            }
            let now = Instant::now();
            if self.is_switch_requested.load(Ordering::Relaxed) {
                switch_requested_at.get_or_insert(now);
            }
            if now >= sample_at {
                lag.sample(now, try_join_all(primaries.iter_mut().map(Primary::offset)).await?);
                sample_at = now + SAMPLE_INTERVAL;
            }
            let offsets: Vec<u64> = self.writer.checkpoint().positions.iter().map(|it| it.offset).collect();
            committed
                .iter()
                .zip(&offsets)
                .for_each(|(shared, offset)| shared.store(*offset, Ordering::Relaxed));
            self.status.lag_bytes = lag.advance(&offsets);
            self.status.lag = lag.duration(Instant::now());
            match switch_requested_at {
                Some(at) if lag.is_complete(at) => return self.prepare_switch().await,
                Some(_) => self.enter(FollowState::Switching),
                None if self.status.lag.is_some_and(|lag| lag < CAUGHT_UP_LAG) => {
                    self.enter(FollowState::CaughtUp)
                }
                None => self.enter(FollowState::CatchingUp),
            }
        }
    }

    /// Slots can move to a new primary, and a replica can be promoted, without a trace in the streams of the old primaries.
    async fn prepare_switch(&mut self) -> Result<(), ImportError> {
        let mut primaries = self.primaries().await?;
        if !has_same_slots(self.writer.checkpoint(), &primaries) {
            return Err(ImportError::Resynchronize);
        }
        for (primary, position) in primaries.iter_mut().zip(&self.writer.checkpoint().positions) {
            if primary.replication_ids().await?.first().is_some_and(|id| *id != position.id) {
                return Err(RespClientError::from(io::Error::other("a primary has failed over")).into());
            }
        }
        // The source can have got other databases since the start.
        self.import.survey(&mut primaries).await?;
        self.copy_libraries(&mut primaries).await
    }

    /// Marks the copy as incomplete, and then empties the databases.
    async fn start_loading(&mut self, primaries: &mut [Primary]) -> Result<(), ImportError> {
        let unloaded = |primary: &Primary| Position { slots: primary.slots.clone(), ..Position::default() };
        let checkpoint = Checkpoint {
            source: self.server.address.clone(),
            database: self.import.stored_selection(),
            positions: primaries.iter().map(unloaded).collect(),
            ..Checkpoint::default()
        };
        // A library that the cluster refuses must not show only at the switch.
        self.copy_libraries(primaries).await?;
        self.writer.save(checkpoint).await?;
        self.status.keys = 0;
        self.enter(FollowState::Loading);
        self.writer.delete_until(Timestamp::MAX, &|_, _| true).await.map(drop)
    }

    /// Commits `blocks` with those that are waiting. Returns whether a client of the source has caused any of them.
    async fn write(
        &mut self,
        mut blocks: Vec<Block>,
        waiting: &mut Receiver<Vec<Block>>,
    ) -> Result<bool, ImportError> {
        let weight = |blocks: &[Block]| blocks.iter().map(Block::weight).sum::<usize>();
        let mut total = weight(&blocks);
        while total < BATCH_BYTES
            && let Ok(more) = waiting.try_recv()
        {
            total += weight(&more);
            blocks.extend(more);
        }
        let mut has_client_write = false;
        for block in &blocks {
            has_client_write |= block.changes.iter().any(is_client_write);
            match (&block.position, &block.changes[..]) {
                (None, [Change::Piece(piece)]) => self.status.keys += u64::from(piece.is_last),
                (_, changes) => self.status.commands += changes.len() as u64,
            }
        }
        self.writer.write(blocks).await.map(|()| has_client_write)
    }

    async fn copy_libraries(&self, primaries: &mut [Primary]) -> Result<(), ImportError> {
        if self.import.scope.database.is_some() {
            return Ok(());
        }
        let mut codes = BTreeSet::new();
        for primary in primaries {
            codes.extend(primary.libraries().await?);
        }
        self.import.store_libraries(&codes, self.import.options.deletes_missing).await
    }
}
