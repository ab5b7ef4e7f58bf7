//! `nomad debug slow`: shows the slow-request logs of all nodes, merged by time.

use nodenomad_admin::slow_requests::{self, Selection};
use nodenomad_model::data::key::{Database, Key};
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::requests::trace_parent::parse_trace_id;
use nodenomad_net::wire::SlowRequest;
use nodenomad_node::counters::slow_log::RECORDS_MAX;
use nodenomad_view::escape::{self, JsonKey};
use serde::Serialize;

use crate::cluster::global::Global;
use crate::cluster::node_arg::NodeArg;
use crate::cluster::session;
use crate::output::exit::Exit;
use crate::output::failure::CommandResult;
use crate::output::format;

/// The table omits stages that took less than this percentage of a request's time.
const SHOWN_PERCENT_MIN: u64 = 5;
const KEY_COLUMNS: usize = 32;

/// Show slow and traced requests, and where they spent their time
///
/// Each node keeps its last 1,000 reads and writes that took longer than the setting slow_ms, or that were sent
/// with --trace or a traceparent header. Needs the permission `monitor`. Keys are shown only if you can read them.
#[derive(Debug, clap::Args)]
pub struct Slow {
    /// Show only the requests that this node received [default: all nodes]
    node: Option<NodeArg>,

    /// Number of requests to show; the newest are chosen
    #[arg(short = 'n', long, value_name = "N", default_value_t = RECORDS_MAX as u32,
          value_parser = clap::value_parser!(u32).range(1..=RECORDS_MAX as i64))]
    lines: u32,

    /// Show only the requests of this trace
    #[arg(long, value_name = "ID", value_parser = trace_id)]
    trace_id: Option<u128>,
}

#[derive(Serialize)]
struct RequestView {
    time: String,
    node: u64,
    id: String,
    operation: String,
    shard: Option<u64>,
    caller: String,
    from: String,
    result: String,
    bytes: u64,
    #[serde(flatten)]
    key: Option<JsonKey>,
    #[serde(skip_serializing_if = "Option::is_none")]
    database: Option<u8>,
    total_us: u64,
    slowest: String,
    stages: Vec<StageView>,
    follower_fsync_us: Option<u64>,
    log_index: Option<u64>,
    trace_id: Option<String>,
    #[serde(skip)]
    short_key: String,
}

#[derive(Serialize)]
struct StageView {
    name: String,
    duration_us: u64,
}

impl Slow {
    pub async fn run(self, global: &Global) -> CommandResult {
        let (ui, client) = (global.ui(), &session::connect(global).await?);
        let node = NodeArg::optional(self.node, client).await?;
        let selection = Selection { node, limit: self.lines, trace_id: self.trace_id };
        let records = ui.warned(slow_requests::list(client, selection).await?);
        let views: Vec<RequestView> = records.into_iter().map(view).collect();
        let header = ["TIME", "NODE", "OPERATION", "SHARD", "CALLER", "KEY", "RESULT", ">MS", "STAGES (MS)"];
        ui.list(&views, &header, row, |view| format!("{} {} {}", view.id, view.total_us, view.slowest))?;
        Ok(Exit::Done)
    }
}

fn trace_id(text: &str) -> Result<u128, String> {
    parse_trace_id(text).ok_or_else(|| "expected 32 lower-case hexadecimal digits".to_owned())
}

fn view((node, record): (NodeId, SlowRequest)) -> RequestView {
    let key = Key::from_internal(record.key).ok();
    let slowest = record.stages.iter().max_by_key(|stage| stage.duration_us).map(|stage| stage.name.clone());
    let stages = record.stages.into_iter().map(|it| StageView { name: it.name, duration_us: it.duration_us });
    let trace_id = <[u8; 16]>::try_from(&record.trace_id[..]).ok().map(u128::from_be_bytes);
    RequestView {
        time: format::datetime(record.received_us / 1000),
        node: node.0,
        id: format!("{:016x}", record.id),
        operation: record.operation,
        shard: Some(record.shard).filter(|shard| *shard != 0),
        caller: record.caller,
        from: record.from,
        result: record.result,
        bytes: record.bytes,
        key: key.as_ref().map(|key| JsonKey::new(key.name())),
        database: key.as_ref().and_then(Key::database).map(Database::number),
        total_us: record.total_us,
        slowest: slowest.unwrap_or_default(),
        stages: stages.collect(),
        follower_fsync_us: Some(record.follower_fsync_us).filter(|us| *us != 0),
        log_index: Some(record.entry_index).filter(|index| *index != 0),
        trace_id: trace_id.map(|id| format!("{id:032x}")),
        short_key: key.map_or("-".to_owned(), |key| escape::short(key.name(), KEY_COLUMNS)),
    }
}

fn row(view: &RequestView) -> Vec<String> {
    let ms = |us: u64| format!("{:.1}", us as f64 / 1000.0);
    let is_large = |stage: &&StageView| stage.duration_us * 100 >= view.total_us * SHOWN_PERCENT_MIN;
    let stages = view.stages.iter().filter(is_large).map(|it| format!("{} {}", it.name, ms(it.duration_us)));
    vec![
        view.time.clone(),
        NodeId(view.node).to_string(),
        view.operation.clone(),
        view.shard.map_or("-".to_owned(), |shard| ShardId(shard).to_string()),
        escape::cell(view.caller.as_bytes()),
        view.short_key.clone(),
        view.result.clone(),
        ms(view.total_us),
        stages.collect::<Vec<_>>().join(", "),
    ]
}
