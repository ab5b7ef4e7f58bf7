//! Compares the records of an import with each other, in bounded memory.
//!
//! It finds the records that repeat an earlier one, and the ends of edges that the import does not define. All vertices
//! must be added before the first end, so that an ID whose first occurrence is an end has no vertex.

use crate::input::duplicates::Duplicates;
use crate::input::json_values::ValuePosition;
use crate::input::spool::temporary_failure;
use crate::output::failure::Failure;
use nodenomad_graph::EdgeId;
use nodenomad_model::wording::counted;
use nodenomad_view::escape;

/// The position of a record. `file` is an index into the files of the import.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Location {
    pub file: usize,
    pub line: u64,
}

pub struct References {
    /// The IDs of vertices, followed by the ends of edges.
    ids: Duplicates,
    edges: Duplicates,
    repeated_vertices: Repetitions,
    repeated_edges: Repetitions,
}

/// The records of one kind that repeat an earlier one.
#[derive(Default)]
struct Repetitions {
    count: u64,
    /// The earliest such record, the record that it repeats, and their identity.
    example: Option<(Location, Location, Vec<u8>)>,
}

/// Marks the position of an end, in the field that an import of graphs does not otherwise need.
const END: u64 = 1;

impl Location {
    fn of(position: ValuePosition) -> Location {
        Location { file: position.number as usize, line: position.line }
    }

    fn position(self, mark: u64) -> ValuePosition {
        ValuePosition { number: self.file as u64, line: self.line, on_line: mark }
    }

    pub fn describe(self, files: &[&str]) -> String {
        format!("{}, line {}", files[self.file], self.line)
    }
}

impl Repetitions {
    fn add(&mut self, identity: &[u8], first: ValuePosition, again: ValuePosition) {
        if again.on_line == END {
            return;
        }
        self.count += 1;
        if self.example.as_ref().is_none_or(|(earliest, ..)| Location::of(again) < *earliest) {
            self.example = Some((Location::of(again), Location::of(first), identity.to_vec()));
        }
    }

    fn require_none(&self, files: &[&str], summary: &str, hint: &str) -> Result<(), Failure> {
        let Some((again, first, identity)) = &self.example else { return Ok(()) };
        // Only the identity of an edge has NUL characters. Its rank is not shown.
        let parts: Vec<String> =
            identity.split(|byte| *byte == 0).take(3).map(|it| escape::short(it, 20)).collect();
        let (first, again) = (first.describe(files), again.describe(files));
        Err(Failure::usage(format!("{summary}; nothing was imported"))
            .because(format!("`{}` is in {first}, and in {again}", parts.join(" ")))
            .hint(hint))
    }
}

impl References {
    /// Each of the two searches uses about `memory_bytes`, and temporary files for the rest.
    pub fn new(memory_bytes: usize) -> References {
        References {
            ids: Duplicates::new(memory_bytes),
            edges: Duplicates::new(memory_bytes),
            repeated_vertices: Repetitions::default(),
            repeated_edges: Repetitions::default(),
        }
    }

    pub fn add_vertex(&mut self, id: &str, location: Location) -> Result<(), Failure> {
        self.add_id(id, location.position(0))
    }

    pub fn add_ends(&mut self, edge: &EdgeId, location: Location) -> Result<(), Failure> {
        self.add_id(&edge.from, location.position(END))?;
        self.add_id(&edge.to, location.position(END))
    }

    fn add_id(&mut self, id: &str, position: ValuePosition) -> Result<(), Failure> {
        let repeated = &mut self.repeated_vertices;
        let added = self.ids.add(id.into(), position, &mut |id, first, again| repeated.add(id, first, again));
        added.map_err(temporary_failure)
    }

    pub fn add_edge(&mut self, edge: &EdgeId, location: Location) -> Result<(), Failure> {
        let identity = format!("{}\0{}\0{}\0{}", edge.from, edge.edge_type, edge.to, edge.rank).into_bytes();
        let repeated = &mut self.repeated_edges;
        let added = self
            .edges
            .add(identity, location.position(0), &mut |id, first, again| repeated.add(id, first, again));
        added.map_err(temporary_failure)
    }

    /// Returns further ends that no vertex of the import has, each with its first edge. Returns `None` when all records
    /// have been compared.
    pub async fn next_undefined(&mut self) -> Result<Option<Vec<(String, Location)>>, Failure> {
        let repeated = &mut self.repeated_vertices;
        let distinct = self.ids.next_distinct(&mut |id, first, again| repeated.add(id, first, again)).await;
        if let Some(distinct) = distinct.map_err(temporary_failure)? {
            let ends = distinct.into_iter().filter(|(_, first)| first.on_line == END);
            let ends =
                ends.map(|(id, first)| (String::from_utf8_lossy(&id).into_owned(), Location::of(first)));
            return Ok(Some(ends.collect()));
        }
        let repeated = &mut self.repeated_edges;
        let mut report =
            |id: &[u8], first: ValuePosition, again: ValuePosition| repeated.add(id, first, again);
        while self.edges.next_distinct(&mut report).await.map_err(temporary_failure)?.is_some() {}
        Ok(None)
    }

    /// Refuses repeated records. All are known once [`References::next_undefined`] has returned `None`.
    pub fn require_distinct(&self, files: &[&str]) -> Result<(), Failure> {
        let vertices = counted(self.repeated_vertices.count, "vertex repeats", "vertices repeat");
        self.repeated_vertices.require_none(
            files,
            &format!("{vertices} the ID of an earlier one"),
            "remove the repetitions, or give each file an ID space, with the header :ID(space)",
        )?;
        let edges = counted(self.repeated_edges.count, "edge repeats", "edges repeat");
        self.repeated_edges.require_none(
            files,
            &format!("{edges} the ends and type of an earlier one"),
            "remove the repetitions, or pass --parallel to keep all edges",
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn repeated_records_and_undefined_ends_are_found_whatever_the_memory() {
        for memory_bytes in [2000, 1 << 20] {
            let mut references = References::new(memory_bytes);
            for (file, ids) in [(0, 0..200_u64), (1, 150..300)] {
                for id in ids {
                    references.add_vertex(&id.to_string(), Location { file, line: id }).unwrap();
                }
            }
            for line in 0..310_u64 {
                let edge = EdgeId::new((line % 303).to_string(), "t", "0");
                references.add_edge(&edge, Location { file: 2, line }).unwrap();
                references.add_ends(&edge, Location { file: 2, line }).unwrap();
            }
            let ranked = EdgeId { rank: 1, ..EdgeId::new("0", "t", "0") };
            references.add_edge(&ranked, Location { file: 2, line: 310 }).unwrap();
            let mut undefined = Vec::new();
            while let Some(ends) = references.next_undefined().await.unwrap() {
                undefined.extend(ends);
            }
            undefined.sort();
            let expected = [300, 301, 302].map(|line: u64| (line.to_string(), Location { file: 2, line }));
            assert_eq!(undefined, expected, "{memory_bytes} bytes");
            let mut refusals = references.require_distinct(&["a", "b", "c"]).unwrap_err().one_line();
            references.repeated_vertices = Repetitions::default();
            refusals += &references.require_distinct(&["a", "b", "c"]).unwrap_err().one_line();
            for part in [
                "50 vertices repeat",
                "`150` is in a, line 150, and in b, line 150",
                "7 edges repeat",
                "`0 t 0` is in c, line 0, and in c, line 303",
            ] {
                assert!(refusals.contains(part), "{memory_bytes} bytes: {refusals}");
            }
        }
    }
}
