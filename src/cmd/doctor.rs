//! `nomad doctor`: what is wrong, the worst first, and what to type.
//!
//! It looks at this machine (limits, buffers, the disk), at the context, at the ways to all members, and at
//! what the cluster says of itself. Promises: it changes nothing but a small file that it removes again, and, as
//! all commands, keeps the context fresh; each part is looked at even if another one fails. Does not: repair.

mod machine;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use serde::Serialize;
use tokio::time::Instant;

use crate::backup::schedule;
use crate::exit::Exit;
use crate::fail::{Answer, Failure};
use crate::global::Global;
use crate::typed_path::typed_path;
use crate::{access, probe, session};
use nodenomad_client::{Client, Error};
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::key::Key;
use nodenomad_model::txn::{TransactionName, TxnId};
use nodenomad_net::identity::Validity;
use nodenomad_net::transport::quic::now_ms;
use nodenomad_net::wire::{BackupsGet, MapReply, MonitorRequest, TransactionTrouble, backup_request::Body};
use nodenomad_tui::escape;
use nodenomad_tui::look::State;
use nodenomad_tui::picture::{self, Picture};
use nodenomad_tui::spell;

/// A member that takes longer to answer is worth a word.
const SLOW: Duration = Duration::from_millis(200);
/// How far this machine's clock may be from the cluster's before it is worth a word, in milliseconds. It is read
/// to the second.
const CLOCK_OFF_MS: u64 = 2000;
/// So many transactions aborted in a minute over one key are worth a word.
const CONTENDED: u64 = 100;

/// Look for what is wrong, here and in the cluster
///
/// Says the worst first, each with what to type. Exit code 1 if somebody should look at something.
#[derive(Debug, clap::Args)]
pub struct Doctor {
    /// Where a node's data is or is to be: its disk is timed [default: the temporary directory]
    #[arg(long, value_name = "DIR", value_parser = typed_path())]
    data: Option<PathBuf>,
}

/// Something that was looked at.
#[derive(Clone, Debug, Serialize)]
pub struct Finding {
    /// `good`, `busy`, `attention`, `bad`.
    state: &'static str,
    #[serde(skip)]
    rank: State,
    text: String,
    #[serde(rename = "try", skip_serializing_if = "String::is_empty")]
    cure: String,
}

impl Finding {
    pub fn new(rank: State, text: impl Into<String>, cure: impl Into<String>) -> Finding {
        let state = match rank {
            State::Good => "good",
            State::Busy => "busy",
            State::Attention => "attention",
            State::Bad => "bad",
        };
        let text = escape::value(text.into().as_bytes());
        Finding { state, rank, text, cure: cure.into() }
    }
}

impl Doctor {
    pub async fn run(self, global: &Global) -> Answer {
        let ui = global.ui();
        let mut found = machine::look(self.data.as_deref()).await;
        match global.target() {
            Err(failure) => found.push(of_failure(State::Attention, &failure)),
            Ok(target) => match session::connect_to(&target.context, target.timeout).await {
                Err(failure) => found.push(of_failure(State::Bad, &failure)),
                Ok(client) => {
                    if let Some(file) = &target.file {
                        session::keep(file, &target.context, &client).await;
                    }
                    found.extend(client.certificate().map(certificate));
                    // In parallel, because each of them times out if the cluster has no quorum.
                    let (cluster, rights, backups) =
                        tokio::join!(cluster(&client), rights(&client), backups(&client));
                    found.extend(cluster.into_iter().chain(rights).chain(backups));
                }
            },
        }
        found.sort_by_key(|finding| std::cmp::Reverse(finding.rank));
        let worst = found.first().map_or(State::Good, |finding| finding.rank);
        ui.show(&found, || in_words(&found), || found[0].state.to_owned())?;
        Ok(if worst >= State::Attention { Exit::No } else { Exit::Done })
    }
}

fn of_failure(rank: State, failure: &Failure) -> Finding {
    let because = failure.because.first().map_or(String::new(), |cause| format!(": {cause}"));
    Finding::new(rank, format!("{}{because}", failure.error), failure.cure.clone())
}

/// The ways to all members, and what the cluster says of itself.
async fn cluster(client: &Client) -> Vec<Finding> {
    let (mut found, mut missing) = (Vec::new(), BTreeSet::new());
    let members = client.members();
    let asked = members.iter().map(|(node, address)| async move {
        let begin = Instant::now();
        (*node, address, client.node_status(*node).await, begin.elapsed())
    });
    for (node, address, answer, took) in futures_util::future::join_all(asked).await {
        let ms = spell::short_ms(took.as_micros() as u64);
        let finding = match answer {
            Err(error) => {
                if matches!(error, Error::Unreachable(_) | Error::TimedOut(_)) {
                    missing.insert(node);
                }
                let cure = format!("is it running there? nomad why node {node}");
                Finding::new(State::Bad, format!("{node} cannot be reached at {address}: {error}"), cure)
            }
            Ok(status) => {
                found.extend(
                    status
                        .nodes
                        .iter()
                        .filter_map(|own| own.transactions.as_ref())
                        .flat_map(|trouble| transactions(node, trouble)),
                );
                match took > SLOW {
                    true => {
                        let cure = format!("nomad why node {node}");
                        Finding::new(State::Attention, format!("{node} answers after {ms} ms"), cure)
                    }
                    false => {
                        Finding::new(State::Good, format!("{node} answers from {address} after {ms} ms"), "")
                    }
                }
            }
        };
        found.push(finding);
    }
    let lost_quorum = probe::lost_quorum(client, &missing);
    if let Some(cause) = &lost_quorum {
        found.insert(0, Finding::new(State::Bad, cause, probe::RECOVER_HINT));
    }
    match client.monitor(MonitorRequest::default()).await {
        Err(_) if lost_quorum.is_some() => {}
        Err(error) => {
            let text = format!("the cluster does not say how it is: {error}");
            found.push(Finding::new(State::Bad, text, "nomad status"));
        }
        Ok(mut told) => {
            let map = told.map.take().unwrap_or(MapReply::default());
            found.extend(clock(told.now_ms));
            let said = Picture::new(&map, &told).remarks.into_iter();
            found.extend(said.map(|remark| Finding::new(remark.state, remark.text, remark.cure)));
        }
    }
    found
}

/// Whether whoever has a certificate may do everything. Who may not know who may do what is surely in no such cluster.
async fn rights(client: &Client) -> Option<Finding> {
    access::list(client).await.ok().filter(|known| !known.enforced)?;
    let text = "rights are not enforced: whoever has a certificate may do everything";
    Some(Finding::new(State::Busy, text, "nomad access enforce --dry-run"))
}

/// That there are none. All else is among the remarks.
async fn backups(client: &Client) -> Option<Finding> {
    let known = schedule::ask(client, Body::Get(BackupsGet {})).await.ok()?;
    let text = "there is no backup: what all nodes lose together is gone";
    known
        .last
        .is_none_or(|last| last.at == 0)
        .then(|| Finding::new(State::Busy, text, "nomad backup now PLACE"))
}

/// Locks that last, and keys that many transactions fight for.
fn transactions(node: NodeId, trouble: &TransactionTrouble) -> Vec<Finding> {
    let mut found = Vec::new();
    for lock in &trouble.old_locks {
        let (shard, held) = (ShardId(lock.shard), spell::span(lock.held_ms));
        let home = Key::from_internal(lock.home.clone()).ok();
        let name =
            lock.by.as_ref().zip(home).map(|(id, home)| TransactionName::new(TxnId::from_wire(id), home));
        let cure = name.map_or(format!("nomad why shard {shard}"), |name| format!("nomad why txn {name}"));
        let text = format!("a transaction has held keys in {shard} for {held}");
        found.push(Finding::new(State::Attention, text, cure));
    }
    if let Ok(key) = Key::from_internal(trouble.key.clone())
        && trouble.of_key >= CONTENDED
    {
        let (aborted, of_key) = (spell::count(trouble.aborted), spell::count(trouble.of_key));
        let text = format!(
            "{aborted} transactions were aborted at {node} in the last minute, {of_key} of them over {}",
            escape::short(key.name(), 60)
        );
        found.push(Finding::new(
            State::Busy,
            text,
            "fewer writers of that key, or several keys in its place",
        ));
    }
    found
}

/// The context's own certificate, after it had the chance to be renewed.
fn certificate(validity: Validity) -> Finding {
    let left_ms = validity.until_ms.saturating_sub(now_ms());
    let text = format!("your certificate is good for {}", spell::short_span(left_ms));
    match picture::certificate(left_ms, validity.life_ms()) {
        State::Good => Finding::new(State::Good, text, ""),
        state => {
            let text = text
                + ", and the cluster does not renew it: it does not know its key, or gave it for a while";
            Finding::new(state, text, "a new one from whoever may give it: nomad user cert NAME")
        }
    }
}

/// This machine's clock against the cluster's.
fn clock(cluster_ms: u64) -> Option<Finding> {
    let off_ms = now_ms().abs_diff(cluster_ms);
    (off_ms > CLOCK_OFF_MS).then(|| {
        let text = format!("this machine's clock is {} from the cluster's", spell::span(off_ms));
        Finding::new(State::Attention, text, "timedatectl")
    })
}

fn in_words(found: &[Finding]) -> String {
    let line = |finding: &Finding| {
        let cure = match finding.cure.as_str() {
            "" => String::new(),
            cure => format!("\n  try: {cure}"),
        };
        format!("{} {}{cure}", finding.rank.sign(), finding.text)
    };
    found.iter().map(line).collect::<Vec<_>>().join("\n")
}
