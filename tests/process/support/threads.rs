//! Runs more tests at a time than there are processors, because tests of real processes wait about half of the time.
//!
//! The test harness has no setting for one test program, so a constructor sets `RUST_TEST_THREADS` before the harness
//! reads it. That variable and `--test-threads` still take precedence.

const VARIABLE: &str = "RUST_TEST_THREADS";
/// Bounds the memory: each test runs several nodes.
const THREADS_MAX: usize = 16;

#[used]
#[cfg_attr(target_os = "linux", unsafe(link_section = ".init_array"))]
#[cfg_attr(target_os = "macos", unsafe(link_section = "__DATA,__mod_init_func"))]
static CONSTRUCTOR: extern "C" fn() = set_default;

extern "C" fn set_default() {
    if std::env::var_os(VARIABLE).is_none() {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        // One more thread makes up for the test that usually waits for `LOAD_LOCK`.
        let threads = (2 * processors + 1).min(THREADS_MAX);
        // SAFETY: constructors run before `main`, when the process has only one thread.
        unsafe { std::env::set_var(VARIABLE, threads.to_string()) };
    }
}
