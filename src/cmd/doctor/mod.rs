//! `nomad doctor`: runs health checks and reports the findings, most severe first, each with a hint.
//!
//! It checks this machine (resource limits, socket buffers, disk), the context, connectivity to every member,
//! the cluster's own status, and its capacity. Guarantees: every check runs even if another fails. It changes nothing,
//! except that it creates and removes one small file and, like all commands, refreshes the context. Does not
//! repair anything.

mod machine;

use std::path::PathBuf;
use std::time::Duration;

use nodenomad_client::Client;
use nodenomad_model::data::key::Key;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::shard::txn::{TransactionName, TxnId};
use nodenomad_net::identity::Validity;
use nodenomad_net::transport::quic::now_ms;
use nodenomad_net::wire::TransactionContention;
use nodenomad_tui::theme::Severity;
use nodenomad_view::cluster::problems::checks;
use nodenomad_view::probe::{self, Probe};
use nodenomad_view::{advice, capacity, escape, humanize, observation, view_model};
use serde::Serialize;
use tokio::time::Instant;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::path_arg::path_parser;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};

/// A member that takes longer than this to respond is reported as slow.
const SLOW_RESPONSE: Duration = Duration::from_millis(200);
/// The clock offset between this machine and the cluster above which a finding is reported, in milliseconds.
/// The cluster's time has a resolution of one second.
const CLOCK_OFFSET_MAX_MS: u64 = 2000;
/// A key is reported as contended if it caused this many transaction aborts in one minute.
const CONTENDED_ABORTS_MIN: u64 = 100;

/// Diagnose problems on this machine and in the cluster
///
/// Lists the most severe findings first, each with a suggested fix. Exits with code 1 if a finding needs
/// attention.
#[derive(Debug, clap::Args)]
pub struct Doctor {
    /// Existing or planned data directory, used to measure disk latency [default: the temporary directory]
    #[arg(long, value_name = "DIR", value_parser = path_parser())]
    data: Option<PathBuf>,
}

/// The result of one check.
#[derive(Clone, Debug, Serialize)]
pub struct Finding {
    /// `good`, `busy`, `attention` or `bad`.
    state: &'static str,
    #[serde(skip)]
    rank: Severity,
    text: String,
    #[serde(rename = "try", skip_serializing_if = "String::is_empty")]
    hint: String,
}

impl Finding {
    pub fn new(severity: Severity, text: impl Into<String>, hint: impl Into<String>) -> Finding {
        let state = match severity {
            Severity::Good => "good",
            Severity::Busy => "busy",
            Severity::Warning => "attention",
            Severity::Bad => "bad",
        };
        let text = escape::value(text.into().as_bytes());
        Finding { state, rank: severity, text, hint: hint.into() }
    }
}

impl Doctor {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        let mut findings = machine::check(self.data.as_deref()).await;
        match global.target() {
            Err(failure) => findings.push(failure_finding(Severity::Warning, &failure)),
            Ok(target) => match session::connect_to(&target.context, target.timeout).await {
                Err(failure) => findings.push(failure_finding(Severity::Bad, &failure)),
                Ok(client) => {
                    if let Some(file) = &target.file {
                        session::update_context_file(file, &target.context, &client).await;
                    }
                    findings.extend(client.certificate().map(certificate));
                    let of_cluster = cluster(&client, target.timeout.min(probe::TIMEOUT)).await;
                    findings.extend(tunnel(&client).into_iter().chain(of_cluster));
                }
            },
        }
        findings.sort_by_key(|finding| std::cmp::Reverse(finding.rank));
        let worst = findings.first().map_or(Severity::Good, |finding| finding.rank);
        ui.show(&findings, || render(&findings), || findings[0].state.to_owned())?;
        Ok(if worst >= Severity::Warning { Exit::No } else { Exit::Done })
    }
}

fn failure_finding(severity: Severity, failure: &Failure) -> Finding {
    let because = failure.because.first().map_or(String::new(), |cause| format!(": {cause}"));
    Finding::new(severity, format!("{}{because}", failure.error), failure.hint.clone())
}

/// Checks that every member responds within `member_timeout`, and checks the cluster's status and configuration.
async fn cluster(client: &Client, member_timeout: Duration) -> Vec<Finding> {
    let (mut findings, mut responses) = (Vec::new(), Probe::default());
    let members = client.members();
    let prober = &client.with_timeout(member_timeout);
    let requests = members.iter().map(|(node, address)| async move {
        let begin = Instant::now();
        (*node, address, prober.node_status_with_details(*node).await, begin.elapsed())
    });
    for (node, address, answer, took) in futures_util::future::join_all(requests).await {
        let ms = humanize::short_ms(took.as_micros() as u64);
        let finding = match &answer {
            Err(error) => {
                let hint = format!("check that the node is running; nomad why node {node}");
                // The error's own text is about the whole cluster.
                let cause = error.cause();
                Finding::new(Severity::Bad, format!("{node} cannot be reached at {address}: {cause}"), hint)
            }
            Ok((status, _)) => {
                findings.extend(
                    status
                        .nodes
                        .iter()
                        .filter_map(|own| own.transactions.as_ref())
                        .flat_map(|problems| transactions(node, problems)),
                );
                match took > SLOW_RESPONSE {
                    true => {
                        let hint = format!("nomad why node {node}");
                        Finding::new(
                            Severity::Warning,
                            format!("{node} responded in {ms} ms, which is slow"),
                            hint,
                        )
                    }
                    false => {
                        Finding::new(Severity::Good, format!("{node} at {address} responded in {ms} ms"), "")
                    }
                }
            }
        };
        findings.push(finding);
        responses.record(node, answer);
    }
    let responses = responses.ask_peers(client).await;
    let out_of_reach = responses.reach_message(client);
    if let Some(message) = &out_of_reach {
        findings.insert(0, Finding::new(message.state, &message.text, &message.hint));
    }
    let (lost_quorum, hint) = advice::quorum_loss(client, &responses).await.unzip();
    if let Some(cause) = &lost_quorum {
        findings.insert(0, Finding::new(Severity::Bad, cause, hint.unwrap_or_default()));
    }
    // These are newer than the findings that the meta leader relays.
    let checked = checks::messages(responses.evidence.iter());
    findings.extend(checked.iter().map(|it| Finding::new(it.state, &it.text, &it.hint)));
    // Without a quorum, no leader can be elected, so these checks do not wait for one.
    let brief = client.with_timeout(SLOW_RESPONSE);
    let checker = if responses.has_meta_majority(client) { client } else { &brief };
    let (observed, placement, permissions, backups) = tokio::join!(
        observation::after_probe(client, responses),
        placement(checker),
        permissions(checker),
        backups(checker)
    );
    match observed {
        Err(_) if lost_quorum.is_some() => {}
        Err(error) => {
            let text = format!("cannot get the cluster's status: {error}");
            findings.push(Finding::new(Severity::Bad, text, "nomad status"));
        }
        Ok(mut model) => {
            // The members' own reports are as old as the wait for the missing ones.
            let wall_ms = model.now_ms.saturating_sub(client.time_lead_ms());
            findings.extend(clock(wall_ms).filter(|_| model.health.is_from_leader()));
            model.messages.retain(|remark| out_of_reach.as_ref() != Some(remark));
            model.messages.retain(|remark| lost_quorum.as_ref() != Some(&remark.text));
            model.messages.retain(|remark| checked.iter().all(|known| known.topic != remark.topic));
            let (trends, hot_spots) =
                tokio::join!(capacity::trends(client, &model), capacity::hot_spots(client, &model, |_| true));
            let forecasts = [capacity::forecasts(&model, &trends), capacity::balancing(&model)].concat();
            let remarks =
                model.messages.into_iter().chain(model.oldest_scrub).chain(forecasts).chain(hot_spots);
            findings.extend(remarks.map(|remark| Finding::new(remark.state, remark.text, remark.hint)));
        }
    }
    placement.into_iter().chain(findings).chain(permissions).chain(backups).collect()
}

/// Reports that the client has fallen back to TCP.
fn tunnel(client: &Client) -> Option<Finding> {
    let text = format!("UDP gets no response, so requests go through TCP at {}", client.tunnel_entry()?);
    Some(Finding::new(Severity::Busy, text, "for full speed, allow UDP to the addresses in nomad node ls"))
}

/// Reports the classes whose placement the nodes do not satisfy.
async fn placement(client: &Client) -> Vec<Finding> {
    let warnings = nodenomad_admin::classes::placement(client, 0).await.unwrap_or_default().warnings;
    warnings.into_iter().map(|warning| Finding::new(Severity::Warning, warning.text, warning.hint)).collect()
}

/// Reports if permissions are not enforced. If the caller is not allowed to list users, they must be
/// enforced.
async fn permissions(client: &Client) -> Option<Finding> {
    nodenomad_admin::access::directory(client).await.ok().filter(|reply| !reply.enforced)?;
    let text = "permissions are not enforced: every certificate has full access";
    Some(Finding::new(Severity::Busy, text, "nomad access enforce --dry-run"))
}

/// Reports if there is no backup. The cluster's own status covers all other backup problems.
async fn backups(client: &Client) -> Option<Finding> {
    let reply = nodenomad_admin::backups::status(client).await.ok()?;
    let text = "there is no backup: if all replicas are lost, the data cannot be recovered";
    reply
        .last
        .is_none_or(|last| last.at == 0)
        .then(|| Finding::new(Severity::Busy, text, "nomad backup now LOCATION"))
}

/// Reports long-held locks and contended keys.
fn transactions(node: NodeId, problems: &TransactionContention) -> Vec<Finding> {
    let mut findings = Vec::new();
    for lock in &problems.old_locks {
        let (shard, held) = (ShardId(lock.shard), humanize::format_duration(lock.held_ms));
        let primary = Key::from_internal(lock.home.clone()).ok();
        let name = lock
            .by
            .as_ref()
            .zip(primary)
            .map(|(id, primary)| TransactionName::new(TxnId::from_wire(id), primary));
        let hint = name.map_or(format!("nomad why shard {shard}"), |name| format!("nomad why txn {name}"));
        let text = format!("a transaction has held locks in {shard} for {held}");
        findings.push(Finding::new(Severity::Warning, text, hint));
    }
    if let Ok(key) = Key::from_internal(problems.key.clone())
        && problems.of_key >= CONTENDED_ABORTS_MIN
    {
        let (aborted, of_key) = (humanize::count(problems.aborted), humanize::count(problems.of_key));
        let text = format!(
            "{aborted} transactions were aborted on {node} in the last minute, {of_key} of them by \
             conflicts on {}",
            escape::short(&key.display_name(), 60)
        );
        findings.push(Finding::new(
            Severity::Busy,
            text,
            "reduce concurrent writes to that key, or split it into several keys",
        ));
    }
    findings
}

/// Checks the expiry of the context's certificate, after automatic renewal has been attempted.
fn certificate(validity: Validity) -> Finding {
    let left_ms = validity.until_ms.saturating_sub(now_ms());
    let text = format!("your certificate is valid for {}", humanize::short_duration(left_ms));
    match view_model::certificate_severity(left_ms, validity.lifetime_ms()) {
        Severity::Good => Finding::new(Severity::Good, text, ""),
        state => {
            let text = text
                + ", and the cluster does not renew it: its key is not registered, or it was issued for a \
                     limited time";
            Finding::new(state, text, "ask an administrator for a new certificate: nomad user cert NAME")
        }
    }
}

/// Compares this machine's clock with the cluster's.
fn clock(cluster_ms: u64) -> Option<Finding> {
    let offset_ms = now_ms().abs_diff(cluster_ms);
    (offset_ms > CLOCK_OFFSET_MAX_MS).then(|| {
        let text = format!(
            "this machine's clock differs from the cluster's by {}",
            humanize::format_duration(offset_ms)
        );
        Finding::new(Severity::Warning, text, "timedatectl")
    })
}

fn render(findings: &[Finding]) -> String {
    let line = |finding: &Finding| {
        let hint = match finding.hint.as_str() {
            "" => String::new(),
            hint => format!("\n  try: {hint}"),
        };
        format!("{} {}{hint}", finding.rank.symbol(), finding.text)
    };
    findings.iter().map(line).collect::<Vec<_>>().join("\n")
}
