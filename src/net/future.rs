//! Boxing of large futures without a copy on the stack.
//!
//! `Box::pin(future)` builds the future on the stack and then copies all of it, although a future that has not started
//! holds only its arguments. The temporary, and the inlined `poll` of the future, also enlarge the caller's stack
//! frame. The caller then probes every page of that frame on each poll, even if it never takes that branch.

use futures_util::future::BoxFuture;

/// Like `Box::pin(make())`. The memory is allocated first, which lets the compiler build the future in place.
#[inline(never)]
pub fn boxed<'a, F: Future + Send + 'a>(make: impl FnOnce() -> F) -> BoxFuture<'a, F::Output> {
    let memory = Box::<F>::new_uninit();
    let future: Box<F> = Box::write(memory, make());
    Box::<F>::into_pin(future)
}
