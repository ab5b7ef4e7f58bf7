//! Walks the stack of a thread that a signal has interrupted, with the unwinder that Rust links for panics.
//!
//! The walk uses the executable's unwind tables, so it needs no frame pointers. It allocates nothing.

use std::ffi::{c_int, c_void};

/// The address of the interrupted instruction.
pub fn program_counter(context: &libc::ucontext_t) -> usize {
    #[cfg(target_arch = "x86_64")]
    let address = context.uc_mcontext.gregs[libc::REG_RIP as usize];
    #[cfg(target_arch = "aarch64")]
    let address = context.uc_mcontext.pc;
    address as usize
}

/// Whether the unwinder finds its tables without a lock. Otherwise it must not run on top of a shared library,
/// because the interrupted code may be taking that lock. glibc has had the lock-free lookup since 2.35.
pub fn is_lock_free() -> bool {
    // SAFETY: the name is a valid C string, and the result is only compared.
    !unsafe { libc::dlsym(libc::RTLD_DEFAULT, c"_dl_find_object".as_ptr()) }.is_null()
}

/// Calls `visit` with each return address above the interrupted instruction, until it returns false. Must be called
/// from the signal handler that received `context`.
#[cfg(not(all(target_env = "musl", target_arch = "x86_64")))]
pub fn callers(context: &libc::ucontext_t, visit: &mut dyn FnMut(usize) -> bool) {
    type Step = extern "C" fn(*mut c_void, *mut c_void) -> c_int;
    unsafe extern "C" {
        fn _Unwind_Backtrace(step: Step, argument: *mut c_void) -> c_int;
        fn _Unwind_GetIP(frame: *mut c_void) -> usize;
    }
    const CONTINUE: c_int = 0;
    const END_OF_STACK: c_int = 5;

    extern "C" fn step(frame: *mut c_void, visit: *mut c_void) -> c_int {
        // SAFETY: the unwinder passes a valid frame, and the argument that `callers` keeps alive during the walk.
        let (address, visit) =
            unsafe { (_Unwind_GetIP(frame), &mut *visit.cast::<&mut dyn FnMut(usize) -> bool>()) };
        if address != 0 && visit(address) { CONTINUE } else { END_OF_STACK }
    }

    // The walk starts in the handler, whose own frames are skipped.
    let (interrupted, mut has_passed) = (program_counter(context), false);
    let mut skip_handler = |address| match has_passed {
        true => visit(address),
        false => {
            has_passed = address == interrupted;
            true
        }
    };
    let mut argument: &mut dyn FnMut(usize) -> bool = &mut skip_handler;
    // SAFETY: `step` casts the argument back to its type.
    unsafe { _Unwind_Backtrace(step, (&raw mut argument).cast()) };
}

/// Calls `visit` with each return address above the interrupted instruction, until it returns false.
///
/// With musl, the unwinder is LLVM's libunwind, and it cannot step out of a signal handler. The walk therefore starts
/// from the interrupted registers.
#[cfg(all(target_env = "musl", target_arch = "x86_64"))]
pub fn callers(context: &libc::ucontext_t, visit: &mut dyn FnMut(usize) -> bool) {
    use libc::{REG_R12, REG_R13, REG_R14, REG_R15, REG_RBP, REG_RBX, REG_RSP};
    unsafe extern "C" {
        fn unw_getcontext(registers: *mut c_void) -> c_int;
        fn unw_init_local(cursor: *mut c_void, registers: *mut c_void) -> c_int;
        fn unw_set_reg(cursor: *mut c_void, register: c_int, value: usize) -> c_int;
        fn unw_get_reg(cursor: *mut c_void, register: c_int, value: *mut usize) -> c_int;
        fn unw_step(cursor: *mut c_void) -> c_int;
    }
    const UNW_REG_IP: c_int = -1;
    /// The general registers, in the order of their DWARF numbers.
    const REGISTERS: [c_int; 16] = {
        use libc::{REG_R8, REG_R9, REG_R10, REG_R11, REG_RAX, REG_RCX, REG_RDI, REG_RDX, REG_RSI};
        [
            REG_RAX, REG_RDX, REG_RCX, REG_RBX, REG_RSI, REG_RDI, REG_RBP, REG_RSP, REG_R8, REG_R9, REG_R10,
            REG_R11, REG_R12, REG_R13, REG_R14, REG_R15,
        ]
    };
    let (mut registers, mut cursor) = ([0u128; 64], [0u128; 64]);
    let (registers, cursor) = (registers.as_mut_ptr().cast(), cursor.as_mut_ptr().cast());
    // SAFETY: both buffers are aligned, and several times as large as `unw_context_t` and `unw_cursor_t`. The
    // registers describe frames of this thread that stay on its stack until the handler returns.
    unsafe {
        if unw_getcontext(registers) != 0 || unw_init_local(cursor, registers) != 0 {
            return;
        }
        for (number, register) in (0..).zip(REGISTERS) {
            unw_set_reg(cursor, number, context.uc_mcontext.gregs[register as usize] as usize);
        }
        // libunwind expects a return address, and applies the rules of the instruction before it.
        unw_set_reg(cursor, UNW_REG_IP, program_counter(context) + 1);
        let mut address = 0;
        while unw_step(cursor) > 0 && unw_get_reg(cursor, UNW_REG_IP, &raw mut address) == 0 && visit(address)
        {
        }
    }
}
