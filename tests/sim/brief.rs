//! A short run in which only transactions are at work, while shards change hands and clocks are far off.
//!
//! What goes wrong between transactions takes several things at one moment, and no long life. So many short runs find
//! more than few long ones. Only safety is judged: with such clocks nobody is promised an answer in time.

use std::rc::Rc;

use tokio::time::Instant;

use crate::faults::Kind::{self, *};
use crate::redis::RedisWork;
use crate::storm::Storm;
use crate::story::Story;
use crate::totals::Told;
use nodenomad_simulation::World;
use nodenomad_simulation::txn_work::TxnWork;

/// What stands here twice is drawn twice as often.
pub const KINDS: [Kind; 14] =
    [Kill, Power, Pause, Isolate, Reset, Leap, Leap, Lead, Move, Move, Halve, Halve, Fuse, Fuse];
/// How long faults go on, and how long one lasts at most, milliseconds.
pub const BOUNDS_MS: (u64, u64) = (5_000, 2_000);
const CLIENTS: u32 = 4;

/// Lives through it; whatever is wrong is a panic.
pub async fn play(world: Rc<World>, story: Story) -> Told {
    let client = world.whole(story.nodes).await;
    world.configure(&client, "undo_window_ms", "1s").await;
    let (storm, begin) = (Storm::new(&world, &client), Instant::now());
    tokio::task::spawn_local(storm.clone().supervise());
    let rage = async {
        for faults in &story.rounds {
            storm.rage(faults).await;
            storm.calm_all().await;
        }
    };
    let told = if story.has_redis {
        let (work, clients) = RedisWork::start(&world).await;
        rage.await;
        work.stop(clients).await
    } else {
        let (work, clients) = TxnWork::start(&world, CLIENTS).await;
        rage.await;
        let judged = work.stop(&world, clients).await;
        Told { operations: judged.count(), unknown: judged.unknown as u64, ..Told::default() }
    };
    let digests = world.equal_digests(&world.client("last").await).await;
    world.trace.note(&format!("{digests:?}"));
    let (trace, hash) = (world.trace.text(), world.trace.hash());
    Told { fired: storm.fired(), stops: storm.stops(), simulated: begin.elapsed(), trace, hash, ..told }
}
