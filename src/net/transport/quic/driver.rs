//! CPU accounting for the task that drives a QUIC connection.
//!
//! That task encrypts and sends the connection's packets, and decrypts those that arrive. quinn spawns it while it
//! creates the connection, and returns no handle, so a task-local value tells [`MeteringRuntime`] whose task it is. The
//! system calls that receive packets belong to the endpoint's task, which all connections share, and are not charged.

use std::future::poll_fn;
use std::io;
use std::net::UdpSocket;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::Instant;

use futures_util::future::BoxFuture;
use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime};

use crate::scheduler::Lane;

tokio::task_local! {
    static CREATING: DriverAccount;
}

/// The lane that pays for the task of one connection, if any.
#[derive(Clone, Default)]
pub(super) struct DriverAccount(Arc<OnceLock<Lane>>);

/// tokio's runtime for quinn, which also charges each connection's task to its [`DriverAccount`].
#[derive(Debug)]
pub(super) struct MeteringRuntime;

impl DriverAccount {
    /// Assigns the task of the connection that `create` creates to this account.
    pub(super) fn assign<R>(&self, create: impl FnOnce() -> R) -> R {
        CREATING.sync_scope(self.clone(), create)
    }

    /// Charges `lane` from now on. Later calls have no effect.
    pub(super) fn charge_to(&self, lane: &Lane) {
        self.0.get_or_init(|| lane.clone());
    }

    async fn drive(self, mut driver: BoxFuture<'static, ()>) {
        let unmetered = poll_fn(|context| match self.0.get() {
            Some(lane) => Poll::Ready(Some(lane.clone())),
            None => driver.as_mut().poll(context).map(|()| None),
        });
        let Some(lane) = unmetered.await else { return };
        lane.metered(driver).await;
    }
}

impl Runtime for MeteringRuntime {
    fn spawn(&self, task: BoxFuture<'static, ()>) {
        match CREATING.try_with(DriverAccount::clone) {
            Ok(account) => TokioRuntime.spawn(Box::pin(account.drive(task))),
            Err(_) => TokioRuntime.spawn(task),
        }
    }

    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        TokioRuntime.new_timer(at)
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        TokioRuntime.wrap_udp_socket(socket)
    }

    fn now(&self) -> Instant {
        TokioRuntime.now()
    }
}
