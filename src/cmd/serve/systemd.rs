//! The service notification protocol of systemd (`sd_notify`), for units with `Type=notify`.
//!
//! | message | when |
//! |---|---|
//! | `STATUS=` | whenever the reason at `/readyz` changes |
//! | `READY=1` | once, when the node is ready or has waited [`BLOCKED_TIMEOUT`] for other nodes |
//! | `STOPPING=1` | after a stop signal |
//!
//! `systemctl start` blocks until `READY=1`. During a rolling restart it should block until the node has caught up. But
//! the first node of a cluster cannot be ready before the operator has started the second, so a wait for other nodes
//! must not block it for long.
//!
//! Without `NOTIFY_SOCKET`, nothing is sent. A message that cannot be sent is logged, and does not stop the node.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout, timeout_at};

use nodenomad_net::exec::Exec;
use nodenomad_node::readiness::Readiness;

/// How long a node waits for other nodes before it reports its start as complete. This is long enough for an election.
pub const BLOCKED_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a message may wait for space in the socket's queue.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);

/// Reports a node's state to systemd.
pub struct Notifier {
    socket: OsString,
    task: JoinHandle<()>,
}

impl Notifier {
    /// Starts to report the changes of `readiness`, which must already have a hold. Returns `None` if systemd does not
    /// expect notifications.
    pub fn from_environment(readiness: &Readiness) -> Option<Notifier> {
        let socket = std::env::var_os("NOTIFY_SOCKET").filter(|socket| !socket.is_empty())?;
        let (readiness, address) = (readiness.clone(), socket.clone());
        let task = Exec::Threads.spawn(follow(readiness, move |message| send(address.clone(), message)));
        Some(Notifier { socket, task })
    }

    /// Sends the last message.
    pub async fn stopping(self) {
        self.task.abort();
        // The task was canceled. Waiting for it keeps its messages before this one.
        let _ = self.task.await;
        send(self.socket, "STOPPING=1\nSTATUS=stopping\n".to_owned()).await;
    }
}

/// Calls `send` for each change of `readiness`. Runs forever.
async fn follow<F: Future<Output = ()>>(readiness: Readiness, send: impl Fn(String) -> F) {
    let (mut reason, mut has_started, mut deadline) = (readiness.reason(), false, None::<Instant>);
    loop {
        let is_blocked = reason.as_ref().is_some_and(|reason| reason.is_blocked);
        deadline = is_blocked.then(|| deadline.unwrap_or_else(|| Instant::now() + BLOCKED_TIMEOUT));
        let is_due = reason.is_none() || deadline.is_some_and(|deadline| deadline <= Instant::now());
        let ready = if is_due && !has_started { "READY=1\n" } else { "" };
        has_started |= is_due;
        // A line break would start another field.
        let status = reason.as_ref().map_or("ready".to_owned(), |reason| reason.text.replace('\n', " "));
        send(format!("{ready}STATUS={status}\n")).await;

        let changed = readiness.changed(reason.as_ref());
        let next = match deadline.filter(|_| !has_started) {
            Some(deadline) => timeout_at(deadline, changed).await.ok(),
            None => Some(changed.await),
        };
        reason = next.unwrap_or(reason);
    }
}

async fn send(socket: OsString, message: String) {
    // Each message has its own connection, because systemd may have recreated its socket.
    let sent = async {
        let connection = UnixDatagram::unbound()?;
        connection.connect_addr(&parse_address(&socket)?)?;
        connection.set_nonblocking(true)?;
        let connection = tokio::net::UnixDatagram::from_std(connection)?;
        timeout(SEND_TIMEOUT, connection.send(message.as_bytes())).await?
    };
    let sent: io::Result<usize> = sent.await;
    if let Err(error) = sent {
        tracing::warn!(%error, socket = %socket.display(), "cannot notify systemd through NOTIFY_SOCKET");
    }
}

/// Parses a path, or `@` followed by a name in Linux's abstract namespace.
fn parse_address(socket: &OsStr) -> io::Result<SocketAddr> {
    #[cfg(target_os = "linux")]
    if let Some(name) = socket.as_encoded_bytes().strip_prefix(b"@") {
        use std::os::linux::net::SocketAddrExt;
        return SocketAddr::from_abstract_name(name);
    }
    SocketAddr::from_pathname(socket)
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;
    use tokio::time::sleep;

    use super::*;

    fn messages(readiness: &Readiness) -> mpsc::UnboundedReceiver<String> {
        let (sender, receiver) = mpsc::unbounded_channel();
        tokio::spawn(follow(readiness.clone(), move |message| std::future::ready(_ = sender.send(message))));
        receiver
    }

    #[tokio::test(start_paused = true)]
    async fn start_completes_only_after_long_work() {
        let readiness = Readiness::default();
        let (hold, mut messages) = (readiness.hold("waiting"), messages(&readiness));
        hold.blocked("no quorum");
        assert_eq!(messages.recv().await.unwrap(), "STATUS=no quorum\n");
        hold.working("catching up\nREADY=1");
        assert_eq!(messages.recv().await.unwrap(), "STATUS=catching up READY=1\n");
        assert!(timeout(100 * BLOCKED_TIMEOUT, messages.recv()).await.is_err());
        drop(hold);
        assert_eq!(messages.recv().await.unwrap(), "READY=1\nSTATUS=ready\n");
    }

    #[tokio::test(start_paused = true)]
    async fn start_completes_while_the_node_waits_for_other_nodes() {
        let (readiness, begin) = (Readiness::default(), Instant::now());
        let (hold, mut messages) = (readiness.hold("waiting"), messages(&readiness));
        hold.blocked("1 of 3");
        assert_eq!(messages.recv().await.unwrap(), "STATUS=1 of 3\n");
        sleep(BLOCKED_TIMEOUT / 2).await;
        hold.blocked("2 of 3");
        assert_eq!(messages.recv().await.unwrap(), "STATUS=2 of 3\n");
        assert_eq!(messages.recv().await.unwrap(), "READY=1\nSTATUS=2 of 3\n");
        assert_eq!(begin.elapsed(), BLOCKED_TIMEOUT, "a new reason does not restart the wait");
        drop(hold);
        assert_eq!(messages.recv().await.unwrap(), "STATUS=ready\n");
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn abstract_socket_receives_messages() {
        let name = OsString::from(format!("@nodenomad-test-{}", std::process::id()));
        let socket = UnixDatagram::bind_addr(&parse_address(&name).unwrap()).unwrap();
        assert_eq!(socket.local_addr().unwrap().as_pathname(), None);
        socket.set_nonblocking(true).unwrap();
        send(name, "READY=1\n".to_owned()).await;
        let mut message = [0; 16];
        let length = socket.recv(&mut message).unwrap();
        assert_eq!(&message[..length], b"READY=1\n");
    }
}
