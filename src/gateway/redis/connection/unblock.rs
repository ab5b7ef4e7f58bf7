//! Lets `CLIENT UNBLOCK` end another connection's blocking command.
//!
//! The command honors a request only while no element is being popped for it, because no client would receive that
//! element. So the requester waits to learn whether the command was unblocked or ended by itself.

use nodenomad_resp::reply::Reply;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

/// The reply that an unblocked command gets.
#[derive(Clone, Copy)]
pub enum UnblockReason {
    Timeout,
    Error,
}

#[derive(Default)]
pub struct Unblock {
    state: Mutex<State>,
    requested: Notify,
}

#[derive(Default)]
enum State {
    #[default]
    NotBlocked,
    Blocked,
    Requested(UnblockReason, oneshot::Sender<()>),
}

/// Marks a connection as blocked until it is dropped.
pub struct Blocked<'a>(&'a Unblock);

impl Unblock {
    pub fn block(&self) -> Blocked<'_> {
        *self.state.lock() = State::Blocked;
        Blocked(self)
    }

    pub fn is_blocked(&self) -> bool {
        !matches!(*self.state.lock(), State::NotBlocked)
    }

    /// Asks the blocking command to end, and returns whether it did so because of this request.
    pub async fn request(&self, reason: UnblockReason) -> bool {
        let (sender, honored) = oneshot::channel();
        match &mut *self.state.lock() {
            state @ State::Blocked => *state = State::Requested(reason, sender),
            _ => return false,
        }
        self.requested.notify_one();
        honored.await.is_ok()
    }

    /// Waits until there may be a request.
    pub async fn requested(&self) {
        self.requested.notified().await;
    }

    pub fn is_requested(&self) -> bool {
        matches!(*self.state.lock(), State::Requested(..))
    }

    /// Honors a pending request, and returns the reply with which the command must end.
    pub fn honor(&self, timeout_reply: Reply) -> Option<Reply> {
        let mut state = self.state.lock();
        let State::Requested(reason, honored) = std::mem::replace(&mut *state, State::Blocked) else {
            return None;
        };
        let _ = honored.send(()); // the requester may have disconnected
        Some(match reason {
            UnblockReason::Timeout => timeout_reply,
            UnblockReason::Error => Reply::error("UNBLOCKED client unblocked via CLIENT UNBLOCK"),
        })
    }
}

impl Drop for Blocked<'_> {
    fn drop(&mut self) {
        *self.0.state.lock() = State::NotBlocked;
    }
}
