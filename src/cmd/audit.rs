//! `nomad audit`: shows the audit log of denied requests, logins and administrative changes.
//!
//! Each node logs the requests that it received. This command merges the logs by time.

use nodenomad_model::wording;
use nodenomad_node::features::audit::READ_LINES_MAX;
use nodenomad_view::audit::{self, MergedLog};
use nodenomad_view::escape;
use serde_json::Value;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};

/// Show the audit log of denials, logins and changes
///
/// Prints the most recent entries from all nodes, oldest first. Each node keeps its complete log in
/// DIR/audit.
#[derive(Debug, clap::Args)]
pub struct Audit {
    /// Number of entries to show
    #[arg(
        short = 'n',
        long = "lines",
        value_name = "N",
        default_value_t = READ_LINES_MAX as u32,
        value_parser = clap::value_parser!(u32).range(1..=READ_LINES_MAX as i64)
    )]
    lines: u32,
}

impl Audit {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        let client = session::connect(global).await?;
        let MergedLog { lines, missing, .. } = audit::fetch(&client, self.lines).await;
        let mut first_failure = None;
        for (node, error) in missing {
            let failure = Failure::from_client(format!("cannot read the audit log of {node}"), &error);
            ui.warn(&failure.one_line());
            first_failure.get_or_insert(failure);
        }
        if let Some(failure) = first_failure.filter(|_| lines.is_empty()) {
            return Err(failure);
        }
        let last = &lines[lines.len().saturating_sub(self.lines as usize)..];
        ui.list(last, &["TIME", "NODE", "WHO", "WHAT", "RESULT", "FROM"], row, Value::to_string)?;
        Ok(Exit::Done)
    }
}

/// Formats an entry as a table row, with control characters escaped.
fn row(line: &Value) -> Vec<String> {
    let field = |name: &str| escape::cell(field(line, name).as_bytes());
    let counted = match &line["times"] {
        Value::Number(times) => format!("counted: {times}"),
        _ => field("result"),
    };
    let lost = line["lost"]
        .as_u64()
        .map(|lost| format!(" ({} lost before this)", wording::counted(lost, "line was", "lines were")));
    vec![
        field("time"),
        format!("n{}", line["node"]),
        field("who"),
        field("what") + &lost.unwrap_or_default(),
        counted,
        field("address"),
    ]
}

fn field(line: &Value, name: &str) -> String {
    line[name].as_str().unwrap_or_default().to_owned()
}
