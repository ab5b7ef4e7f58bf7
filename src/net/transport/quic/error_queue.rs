//! Reads ICMP "port unreachable" messages from the error queue of a UDP socket on Linux (`IP_RECVERR` in `ip(7)`).
//!
//! The kernel queues errors for the socket that sent the packet, so every packet of every connection serves as a probe.
//! A separate socket for probes would get few responses, because hosts limit the rate of ICMP messages per destination.
//! Queued errors occupy the receive buffer, so the queue is enabled only by the task that drains it.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsRawFd;

use socket2::SockAddr;
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::sync::mpsc;

/// The levels and names of the socket options, which also identify the control message of an error.
const OPTIONS: [(libc::c_int, libc::c_int); 2] =
    [(libc::IPPROTO_IP, libc::IP_RECVERR), (libc::IPPROTO_IPV6, libc::IPV6_RECVERR)];

/// Enables the error queue, and reports closed ports until the runtime shuts down.
pub(super) async fn report_closed_ports(socket: &UdpSocket, reports: &mpsc::Sender<SocketAddr>) {
    enable(socket);
    while let Ok(closed) = socket.async_io(Interest::ERROR, || next_error(socket)).await {
        if let Some(address) = closed {
            let _ = reports.try_send(SocketAddr::new(address.ip().to_canonical(), address.port()));
        }
    }
}

/// A dual-stack socket needs both options, and an IPv4 socket rejects the second.
fn enable(socket: &UdpSocket) {
    let on: libc::c_int = 1;
    let length = size_of::<libc::c_int>() as libc::socklen_t;
    for (level, name) in OPTIONS {
        // SAFETY: the call reads `length` bytes, which is the size of `on`.
        unsafe { libc::setsockopt(socket.as_raw_fd(), level, name, (&raw const on).cast(), length) };
    }
}

/// Takes one error from the queue. Returns the packet's destination if its port was closed.
fn next_error(socket: &UdpSocket) -> io::Result<Option<SocketAddr>> {
    // Aligned for control messages, and large enough for those that quinn enables as well.
    let mut control = [0u64; 64];
    // SAFETY: `message` points to the address storage and to `control`, with their sizes, and both outlive the call. The
    // kernel initializes the address and sets its length. The `CMSG` functions stay within the bytes that it wrote.
    let received = unsafe {
        SockAddr::try_init(|storage, length| {
            let mut message: libc::msghdr = std::mem::zeroed();
            message.msg_name = storage.cast();
            message.msg_namelen = *length;
            message.msg_controllen = size_of_val(&control) as _;
            message.msg_control = control.as_mut_ptr().cast();
            if libc::recvmsg(socket.as_raw_fd(), &raw mut message, libc::MSG_ERRQUEUE) < 0 {
                // Whatever the cause, the reader must go on with the next error.
                return Err(io::ErrorKind::WouldBlock.into());
            }
            *length = message.msg_namelen;
            let mut next = libc::CMSG_FIRSTHDR(&raw const message);
            while let Some(header) = next.as_ref() {
                if OPTIONS.contains(&(header.cmsg_level, header.cmsg_type)) {
                    let error = libc::CMSG_DATA(next).cast::<libc::sock_extended_err>().read_unaligned();
                    return Ok(error.ee_errno == libc::ECONNREFUSED as u32);
                }
                next = libc::CMSG_NXTHDR(&raw const message, next);
            }
            Ok(false)
        })
    };
    let (is_closed, destination) = received?;
    Ok(destination.as_socket().filter(|_| is_closed))
}
