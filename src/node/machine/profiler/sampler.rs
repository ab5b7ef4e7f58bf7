//! Samples call stacks from a `SIGPROF` handler.
//!
//! The handler can interrupt any code, so it takes no lock and does not allocate: it reserves space in a fixed buffer
//! with one atomic addition. The handler and the buffer remain after the first profile, because a signal can still be
//! pending when the timer stops.
//!
//! ## Invariants and what guards each
//!
//! - The process takes one profile at a time, and each contains only its own samples: guarded by
//!   `tests::a_profile_names_the_busy_function_and_excludes_another_profile`.

use std::collections::BTreeMap;
use std::ffi::{c_int, c_void};
use std::io;
use std::ops::Range;
use std::sync::OnceLock;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};

use super::symbols::Symbols;
use super::{FRAMES_MAX, ProfileError, unwind};
use crate::process::open_executable;
use nodenomad_net::wire::{Profile, ProfileStack};

/// 99 samples per second of CPU time. A round rate could run in step with periodic work.
const INTERVAL_US: i32 = 10_101;
/// Deeper stacks lose their outermost frames.
const DEPTH_MAX: usize = 192;

static IS_RUNNING: AtomicBool = AtomicBool::new(false);
static SAMPLES: OnceLock<Samples> = OnceLock::new();

/// A sample is its depth followed by that many addresses, innermost first. The depth is written last, so a 0 marks
/// the end of the complete samples.
struct Samples {
    words: Box<[AtomicUsize]>,
    reserved: AtomicUsize,
    dropped: AtomicU64,
    /// The addresses from which it is safe to walk the stack.
    walkable: Range<usize>,
}

/// A profile in progress. Dropping it stops the sampling.
pub struct Profiler {
    symbols: Symbols,
    samples: &'static Samples,
    _running: RunningGuard,
}

struct RunningGuard;

impl Profiler {
    /// Starts to sample. Blocks while it reads the symbol table.
    pub fn start() -> Result<Profiler, ProfileError> {
        if IS_RUNNING.swap(true, Acquire) {
            return Err(ProfileError::Running);
        }
        let running = RunningGuard;
        let symbols = open_executable().and_then(Symbols::read).map_err(ProfileError::Unavailable)?;
        let samples = SAMPLES.get_or_init(|| Samples {
            words: (0..FRAMES_MAX).map(|_| AtomicUsize::new(0)).collect(),
            reserved: AtomicUsize::new(0),
            dropped: AtomicU64::new(0),
            walkable: if unwind::is_lock_free() { 0..usize::MAX } else { symbols.code() },
        });
        samples.words.iter().for_each(|word| word.store(0, Relaxed));
        samples.dropped.store(0, Relaxed);
        samples.reserved.store(0, Release);
        install_handler().and_then(|()| set_timer(INTERVAL_US)).map_err(ProfileError::Unavailable)?;
        Ok(Profiler { symbols, samples, _running: running })
    }

    /// Stops the sampling, and counts the samples by stack.
    pub fn finish(self) -> Profile {
        // Stopping a valid timer cannot fail.
        let _ = set_timer(0);
        let (mut by_address, mut by_name) = (BTreeMap::new(), BTreeMap::new());
        let (mut functions, mut stacks) = (Vec::new(), BTreeMap::<Vec<u32>, u64>::new());
        let mut function_at = |address: usize| {
            *by_address.entry(address).or_insert_with(|| {
                *by_name.entry(self.symbols.name(address)).or_insert_with_key(|name| {
                    functions.push(name.clone());
                    functions.len() as u32 - 1
                })
            })
        };
        let mut rest = &self.samples.words[..];
        while let Some((depth, after)) = rest.split_first()
            && let Some((stack, after)) = after.split_at_checked(depth.load(Acquire))
            && !stack.is_empty()
        {
            let stack = stack.iter().rev().map(|address| function_at(address.load(Relaxed))).collect();
            *stacks.entry(stack).or_default() += 1;
            rest = after;
        }
        let stacks = stacks.into_iter().map(|(functions, samples)| ProfileStack { functions, samples });
        Profile { functions, stacks: stacks.collect(), dropped: self.samples.dropped.load(Relaxed) }
    }
}

impl Drop for RunningGuard {
    fn drop(&mut self) {
        let _ = set_timer(0);
        IS_RUNNING.store(false, Release);
    }
}

impl Samples {
    fn take(&self, context: &libc::ucontext_t) {
        let (mut stack, mut depth) = ([unwind::program_counter(context); DEPTH_MAX], 1);
        if self.walkable.contains(&stack[0]) {
            unwind::callers(context, &mut |address| {
                // A return address can be the first byte of the next function.
                stack[depth] = address.wrapping_sub(1);
                depth += 1;
                depth < DEPTH_MAX
            });
        }
        let start = self.reserved.fetch_add(1 + depth, Acquire);
        let Some([head, words @ ..]) = self.words.get(start..=start + depth) else {
            self.dropped.fetch_add(1, Relaxed);
            return;
        };
        words.iter().zip(stack).for_each(|(word, address)| word.store(address, Relaxed));
        head.store(depth, Release);
    }
}

extern "C" fn on_signal(_signal: c_int, _info: *mut libc::siginfo_t, context: *mut c_void) {
    let Some(samples) = SAMPLES.get() else { return };
    // SAFETY: `errno` belongs to this thread, and the interrupted code may be about to read it. With `SA_SIGINFO`,
    // the kernel passes a valid `ucontext_t`.
    unsafe {
        let errno = *libc::__errno_location();
        samples.take(&*context.cast::<libc::ucontext_t>());
        *libc::__errno_location() = errno;
    }
}

fn install_handler() -> io::Result<()> {
    // SAFETY: a zeroed `sigaction` is valid and has an empty mask, and the handler has the signature for
    // `SA_SIGINFO`. `SA_RESTART` hides the signal from system calls that it interrupts.
    let status = unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = on_signal as *const () as usize;
        action.sa_flags = libc::SA_SIGINFO | libc::SA_RESTART;
        libc::sigaction(libc::SIGPROF, &raw const action, std::ptr::null_mut())
    };
    if status == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Sends `SIGPROF` after every `interval_us` of the process's CPU time. 0 stops the timer.
fn set_timer(interval_us: i32) -> io::Result<()> {
    let interval = libc::timeval { tv_sec: 0, tv_usec: interval_us.into() };
    let timer = libc::itimerval { it_interval: interval, it_value: interval };
    let no_previous = std::ptr::null_mut::<libc::itimerval>();
    // SAFETY: the call only reads `timer`.
    let status =
        unsafe { libc::syscall(libc::SYS_setitimer, libc::ITIMER_PROF, &raw const timer, no_previous) };
    if status == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

#[cfg(test)]
mod tests {
    use std::hint::black_box;

    use super::*;

    /// Computes until the buffer has grown this many times.
    #[inline(never)]
    fn compute_for_samples(count: usize) {
        let reserved = || SAMPLES.get().unwrap().reserved.load(Relaxed);
        for _ in 0..count {
            let before = reserved();
            while reserved() == before {
                black_box(vec![black_box(1u8); 64]);
            }
        }
    }

    /// Adds a frame that stays on the stack. The compiler may inline a test function into its caller.
    #[inline(never)]
    fn call_computation(count: usize) {
        compute_for_samples(count);
        // Prevents a tail call.
        black_box(count);
    }

    /// The samples whose stacks have the function that computes below its caller.
    fn busy_samples(profile: &Profile) -> u64 {
        let is_busy = |stack: &&ProfileStack| {
            let mut names = stack.functions.iter().map(|index| &profile.functions[*index as usize]);
            names.any(|name| name.ends_with("::tests::call_computation"))
                && names.any(|name| name.ends_with("::tests::compute_for_samples"))
        };
        profile.stacks.iter().filter(is_busy).map(|stack| stack.samples).sum()
    }

    #[test]
    fn a_profile_names_the_busy_function_and_excludes_another_profile() {
        let profiler = Profiler::start().unwrap();
        assert!(matches!(Profiler::start(), Err(ProfileError::Running)));
        call_computation(50);
        let profile = profiler.finish();
        assert!(busy_samples(&profile) > 0 && profile.dropped == 0, "{profile:?}");
        drop(Profiler::start().unwrap());
        assert_eq!(busy_samples(&Profiler::start().unwrap().finish()), 0);
    }

    #[test]
    fn an_executable_without_symbols_is_reported() {
        let error = Symbols::read(io::Cursor::new([0; 64])).err().unwrap();
        assert!(error.to_string().contains("stripped"), "{error}");
    }
}
