//! `nomad doctor`: runs health checks and reports the findings, most severe first, each with a hint.
//!
//! It checks this machine (resource limits, socket buffers, disk), the context, connectivity to every member,
//! the cluster's own status, and its capacity. Guarantees: every check runs even if another fails. It changes nothing,
//! except that it creates and removes one small file and, like all commands, refreshes the context. Does not
//! repair anything.

mod machine;

use std::path::PathBuf;
use std::time::Duration;

use nodenomad_admin::findings::Inspector;
use nodenomad_client::Client;
use nodenomad_machine::wall_clock::{SystemWallClock, WallClock};
use nodenomad_net::identity::Validity;
use nodenomad_view::cluster::problems::checks;
use nodenomad_view::probe::{self, Probe};
use nodenomad_view::severity::Severity;
use nodenomad_view::view_model::{self, HealthMessage as Finding, Topic};
use nodenomad_view::{advice, humanize, observation};
use tokio::time::Instant;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::path_arg::path_parser;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, is_denial};

/// A member that takes longer than this to respond is reported as slow.
const SLOW_RESPONSE: Duration = Duration::from_millis(200);
/// The clock offset between this machine and the cluster above which a finding is reported, in milliseconds.
/// The cluster's time has a resolution of one second.
const CLOCK_OFFSET_MAX_MS: u64 = 2000;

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

/// The result of a check of this machine, its context or its connections.
fn local(severity: Severity, text: impl Into<String>, hint: impl Into<String>) -> Finding {
    Finding::new(Topic::Local, severity, text.into(), hint)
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
        findings.sort_by_key(Finding::rank);
        let worst = findings.first().map_or(Severity::Good, |finding| finding.state);
        ui.show(&findings, || render(&findings), || <&str>::from(worst).to_owned())?;
        Ok(if worst >= Severity::Warning { Exit::No } else { Exit::Done })
    }
}

fn failure_finding(severity: Severity, failure: &Failure) -> Finding {
    let because = failure.because.first().map_or(String::new(), |cause| format!(": {cause}"));
    local(severity, format!("{}{because}", failure.error), failure.hint.clone())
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
            // A denial is a response. The finding about the cluster's status names the missing permission.
            Err(error) if !is_denial(error) => {
                let hint = format!("check that the node is running; nomad why node {node}");
                // The error's own text is about the whole cluster.
                let cause = error.cause();
                local(Severity::Bad, format!("{node} cannot be reached at {address}: {cause}"), hint)
            }
            _ if took > SLOW_RESPONSE => {
                let text = format!("{node} responded in {ms} ms, which is slow");
                local(Severity::Warning, text, "nomad node links")
            }
            _ => local(Severity::Good, format!("{node} at {address} responded in {ms} ms"), ""),
        };
        findings.push(finding);
        responses.record(node, answer);
    }
    let responses = responses.ask_peers(client).await;
    // These are newer than the findings that the meta leader relays.
    let mut direct = checks::messages(responses.evidence.iter());
    let lost_quorum = advice::quorum_message(client, &responses).await;
    let is_outage = lost_quorum.is_some();
    direct.extend(lost_quorum.into_iter().chain(responses.reach_message(client)));
    let of_cluster = match observation::after_probe(client, responses).await {
        Err(error) => {
            let failure = Failure::from_client("cannot get the cluster's status", &error);
            let failure = if is_denial(&error) { failure } else { failure.hint("nomad status") };
            findings.extend((!is_outage).then(|| failure_finding(Severity::Bad, &failure)));
            direct
        }
        Ok(mut model) => {
            // The members' own reports are as old as the wait for the missing ones.
            let wall_ms = model.now_ms.saturating_sub(client.time_lead_ms());
            findings.extend(clock(wall_ms).filter(|_| model.health.is_from_leader()));
            findings.extend(model.oldest_scrub.take().filter(|scrub| scrub.state == Severity::Good));
            findings.extend(model.unknown().map(|unknown| local(Severity::Busy, unknown, "")));
            Inspector::default().inspect(client, &mut model, |_| true).await;
            model.add_messages(direct);
            model.messages
        }
    };
    [findings, of_cluster].concat()
}

/// Reports that the client has fallen back to TCP.
fn tunnel(client: &Client) -> Option<Finding> {
    let text = format!("UDP gets no response, so requests go through TCP at {}", client.tunnel_entry()?);
    Some(local(Severity::Busy, text, "for full speed, allow UDP to the addresses in nomad node ls"))
}

/// Checks the expiry of the context's certificate, after automatic renewal has been attempted.
fn certificate(validity: Validity) -> Finding {
    let left_ms = validity.until_ms.saturating_sub(SystemWallClock.now_ms());
    let text = format!("your certificate is valid for {}", humanize::short_duration(left_ms));
    match view_model::certificate_severity(left_ms, validity.lifetime_ms()) {
        Severity::Good => local(Severity::Good, text, ""),
        state => {
            let text = text
                + ", and the cluster does not renew it: its key is not registered, or it was issued for a \
                     limited time";
            local(state, text, "ask an administrator for a new certificate: nomad user cert NAME")
        }
    }
}

/// Compares this machine's clock with the cluster's.
fn clock(cluster_ms: u64) -> Option<Finding> {
    let offset_ms = SystemWallClock.now_ms().abs_diff(cluster_ms);
    (offset_ms > CLOCK_OFFSET_MAX_MS).then(|| {
        let text = format!(
            "this machine's clock differs from the cluster's by {}",
            humanize::format_duration(offset_ms)
        );
        local(Severity::Warning, text, "timedatectl")
    })
}

fn render(findings: &[Finding]) -> String {
    let line = |finding: &Finding| {
        let hint = match finding.hint.as_str() {
            "" => String::new(),
            hint => format!("\n  try: {hint}"),
        };
        format!("{} {}{hint}", finding.state.symbol(), finding.text)
    };
    findings.iter().map(line).collect::<Vec<_>>().join("\n")
}
