//! A sampling CPU profiler for this process. It needs no privileges, tools or temporary files, so it works in an
//! empty container.
//!
//! A timer interrupts whichever thread is running after every 10 ms of CPU time, and the signal handler stores that
//! thread's call stack. Afterwards the addresses are resolved with the executable's own symbol table. Threads that
//! wait are not sampled, and inlined functions count as their callers. Only Linux on x86-64 and AArch64 is supported.

#[cfg(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64")))]
mod symbols;
#[cfg(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64")))]
mod unwind;
#[cfg(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64")))]
mod sampler;

#[cfg(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64")))]
pub use sampler::Profiler;

/// The capacity of the sample buffer, in stack frames.
pub const FRAMES_MAX: usize = 1 << 20;

/// Why no profile can be taken.
#[derive(Debug, thiserror::Error)]
pub enum ProfileError {
    #[error("another profile of this node is in progress")]
    Running,
    #[error("this node cannot profile itself: {0}")]
    Unavailable(std::io::Error),
}

/// On this platform, no profiler can be started.
#[cfg(not(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64"))))]
pub enum Profiler {}

#[cfg(not(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64"))))]
impl Profiler {
    pub fn start() -> Result<Profiler, ProfileError> {
        Err(ProfileError::Unavailable(std::io::Error::other("profiles need Linux on x86-64 or AArch64")))
    }

    pub fn finish(self) -> nodenomad_net::wire::Profile {
        match self {}
    }
}
