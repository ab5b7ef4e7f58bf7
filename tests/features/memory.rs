//! Measures the peak heap memory of a thread, in a test program whose global allocator is [`CountingAllocator`].

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

thread_local! {
    static ALLOCATED: Cell<usize> = const { Cell::new(0) };
    static PEAK: Cell<usize> = const { Cell::new(0) };
}

/// An allocator that tracks the bytes allocated by each thread.
pub struct CountingAllocator;

// SAFETY: all calls are delegated to the system allocator.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // A thread can still allocate while its thread-local variables are being destroyed.
        let _ = ALLOCATED.try_with(|held| {
            held.set(held.get() + layout.size());
            let _ = PEAK.try_with(|most| most.set(most.get().max(held.get())));
        });
        // SAFETY: the caller upholds the contract of `alloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // This thread may free memory that another thread allocated.
        let _ = ALLOCATED.try_with(|held| held.set(held.get().saturating_sub(layout.size())));
        // SAFETY: the caller upholds the contract of `dealloc`.
        unsafe { System.dealloc(pointer, layout) }
    }
}

/// A measurement on the calling thread. Measurements must not overlap.
pub struct PeakMemory {
    before: usize,
}

impl PeakMemory {
    pub fn start() -> PeakMemory {
        PEAK.set(ALLOCATED.get());
        PeakMemory { before: ALLOCATED.get() }
    }

    /// The most bytes that were allocated at once, beyond those at the start.
    pub fn bytes(&self) -> usize {
        PEAK.get() - self.before
    }
}
