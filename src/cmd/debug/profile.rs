//! `nomad debug profile`: takes a CPU profile of a running node, and writes it as a flame graph.

use std::path::PathBuf;
use std::time::Duration;

use serde::Serialize;

use super::flame_graph;
use crate::cluster::global::Global;
use crate::cluster::node_arg::NodeArg;
use crate::cluster::session;
use crate::input::path_arg::path_parser;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, OrFail};
use nodenomad_node::serve::PROFILE_MAX;

/// Profile a running node's CPU use and write a flame graph
///
/// The node samples its own call stacks, so its machine needs no tools or privileges. Needs the permission
/// `operate`. A node takes one profile at a time; exits with code 5 if another is in progress.
#[derive(Debug, clap::Args)]
pub struct Profile {
    /// Node ID, name or address, as shown by `node ls`
    node: NodeArg,

    /// How long to sample
    #[arg(long, value_name = "N", default_value_t = 10,
          value_parser = clap::value_parser!(u64).range(1..=PROFILE_MAX.as_secs()))]
    seconds: u64,

    /// File to write; an existing file is replaced [default: profile-NODE.svg, or .folded]
    #[arg(long, value_name = "FILE", value_parser = path_parser())]
    file: Option<PathBuf>,

    /// Write folded stacks, which other flame graph tools read, instead of SVG
    #[arg(long)]
    folded: bool,
}

#[derive(Serialize)]
struct ProfileView {
    node: u64,
    seconds: u64,
    samples: u64,
    dropped: u64,
    file: String,
}

impl Profile {
    pub async fn run(self, global: &Global) -> CommandResult {
        let Profile { node, seconds, file, folded } = self;
        let (ui, client) = (global.ui(), session::connect(global).await?);
        let node = node.id(&client).await?;
        let profile = client.profile(node, Duration::from_secs(seconds)).await;
        let profile = profile.or_fail(|| format!("cannot profile {node}"))?;
        let (samples, dropped) = (flame_graph::samples(&profile), profile.dropped);
        let summary = format!("{samples} CPU samples of {node} in {seconds} s");
        let (content, extension) = match folded {
            true => (flame_graph::folded(&profile), "folded"),
            false => (flame_graph::svg(&profile, &summary), "svg"),
        };
        let path = file.unwrap_or_else(|| format!("profile-{node}.{extension}").into());
        let file = path.display().to_string();
        std::fs::write(&path, content).or_fail(|| format!("cannot write {file}"))?;
        if dropped > 0 {
            ui.warn(&format!("the node's buffer was full, so the last {dropped} samples are missing"));
        }
        let view = ProfileView { node: node.0, seconds, samples, dropped, file: file.clone() };
        ui.show(&view, || format!("wrote {summary} to {file}"), || file.clone())?;
        Ok(Exit::Done)
    }
}
