//! `nomad node links`: the matrix of round trips between the members, followed by the links that lose heartbeats.

use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, OrFail};
use crate::output::table;
use crate::output::ui::Ui;
use nodenomad_client::Client;
use nodenomad_model::id::NodeId;
use nodenomad_view::escape;
use nodenomad_view::humanize::{short_duration, short_ms};
use nodenomad_view::links::{self, LinkMatrix, LinkState, LinkView};

/// The matrix of more nodes than this does not fit into 80 columns, so each row is summarized.
const GRID_NODES_MAX: usize = 10;
/// At most this many links are listed with their causes.
const LISTED_MAX: usize = 20;

pub async fn show(ui: &Ui, client: &Client) -> CommandResult {
    let matrix =
        links::fetch(client).await.or_fail(|| "cannot get the links between the nodes".to_owned())?;
    let raw = || {
        let line = |link: &LinkView| format!("{} {} {}", link.from, link.to, link.state.word());
        matrix.links.iter().map(line).collect::<Vec<_>>().join("\n")
    };
    ui.show(&matrix, || render(&matrix, ui.columns()), raw)?;
    Ok(if matrix.links.iter().all(|link| link.state == LinkState::Up) { Exit::Done } else { Exit::No })
}

fn render(matrix: &LinkMatrix, columns: Option<u16>) -> String {
    let overview = match matrix.nodes.len() {
        ..=1 => return "a single node has no links".to_owned(),
        2..=GRID_NODES_MAX => grid(matrix, columns),
        _ => summary(matrix, columns),
    };
    format!("{overview}\n{}", losses(matrix, columns))
}

fn name(node: u64) -> String {
    NodeId(node).to_string()
}

fn grid(matrix: &LinkMatrix, columns: Option<u16>) -> String {
    let names: Vec<String> = matrix.nodes.iter().map(|node| format!(">{}", name(*node))).collect();
    let header: Vec<&str> = std::iter::once("FROM").chain(names.iter().map(String::as_str)).collect();
    let cell = |link: Option<&LinkView>| match link.map(|link| (link.state, link.round_trip_us)) {
        None => "-".to_owned(),
        Some((LinkState::Unknown, _)) => "?".to_owned(),
        Some((_, Some(us))) => short_ms(us),
        Some((state, None)) => state.word().to_owned(),
    };
    let row = |(from, links): (u64, &[LinkView])| -> Vec<String> {
        let cells = matrix.nodes.iter().map(|to| cell(links.iter().find(|link| link.to == *to)));
        std::iter::once(name(from)).chain(cells).collect()
    };
    table::render(columns, &header, matrix.rows().map(row).collect())
        + "round trips in ms; ? means no report\n"
}

fn summary(matrix: &LinkMatrix, columns: Option<u16>) -> String {
    let row = |(from, links): (u64, &[LinkView])| {
        let count = |state: LinkState| links.iter().filter(|link| link.state == state).count().to_string();
        let mut times: Vec<(u64, u64)> =
            links.iter().filter_map(|link| Some((link.round_trip_us?, link.to))).collect();
        times.sort_unstable();
        vec![
            name(from),
            count(LinkState::Up),
            count(LinkState::Down),
            count(LinkState::Unknown),
            short_ms(times.get(times.len() / 2).map_or(0, |(us, _)| *us)),
            short_ms(times.last().map_or(0, |(us, _)| *us)),
            times.last().map_or_else(|| "-".to_owned(), |(_, to)| name(*to)),
        ]
    };
    let header = ["FROM", ">UP", ">DOWN", ">UNKNOWN", ">MEDIAN MS", ">MAX MS", "FARTHEST"];
    table::render(columns, &header, matrix.rows().map(row).collect())
}

/// Lists the down links, and then the others with losses.
fn losses(matrix: &LinkMatrix, columns: Option<u16>) -> String {
    let mut lossy: Vec<&LinkView> = matrix.links.iter().filter(|link| link.lost > 0).collect();
    if lossy.is_empty() {
        return String::new();
    }
    // The many links to a node that has not reported must not hide a broken link between two running nodes.
    let silent = matrix.rows().filter(|(_, links)| links.iter().all(|link| link.state == LinkState::Unknown));
    let silent: Vec<u64> = silent.map(|(node, _)| node).collect();
    lossy.sort_by_key(|link| (link.state != LinkState::Down, silent.contains(&link.to)));
    let row = |link: &&LinkView| {
        vec![
            name(link.from),
            name(link.to),
            link.down_ms.map_or_else(|| "up".to_owned(), |ms| format!("down {}", short_duration(ms))),
            format!("{}%", link.lost),
            escape::value(link.cause.as_deref().unwrap_or_default().as_bytes()),
        ]
    };
    let rows = lossy.iter().take(LISTED_MAX).map(row).collect();
    let listed = table::render(columns, &["FROM", "TO", "STATE", ">LOST", "CAUSE"], rows);
    match lossy.len().saturating_sub(LISTED_MAX) {
        0 => listed,
        more => format!("{listed}{more} more: nomad node links -o json\n"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodenomad_net::wire::{Link, LinkEvidence, NodeEvidence, NodeStatus};

    /// The lines for a cluster in which every link of n1 is down, with single spaces.
    fn lines(count: u64) -> Vec<String> {
        let links: Vec<Link> = (1..=count).map(|node| Link { node, round_trip_us: 100 * node }).collect();
        let status = |node| NodeStatus { node, links: links.clone(), ..NodeStatus::default() };
        let statuses: Vec<NodeStatus> = (1..count).map(status).collect();
        let down = |node| LinkEvidence {
            node,
            is_down: true,
            for_ms: 7000,
            lost: 14,
            cause: "why".to_owned(),
            observed_ms: 0,
        };
        let evidence =
            [NodeEvidence { node: 1, links: (2..=count).map(down).collect(), ..NodeEvidence::default() }];
        let matrix = LinkMatrix::new((1..=count).collect(), &statuses.iter().collect::<Vec<_>>(), &evidence);
        let text = render(&matrix, None);
        assert!(text.lines().all(|line| line.len() <= 80), "{text}");
        text.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect()
    }

    #[test]
    fn small_cluster_has_a_grid_and_a_large_one_has_a_summary() {
        let small = lines(3);
        assert_eq!(small[..4], ["FROM n1 n2 n3", "n1 - down down", "n2 0.1 - 0.3", "n3 ? ? -"]);
        assert_eq!(small[7], "n1 n2 down 7s 14% why");
        assert!(lines(GRID_NODES_MAX as u64)[0].ends_with("n10"));
        let large = lines(100);
        assert_eq!(large[1..3], ["n1 0 99 0 - - -", "n2 99 0 0 5.1 10 n100"]);
        assert_eq!(large.last().unwrap(), "79 more: nomad node links -o json");
    }
}
