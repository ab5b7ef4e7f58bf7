//! Detects memory leaks in long runs: allocated memory must not grow from round to round.

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;

use mimalloc::MiMalloc;
use nodenomad_simulation::World;

/// Allowed growth between the first quarter of the rounds and the end: this percentage plus `GROWTH_BYTES`.
const GROWTH_PERCENT: u64 = 20;
const GROWTH_BYTES: u64 = 50 << 20;
/// Shorter runs are not checked, because disks and caches are still filling up.
const ROUNDS_MIN: usize = 40;
/// The page size on this platform.
const PAGE_BYTES: u64 = 4096;

thread_local! {
    /// Bytes that this thread allocated, less those that it freed. Each simulation has one thread to itself.
    /// Resident memory would also depend on how the allocator keeps free memory.
    static ALLOCATED_BYTES: Cell<i64> = const { Cell::new(0) };
}

fn count(bytes: i64) {
    ALLOCATED_BYTES.with(|total| total.set(total.get() + bytes));
}

struct CountingAllocator;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

// SAFETY: all calls are delegated to mimalloc.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size() as i64);
        // SAFETY: the caller upholds the contract of `alloc`.
        unsafe { MiMalloc.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        count(-(layout.size() as i64));
        // SAFETY: the caller upholds the contract of `dealloc`.
        unsafe { MiMalloc.dealloc(pointer, layout) }
    }
}

/// Allocated bytes after each round.
#[derive(Default)]
pub struct MemorySamples(Vec<u64>);

impl MemorySamples {
    /// Records and prints the current memory usage.
    pub fn record(&mut self, world: &World, round: usize) {
        let disks: u64 = (0..world.count()).map(|n| world.machine(n).disk.borrow().used_bytes()).sum();
        let allocated = ALLOCATED_BYTES.get().max(0) as u64;
        println!(
            "round {}: after {:.1} simulated minutes {} MiB allocated, of which {} MiB are simulated disks; {} MiB resident",
            round + 1,
            world.begin.elapsed().as_secs_f64() / 60.0,
            allocated >> 20,
            disks >> 20,
            resident_bytes() >> 20
        );
        self.0.push(allocated);
    }

    /// Asserts that the final memory usage is close to the usage after a quarter of the rounds.
    pub fn check(&self) {
        let (Some(then), Some(now)) = (self.0.get(self.0.len() / 4), self.0.last()) else { return };
        if self.0.len() < ROUNDS_MIN {
            return;
        }
        let most = then + then * GROWTH_PERCENT / 100 + GROWTH_BYTES;
        assert!(*now <= most, "memory: {then} bytes after a quarter of the rounds, {now} at the end");
    }
}

/// Returns the resident memory that the operating system reports, or zero if it is unavailable.
fn resident_bytes() -> u64 {
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    let pages = statm.split(' ').nth(1).and_then(|pages| pages.parse().ok());
    pages.unwrap_or(0u64) * PAGE_BYTES
}
