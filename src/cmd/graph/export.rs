//! `nomad graph export`: prints a snapshot of a graph, first its vertices and then its edges.

use futures_util::TryStreamExt;

use super::arguments::SnapshotArgs;
use super::failures::OrGraphFail;
use super::files::graphml_writer::GraphmlWriter;
use super::files::property::PropertyTypes;
use super::files::writer::{FileFormat, Writer};
use super::printing::with_progress;
use crate::cluster::global::Global;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::ui::Ui;
use nodenomad_graph::{Element, GraphSnapshot};

/// Print all vertices and edges of a graph, as of one snapshot
///
/// `nomad graph import` reads each format back without loss. In CSV, text that a spreadsheet would run as a formula
/// gets a leading apostrophe.
#[derive(Debug, clap::Args)]
pub struct Export {
    /// File format
    #[arg(long, value_enum, default_value = "jsonl")]
    format: FileFormat,
    /// Print only the vertices or only the edges
    #[arg(long, value_enum, value_name = "KIND")]
    only: Option<Kind>,
    #[command(flatten)]
    snapshot: SnapshotArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Kind {
    Vertices,
    Edges,
}

impl Export {
    pub async fn run(self, global: &Global) -> CommandResult {
        let (ui, snapshot) = (global.ui(), self.snapshot.open(global).await?);
        let export = self.print(&ui, &snapshot);
        // The progress line and the output would overwrite each other.
        if ui.stdout_is_terminal() { export.await } else { with_progress(&ui, &snapshot, export).await }
    }

    async fn print(&self, ui: &Ui, snapshot: &GraphSnapshot) -> CommandResult {
        let mut types = PropertyTypes::default();
        if self.format != FileFormat::Jsonl {
            let check = |element: &Element| {
                if self.format == FileFormat::Graphml {
                    GraphmlWriter::check(element)?;
                }
                types.add(element)
            };
            for_each(snapshot, self.only, check).await?;
        }
        let (writer, mut out) = (Writer::new(self.format, types), ui.out());
        out.write(writer.header()?.as_bytes())?;
        for kind in [Kind::Vertices, Kind::Edges]
            .into_iter()
            .filter(|kind| self.only.is_none_or(|only| only == *kind))
        {
            for_each(snapshot, Some(kind), |element| out.write(writer.element(element)?.as_bytes())).await?;
        }
        out.write(writer.footer().as_bytes())?;
        out.flush().map(|()| Exit::Done)
    }
}

async fn for_each(
    snapshot: &GraphSnapshot,
    only: Option<Kind>,
    mut visit: impl FnMut(&Element) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut elements = snapshot.elements();
    while let Some(element) = elements.try_next().await.or_graph_fail("the export is incomplete")? {
        let kind = if matches!(element, Element::Vertex(_)) { Kind::Vertices } else { Kind::Edges };
        if only.is_none_or(|only| only == kind) {
            visit(&element)?;
        }
    }
    Ok(())
}
