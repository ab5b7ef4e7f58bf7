//! Draws a small graph in the terminal, as trees of the edges by which a breadth-first search reaches each vertex.
//!
//! Every edge appears once. An edge to a vertex that is drawn elsewhere ends in `↑`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use nodenomad_graph::EdgeId;
use nodenomad_view::escape;

use crate::output::failure::Failure;

/// The maximum number of vertices and edges in a drawing.
pub const DRAWN_MAX: usize = 200;
/// The maximum width of an ID or an edge type in a drawing.
const NAME_COLUMNS: usize = 40;

#[derive(Default)]
pub struct Drawing {
    /// The candidates for the roots of trees, in order of preference.
    vertices: Vec<String>,
    edges: Vec<EdgeId>,
}

/// For each vertex, the edges that are drawn below it, each with whether its other end is expanded there.
type Branches<'d> = BTreeMap<&'d str, Vec<(&'d EdgeId, bool)>>;

impl Drawing {
    pub fn add_vertex(&mut self, id: &str) -> Result<(), Failure> {
        if !self.vertices.iter().any(|known| known == id) {
            self.vertices.push(id.to_owned());
        }
        self.check_size()
    }

    pub fn add_edge(&mut self, edge: &EdgeId) -> Result<(), Failure> {
        if !self.edges.contains(edge) {
            self.edges.push(edge.clone());
        }
        self.check_size()
    }

    fn check_size(&self) -> Result<(), Failure> {
        match self.vertices.len().max(self.edges.len()) > DRAWN_MAX {
            true => Err(Failure::usage("the result is too large to draw")
                .because(format!("a drawing has at most {DRAWN_MAX} vertices or edges"))
                .hint("add a limit, or omit --draw")),
            false => Ok(()),
        }
    }

    pub fn render(&self) -> String {
        let (mut seen, mut drawn) = (BTreeSet::new(), BTreeSet::new());
        let (mut branches, mut text) = (Branches::new(), String::new());
        for root in self.vertices.iter().chain(self.edges.iter().map(|edge| &edge.from)) {
            if !seen.insert(root.as_str()) {
                continue;
            }
            let mut queue = VecDeque::from([root.as_str()]);
            while let Some(id) = queue.pop_front() {
                for edge in
                    self.edges.iter().filter(|edge| (edge.from == id || edge.to == id) && drawn.insert(*edge))
                {
                    let is_new = seen.insert(edge.other_end(id));
                    branches.entry(id).or_default().push((edge, is_new));
                    queue.extend(is_new.then(|| edge.other_end(id)));
                }
            }
            text += &format!("{}\n", name(root));
            draw_below(root, "", &branches, &mut text);
        }
        text
    }
}

fn draw_below(id: &str, indent: &str, branches: &Branches<'_>, text: &mut String) {
    let below = branches.get(id).map_or(&[][..], Vec::as_slice);
    for (index, (edge, is_expanded)) in below.iter().enumerate() {
        let (corner, continuation) = if index + 1 == below.len() { ('└', ' ') } else { ('├', '│') };
        let (left, right) = if edge.from == id { ("─", "─▶") } else { ("◀─", "─") };
        let (edge_type, other) = (name(&edge.edge_type), edge.other_end(id));
        let mark = if *is_expanded { "" } else { " ↑" };
        *text += &format!("{indent}{corner}{left} {edge_type} {right} {}{mark}\n", name(other));
        if *is_expanded {
            draw_below(other, &format!("{indent}{continuation}  "), branches, text);
        }
    }
}

fn name(text: &str) -> String {
    escape::short(text.as_bytes(), NAME_COLUMNS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_edge_is_drawn_once() {
        let mut drawing = Drawing::default();
        drawing.add_vertex("a").unwrap();
        drawing.add_vertex("\x1b").unwrap();
        for (from, to) in [("a", "b"), ("c", "a"), ("b", "c"), ("b", "d"), ("a", "b")] {
            drawing.add_edge(&EdgeId::new(from, "t", to)).unwrap();
        }
        let expected = "a\n├─ t ─▶ b\n│  ├─ t ─▶ c ↑\n│  └─ t ─▶ d\n└◀─ t ─ c\n\\x1b\n";
        assert_eq!(drawing.render(), expected);
    }

    #[test]
    fn a_large_result_is_refused() {
        let mut drawing = Drawing::default();
        (0..DRAWN_MAX).for_each(|n| drawing.add_vertex(&n.to_string()).unwrap());
        assert!(drawing.add_vertex("more").is_err());
    }
}
