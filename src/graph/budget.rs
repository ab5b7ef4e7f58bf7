//! Budgets, which bound the edges, memory and time of a read.
//!
//! A read that exceeds its budget fails. It never returns a truncated result.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

/// The limits of one read, such as a traversal or a Cypher query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budget {
    /// The maximum number of edges to receive from the shards.
    pub edges: u64,
    /// The maximum memory for intermediate and final results, in bytes.
    pub bytes: usize,
    /// The maximum duration.
    pub time: Duration,
}

/// One of the limits of a [`Budget`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    /// [`Budget::edges`].
    Edges(u64),
    /// [`Budget::bytes`].
    Bytes(usize),
    /// [`Budget::time`].
    Time(Duration),
}

/// Which limit a read exceeded, and where.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct OverBudget {
    /// The exceeded limit.
    pub limit: Limit,
    /// What the read was doing.
    pub step: String,
    /// The vertex of which the most edges were read, and their number.
    pub highest_degree: Option<(String, u64)>,
}

/// Counts the vertices and edges that the reads of a snapshot have received. Clones share the count.
#[derive(Clone, Debug, Default)]
pub struct ReadCounter(Arc<AtomicU64>);

/// Tracks one read against its budget.
pub(crate) struct Meter {
    budget: Budget,
    deadline: Instant,
    counter: ReadCounter,
    pub step: String,
    pub edges: u64,
    /// The time that is the present for a Cypher query, in milliseconds since 1970.
    pub snapshot_ms: u64,
    /// The vertex whose list is being read, and the number of its edges so far.
    current: (String, u64),
    highest: (String, u64),
}

impl Default for Budget {
    fn default() -> Budget {
        Budget { edges: 1_000_000, bytes: 64 << 20, time: Duration::from_secs(30) }
    }
}

impl Budget {
    /// A budget without practical limits.
    pub const UNLIMITED: Budget =
        Budget { edges: u64::MAX, bytes: usize::MAX, time: Duration::from_secs(365 * 86_400) };
}

impl fmt::Display for OverBudget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.limit {
            Limit::Edges(max) => write!(f, "the budget of {max} edges")?,
            Limit::Bytes(max) => write!(f, "the budget of {max} bytes of memory")?,
            Limit::Time(max) => write!(f, "the budget of {max:?}")?,
        }
        write!(f, " was exceeded at {}", self.step)?;
        match &self.highest_degree {
            Some((id, edges)) => {
                write!(f, "; the vertex with the most edges was {id}, with at least {edges}")
            }
            None => Ok(()),
        }
    }
}

impl ReadCounter {
    /// The count so far.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    pub(crate) fn add(&self, rows: usize) {
        self.0.fetch_add(rows as u64, Ordering::Relaxed);
    }
}

impl Meter {
    pub fn new(budget: Budget, counter: ReadCounter, step: &str) -> Meter {
        let deadline = Instant::now() + budget.time.min(Budget::UNLIMITED.time);
        let step = step.to_owned();
        Meter {
            budget,
            deadline,
            counter,
            step,
            edges: 0,
            snapshot_ms: 0,
            current: <_>::default(),
            highest: <_>::default(),
        }
    }

    pub fn count_edge(&mut self, owner: &str) -> Result<(), OverBudget> {
        if self.current.0 != owner {
            owner.clone_into(&mut self.current.0);
            self.current.1 = 0;
        }
        self.current.1 += 1;
        if self.current.1 > self.highest.1 {
            self.highest.0.clone_from(&self.current.0);
            self.highest.1 = self.current.1;
        }
        self.edges += 1;
        self.counter.add(1);
        if self.edges > self.budget.edges {
            Err(self.exceeded(Limit::Edges(self.budget.edges)))
        } else {
            Ok(())
        }
    }

    pub fn max_bytes(&self) -> usize {
        self.budget.bytes
    }

    /// Checks the total memory that the read holds.
    pub fn check_memory(&self, bytes: usize) -> Result<(), OverBudget> {
        if bytes > self.budget.bytes { Err(self.exceeded(Limit::Bytes(self.budget.bytes))) } else { Ok(()) }
    }

    pub fn check_time(&self) -> Result<(), OverBudget> {
        if Instant::now() >= self.deadline {
            Err(self.exceeded(Limit::Time(self.budget.time)))
        } else {
            Ok(())
        }
    }

    /// Waits for a request, at most until the time is used up.
    pub async fn wait<T>(&self, request: impl Future<Output = T>) -> Result<T, OverBudget> {
        self.check_time()?;
        timeout_at(self.deadline, request).await.map_err(|_| self.exceeded(Limit::Time(self.budget.time)))
    }

    fn exceeded(&self, limit: Limit) -> OverBudget {
        let highest_degree = Some(self.highest.clone()).filter(|(_, edges)| *edges > 0);
        OverBudget { limit, step: self.step.clone(), highest_degree }
    }
}
