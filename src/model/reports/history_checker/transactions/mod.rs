//! A strict serializability checker: verifies that multi-key transactions can have run one at a time, in an
//! order that respects their start and end times.
//!
//! Each transaction reads lists and appends to them, and no element is ever appended twice. A list therefore
//! reveals the order of the transactions that appended to it, and places each reader between two of them.
//! These orderings form a dependency graph. If the graph has a cycle, no serial order exists (Kingsbury and
//! Alvaro, "Elle", VLDB 2020, which also has the names of the anomalies).
//!
//! The checker supports only lists. It does not detect every impossible order of elements that were never
//! read.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// One transaction as its client observed it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transaction {
    /// When the transaction started, on any monotonic clock that all clients share.
    pub begin: u64,
    /// When the client received the response.
    pub end: u64,
    /// The outcome that the client received.
    pub outcome: Outcome,
    /// The (list, contents) pairs that the transaction read, each before its own appends.
    pub reads: Vec<(u64, Vec<u64>)>,
    /// The (list, element) pairs that the transaction appended.
    pub appends: Vec<(u64, u64)>,
}

/// The outcome of a transaction as its client observed it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The transaction committed.
    Committed,
    /// The transaction aborted.
    Aborted,
    /// The client received no response. The transaction counts as committed if one of its appends was read.
    Unknown,
}

/// A violation of strict serializability. Transactions are identified by their indexes in the history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Anomaly {
    /// Two reads of a list are incompatible: neither is a prefix of the other.
    Diverged {
        /// The ID of the list that was read.
        list: u64,
    },
    /// An element occurs twice in a list, or no transaction appended it to that list.
    Strange {
        /// The ID of the list that was read.
        list: u64,
        /// The duplicate or unexplained element.
        element: u64,
    },
    /// G1a (aborted read): a transaction read an element that an aborted transaction appended.
    AbortedRead {
        /// The ID of the list that was read.
        list: u64,
        /// The element that the aborted transaction appended.
        element: u64,
    },
    /// G1b (intermediate read): a transaction read only some of the appends of another transaction.
    PartRead {
        /// The ID of the list that was read.
        list: u64,
        /// The last element that was read. Its writer also appended the next element.
        element: u64,
    },
    /// A dependency cycle: each of these transactions must precede the next, and the last must precede the
    /// first.
    Circle {
        /// The class of anomaly, determined by the kinds of dependency in the cycle.
        kind: CycleKind,
        /// The indexes of the transactions in the history, in the order of the cycle.
        transactions: Vec<usize>,
    },
}

/// The kinds of dependencies that form a cycle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CycleKind {
    /// G0: the cycle has only write-write dependencies.
    Writes,
    /// G1c: the cycle has write-write and write-read dependencies.
    Reads,
    /// G-single: the cycle has exactly one anti-dependency, where a transaction did not see a write of the
    /// next.
    OneUnseen,
    /// G2: the cycle has several anti-dependencies.
    Unseen,
    /// The cycle exists only with real-time order: the history is serializable, but not strictly
    /// serializable.
    Time,
}

/// The reason why one transaction must precede another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Dependency {
    /// The second transaction appended after the first.
    WriteWrite,
    /// The second transaction read an element that the first appended.
    WriteRead,
    /// An anti-dependency: the second transaction appended an element that the first did not see.
    ReadWrite,
    /// The first transaction was acknowledged before the second started.
    RealTime,
}

/// An adjacency list: for each transaction, the transactions that must follow it, and why.
struct DependencyGraph(Vec<Vec<(usize, Dependency)>>);

/// Checks that a history of transactions is strictly serializable.
///
/// # Errors
/// Returns the first anomaly that is found.
pub fn check_transactions(all: &[Transaction]) -> Result<(), Anomaly> {
    let mut writers = BTreeMap::new();
    for (n, transaction) in all.iter().enumerate() {
        for append in &transaction.appends {
            let (list, element) = *append;
            if writers.insert((list, element), n).is_some() {
                return Err(Anomaly::Strange { list, element });
            }
        }
    }
    let lists = longest_reads(all, &writers)?;
    let is_seen = |append: &(u64, u64)| lists.get(&append.0).is_some_and(|list| list.contains(&append.1));
    let committed = |transaction: &Transaction| match transaction.outcome {
        Outcome::Committed => true,
        Outcome::Aborted => false,
        Outcome::Unknown => transaction.appends.iter().any(is_seen),
    };
    let committed: Vec<bool> = all.iter().map(committed).collect();
    let mut order = DependencyGraph(vec![Vec::new(); all.len()]);
    order.add_writes(all, &lists, &writers, &committed);
    order.add_reads(all, &lists, &writers, &committed)?;
    order.add_times(all, &committed);
    order.check_acyclic(all.len())
}

/// Returns the longest read of each list, which is its final contents as far as they were observed.
fn longest_reads(
    all: &[Transaction],
    writers: &BTreeMap<(u64, u64), usize>,
) -> Result<BTreeMap<u64, Vec<u64>>, Anomaly> {
    let mut lists: BTreeMap<u64, &Vec<u64>> = BTreeMap::new();
    for (list, read) in all.iter().flat_map(|transaction| &transaction.reads) {
        let known = lists.entry(*list).or_insert(read);
        let both = known.len().min(read.len());
        if known[..both] != read[..both] {
            return Err(Anomaly::Diverged { list: *list });
        }
        if read.len() > known.len() {
            *known = read;
        }
    }
    for (&list, read) in &lists {
        let mut seen = BTreeSet::new();
        for &element in *read {
            let writer = writers.get(&(list, element)).filter(|_| seen.insert(element));
            let writer = writer.ok_or(Anomaly::Strange { list, element })?;
            if all[*writer].outcome == Outcome::Aborted {
                return Err(Anomaly::AbortedRead { list, element });
            }
        }
    }
    Ok(lists.into_iter().map(|(list, read)| (list, read.clone())).collect())
}

impl DependencyGraph {
    fn add(&mut self, before: usize, after: usize, dependency: Dependency) {
        if before != after {
            self.0[before].push((after, dependency));
        }
    }

    /// Adds write-write edges from the order of each list. Elements that were never read come last, in any
    /// order.
    fn add_writes(
        &mut self,
        all: &[Transaction],
        lists: &BTreeMap<u64, Vec<u64>>,
        writers: &BTreeMap<(u64, u64), usize>,
        committed: &[bool],
    ) {
        for (&list, elements) in lists {
            for pair in elements.windows(2) {
                self.add(writers[&(list, pair[0])], writers[&(list, pair[1])], Dependency::WriteWrite);
            }
        }
        for (n, transaction) in all.iter().enumerate().filter(|(n, _)| committed[*n]) {
            for (list, element) in &transaction.appends {
                let Some(seen) = lists.get(list).filter(|seen| !seen.contains(element)) else { continue };
                if let Some(last) = seen.last() {
                    self.add(writers[&(*list, *last)], n, Dependency::WriteWrite);
                }
            }
        }
    }

    fn add_reads(
        &mut self,
        all: &[Transaction],
        lists: &BTreeMap<u64, Vec<u64>>,
        writers: &BTreeMap<(u64, u64), usize>,
        committed: &[bool],
    ) -> Result<(), Anomaly> {
        let mut unseen: BTreeMap<u64, Vec<usize>> = BTreeMap::new();
        for (&(list, element), &writer) in writers.iter().filter(|(_, writer)| committed[**writer]) {
            if !lists.get(&list).is_some_and(|seen| seen.contains(&element)) {
                unseen.entry(list).or_default().push(writer);
            }
        }
        for (n, transaction) in all.iter().enumerate().filter(|(n, _)| committed[*n]) {
            for (list, read) in &transaction.reads {
                let next = lists[list].get(read.len()).map(|element| writers[&(*list, *element)]);
                if let Some(&element) = read.last() {
                    let writer = writers[&(*list, element)];
                    if next == Some(writer) {
                        return Err(Anomaly::PartRead { list: *list, element });
                    }
                    self.add(writer, n, Dependency::WriteRead);
                }
                let later = unseen.get(list).filter(|_| next.is_none()).into_iter().flatten();
                for after in next.iter().chain(later) {
                    self.add(n, *after, Dependency::ReadWrite);
                }
            }
        }
        Ok(())
    }

    /// Adds real-time edges from each acknowledged transaction to those that started later. To avoid an edge
    /// for almost every pair, the graph gets one extra vertex per acknowledgment, and those vertices are
    /// chained in time order.
    fn add_times(&mut self, all: &[Transaction], committed: &[bool]) {
        let is_acknowledged = |n: &usize| committed[*n] && all[*n].outcome == Outcome::Committed;
        let mut acknowledged: Vec<usize> = (0..all.len()).filter(is_acknowledged).collect();
        acknowledged.sort_by_key(|n| all[*n].end);
        let first = self.0.len();
        self.0.resize(first + acknowledged.len(), Vec::new());
        for (point, n) in acknowledged.iter().enumerate() {
            self.add(*n, first + point, Dependency::RealTime);
            if point > 0 {
                self.add(first + point - 1, first + point, Dependency::RealTime);
            }
        }
        for n in (0..all.len()).filter(|n| committed[*n]) {
            let before = acknowledged.partition_point(|answered| all[*answered].end < all[n].begin);
            if before > 0 {
                self.add(first + before - 1, n, Dependency::RealTime);
            }
        }
    }

    /// Searches for cycles, starting with the fewest kinds of dependencies. Vertices from `count` upward are
    /// points in time, not transactions.
    fn check_acyclic(&self, count: usize) -> Result<(), Anomaly> {
        let found = |kind, mut transactions: Vec<usize>| {
            transactions.retain(|n| *n < count);
            Err(Anomaly::Circle { kind, transactions })
        };
        if let Some(cycle) = self.find_cycle(|dependency| dependency == Dependency::WriteWrite) {
            return found(CycleKind::Writes, cycle);
        }
        if let Some(cycle) =
            self.find_cycle(|dependency| matches!(dependency, Dependency::WriteWrite | Dependency::WriteRead))
        {
            return found(CycleKind::Reads, cycle);
        }
        if let Some(cycle) = self.find_cycle(|dependency| dependency != Dependency::RealTime) {
            return match self.find_single_anti_dependency_cycle() {
                Some(cycle) => found(CycleKind::OneUnseen, cycle),
                None => found(CycleKind::Unseen, cycle),
            };
        }
        match self.find_cycle(|_| true) {
            Some(cycle) => found(CycleKind::Time, cycle),
            None => Ok(()),
        }
    }

    /// Returns any cycle that uses only the dependencies that `follows` accepts.
    fn find_cycle(&self, follows: impl Fn(Dependency) -> bool) -> Option<Vec<usize>> {
        #[derive(Clone, Copy, PartialEq)]
        enum Mark {
            New,
            OnPath,
            Done,
        }
        let mut marks = vec![Mark::New; self.0.len()];
        for start in 0..self.0.len() {
            if marks[start] != Mark::New {
                continue;
            }
            // The current DFS path: each vertex with the number of its edges that have been followed.
            let mut path = vec![(start, 0)];
            marks[start] = Mark::OnPath;
            while let Some((at, edges_followed)) = path.last_mut() {
                let Some(&(next, dependency)) = self.0[*at].get(*edges_followed) else {
                    marks[*at] = Mark::Done;
                    path.pop();
                    continue;
                };
                *edges_followed += 1;
                match marks[next] {
                    _ if !follows(dependency) => {}
                    Mark::Done => {}
                    Mark::New => {
                        marks[next] = Mark::OnPath;
                        path.push((next, 0));
                    }
                    Mark::OnPath => {
                        let path = path.into_iter().map(|(at, _)| at);
                        return Some(path.skip_while(|at| *at != next).collect());
                    }
                }
            }
        }
        None
    }

    fn find_single_anti_dependency_cycle(&self) -> Option<Vec<usize>> {
        let edges = self.0.iter().enumerate().flat_map(|(from, to)| to.iter().map(move |edge| (from, *edge)));
        let mut unseen = edges.filter(|(_, (_, dependency))| *dependency == Dependency::ReadWrite);
        unseen.find_map(|(from, (to, _))| self.path(to, from))
    }

    /// Returns the shortest path between two transactions along write-write and write-read edges.
    fn path(&self, from: usize, to: usize) -> Option<Vec<usize>> {
        let (mut came_from, mut next) = (BTreeMap::from([(from, from)]), VecDeque::from([from]));
        while let Some(at) = next.pop_front() {
            if at == to {
                let mut path = vec![to];
                while path[path.len() - 1] != from {
                    path.push(came_from[&path[path.len() - 1]]);
                }
                path.reverse();
                return Some(path);
            }
            for (after, _) in self.0[at].iter().filter(|(_, dependency)| {
                matches!(dependency, Dependency::WriteWrite | Dependency::WriteRead)
            }) {
                if !came_from.contains_key(after) {
                    came_from.insert(*after, at);
                    next.push_back(*after);
                }
            }
        }
        None
    }
}
