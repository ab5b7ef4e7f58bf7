//! The global allocator, mimalloc, and when it purges freed memory, that is, returns it to the operating system.
//!
//! By default, the allocator purges memory that was freed a second ago as soon as any thread requests more.
//! That thread was often the one that applies writes. After a flush there are hundreds of MiB to purge, so
//! the thread stalled for up to 171 ms (traced with uprobes during puts on five million keys). Worker threads
//! therefore never purge. A lowest-priority thread purges when the flusher requests it.
//!
//! Each thread owns pages of up to 4 MiB for every block size that it has used. Other threads can reuse an emptied
//! page, and a purge can return it, only after its owner has collected it. A thread that does not collect keeps about
//! 16 MiB after some flushes and compactions, and the blocking pool can have over a hundred threads. Threads therefore
//! call [`collect_on_idle`] between their jobs, and leave the pool after [`THREAD_KEEP_ALIVE`].
//!
//! Guarantees: after [`disable_auto_purge`], memory is returned only by [`purge`]. Relies on `main`
//! installing [`Allocator`]; with an allocator other than mimalloc this module has no effect. The caller
//! decides when to purge.

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::ffi::c_long;
use std::time::{Duration, Instant};

use libmimalloc_sys::{
    mi_collect, mi_free, mi_malloc, mi_malloc_aligned, mi_option_set, mi_option_t, mi_realloc_aligned,
    mi_zalloc_aligned,
};

/// `mi_option_purge_delay` in mimalloc.h of version 3; the bindings do not name it.
const PURGE_DELAY: mi_option_t = 15;
/// One week, in milliseconds. With a delay of "never", the allocator would not track purgeable memory.
const PURGE_DELAY_MS: c_long = 7 * 24 * 3600 * 1000;

/// The shortest time between two collections of a thread. A collection visits all pages that the thread owns.
const COLLECT_INTERVAL: Duration = Duration::from_millis(50);
/// How long an idle thread stays in the blocking pool. The threads take turns, so with tokio's default of 10 s, the
/// periodic jobs of an idle node would keep the pool at its peak size.
pub const THREAD_KEEP_ALIVE: Duration = Duration::from_secs(1);

thread_local! {
    static COLLECTED_AT: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// mimalloc as a global allocator.
///
/// The `mimalloc` crate passes every request to `mi_malloc_aligned`. Unless a free block is at hand or the size class
/// is a power of two, that function takes a slow path and pads the size, often into the next class. Most requests need
/// only the alignment of a word, which every block has.
pub struct Allocator;

// SAFETY: mimalloc is thread-safe, and returns null or a block of at least the requested size. Each block is aligned to
// a word, or to the alignment that is passed. Blocks of either kind can be resized and freed by the same functions.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: both functions accept any size, and the alignment of a layout is a power of two.
        unsafe {
            match layout.align() <= align_of::<usize>() {
                true => mi_malloc(layout.size()).cast(),
                false => mi_malloc_aligned(layout.size(), layout.align()).cast(),
            }
        }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: as in `alloc`.
        unsafe { mi_zalloc_aligned(layout.size(), layout.align()).cast() }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        // SAFETY: the caller guarantees that the block came from this allocator and has not been freed.
        unsafe { mi_realloc_aligned(block.cast(), new_size, layout.align()).cast() }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, _: Layout) {
        // SAFETY: as in `realloc`.
        unsafe { mi_free(block.cast()) }
    }
}

/// Keeps freed memory in the process until [`purge`] is called. Call this before starting any thread.
pub fn disable_auto_purge() {
    // SAFETY: the call sets an integer option, and no other thread exists yet to read it.
    unsafe { mi_option_set(PURGE_DELAY, PURGE_DELAY_MS) }
}

/// Returns free memory to the operating system. This takes hundreds of milliseconds for hundreds of MiB,
/// during which other threads keep running.
pub fn purge() {
    // SAFETY: any thread may call `mi_collect` at any time.
    unsafe { mi_collect(true) }
}

/// Gives up this thread's empty pages, unless it has done so recently. Each thread calls this before it goes idle.
pub fn collect_on_idle() {
    let now = Instant::now();
    if COLLECTED_AT.get().is_none_or(|at| now - at >= COLLECT_INTERVAL) {
        COLLECTED_AT.set(Some(now));
        // SAFETY: any thread may call `mi_collect` at any time.
        unsafe { mi_collect(false) }
    }
}

#[cfg(test)]
mod tests {
    use libmimalloc_sys::mi_option_get;

    use super::*;

    /// One test, because an allocation reads the options.
    #[test]
    fn allocator_aligns_blocks_and_takes_the_purge_delay() {
        option_number_selects_the_purge_delay();
        for align in [1, 8, 16, 64, 4096] {
            for size in [1, 8, 24, 40, 100, 1032, 70_000] {
                let small = Layout::from_size_align(size, align).unwrap();
                let large = Layout::from_size_align(3 * size, align).unwrap();
                let is_aligned = |block: *mut u8| !block.is_null() && block.addr().is_multiple_of(align);
                // SAFETY: no size is zero. Each block is accessed within its size, and freed once with its layout.
                unsafe {
                    // Allocate several blocks, because the first block of a page is aligned in any case.
                    for block in [(); 4].map(|()| Allocator.alloc(small)) {
                        assert!(is_aligned(block), "{block:?} for {small:?}");
                        block.write(7);
                        let block = Allocator.realloc(block, small, large.size());
                        assert!(is_aligned(block), "{block:?} for {large:?}");
                        assert_eq!(block.read(), 7);
                        Allocator.dealloc(block, large);
                    }
                    let zeroed = Allocator.alloc_zeroed(large);
                    assert!(is_aligned(zeroed), "{zeroed:?} for {large:?}");
                    assert_eq!(zeroed.read(), 0);
                    Allocator.dealloc(zeroed, large);
                }
            }
        }
    }

    /// Options are identified by number, and another version of mimalloc may number them differently.
    fn option_number_selects_the_purge_delay() {
        // SAFETY: no other test of this process reads or sets options.
        let delay_ms = || unsafe { mi_option_get(PURGE_DELAY) };
        assert_eq!(delay_ms(), 1000, "the default documented in mimalloc.h");
        disable_auto_purge();
        assert_eq!(delay_ms(), PURGE_DELAY_MS);
        purge();
    }
}
