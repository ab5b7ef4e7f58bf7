//! Compares the records of an import with each other, in bounded memory.
//!
//! It finds the records that replace an earlier one, and the ends of edges that the import does not define. All vertices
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
    pub replaced_vertices: Replacements,
    pub replaced_edges: Replacements,
}

/// The records of one kind that replace an earlier one.
#[derive(Default)]
pub struct Replacements {
    pub count: u64,
    /// The earliest such record, the record that it replaces, and their identity.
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

impl Replacements {
    fn add(&mut self, identity: &[u8], first: ValuePosition, again: ValuePosition) {
        if again.on_line == END {
            return;
        }
        self.count += 1;
        if self.example.as_ref().is_none_or(|(earliest, ..)| Location::of(again) < *earliest) {
            self.example = Some((Location::of(again), Location::of(first), identity.to_vec()));
        }
    }

    fn describe(&self, files: &[&str], summary: &str, hint: &str) -> Option<String> {
        let (again, first, identity) = self.example.as_ref()?;
        // Only the identity of an edge has NUL characters. Its rank is not shown.
        let parts: Vec<String> =
            identity.split(|byte| *byte == 0).take(3).map(|it| escape::short(it, 20)).collect();
        Some(format!(
            "{summary}\n  `{}` is in {}, and in {}\n  {hint}",
            parts.join(" "),
            first.describe(files),
            again.describe(files)
        ))
    }
}

impl References {
    /// Each of the two searches uses about `memory_bytes`, and temporary files for the rest.
    pub fn new(memory_bytes: usize) -> References {
        References {
            ids: Duplicates::new(memory_bytes),
            edges: Duplicates::new(memory_bytes),
            replaced_vertices: Replacements::default(),
            replaced_edges: Replacements::default(),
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
        let replaced = &mut self.replaced_vertices;
        let added = self.ids.add(id.into(), position, &mut |id, first, again| replaced.add(id, first, again));
        added.map_err(temporary_failure)
    }

    pub fn add_edge(&mut self, edge: &EdgeId, location: Location) -> Result<(), Failure> {
        let identity = format!("{}\0{}\0{}\0{}", edge.from, edge.edge_type, edge.to, edge.rank).into_bytes();
        let replaced = &mut self.replaced_edges;
        let added = self
            .edges
            .add(identity, location.position(0), &mut |id, first, again| replaced.add(id, first, again));
        added.map_err(temporary_failure)
    }

    /// Returns further ends that no vertex of the import has, each with its first edge. Returns `None` when all records
    /// have been compared.
    pub async fn next_undefined(&mut self) -> Result<Option<Vec<(String, Location)>>, Failure> {
        let replaced = &mut self.replaced_vertices;
        let distinct = self.ids.next_distinct(&mut |id, first, again| replaced.add(id, first, again)).await;
        if let Some(distinct) = distinct.map_err(temporary_failure)? {
            let ends = distinct.into_iter().filter(|(_, first)| first.on_line == END);
            let ends =
                ends.map(|(id, first)| (String::from_utf8_lossy(&id).into_owned(), Location::of(first)));
            return Ok(Some(ends.collect()));
        }
        let replaced = &mut self.replaced_edges;
        let mut report =
            |id: &[u8], first: ValuePosition, again: ValuePosition| replaced.add(id, first, again);
        while self.edges.next_distinct(&mut report).await.map_err(temporary_failure)?.is_some() {}
        Ok(None)
    }

    /// The warnings about replaced records. They are complete once [`References::next_undefined`] has returned `None`.
    pub fn warnings(&self, files: &[&str]) -> Vec<String> {
        let vertices = counted(self.replaced_vertices.count, "vertex replaces", "vertices replace");
        let edges = counted(self.replaced_edges.count, "edge replaces", "edges replace");
        let of_vertices = self.replaced_vertices.describe(
            files,
            &format!("{vertices} an earlier one with the same ID"),
            "to keep both, give each file an ID space, with the header :ID(space)",
        );
        let of_edges = self.replaced_edges.describe(
            files,
            &format!("{edges} an earlier one with the same ends and type"),
            "pass --parallel to keep all edges",
        );
        of_vertices.into_iter().chain(of_edges).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn replaced_records_and_undefined_ends_are_found_whatever_the_memory() {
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
            let warnings = references.warnings(&["a", "b", "c"]).join("\n");
            for part in [
                "50 vertices replace",
                "`150` is in a, line 150, and in b, line 150",
                "7 edges replace",
                "`0 t 0` is in c, line 0, and in c, line 303",
            ] {
                assert!(warnings.contains(part), "{memory_bytes} bytes: {warnings}");
            }
        }
    }
}
