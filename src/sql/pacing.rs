//! Cooperative scheduling for loops that evaluate expressions on many groups. A gateway and the maintainer of a view run
//! them on the node's runtime, which also serves requests and heartbeats.

use nodenomad_query::WorkBudget;

/// A task yields after this much work, in bytes.
const SLICE_BYTES: usize = 1 << 20;
/// The work that each group counts for, in addition to its expressions.
const GROUP_BYTES: usize = 1 << 10;

/// The work since the task last yielded.
#[derive(Default)]
pub(super) struct Pacer(usize);

impl Pacer {
    /// Counts one group, and yields if the task has used up its slice.
    pub(super) async fn after_group(&mut self, budget: &WorkBudget) {
        self.0 += GROUP_BYTES + budget.spent();
        if self.0 >= SLICE_BYTES {
            self.0 = 0;
            tokio::task::yield_now().await;
        }
    }
}
