//! Finds the Unix user at the other end of a loopback TCP connection, with Linux's `sock_diag(7)`.
//!
//! The kernel looks up one socket by its addresses, and replies without blocking. `/proc/net/tcp` has the same
//! information, but a scan of it can skip a socket while others open and close.

use std::net::SocketAddr;

/// Returns the user ID of the process that has connected from `client` to `server`. Returns `None` if no process of
/// this machine has that socket open, or if the system does not report that.
#[cfg(target_os = "linux")]
pub fn uid(client: SocketAddr, server: SocketAddr) -> Option<u32> {
    use socket2::{Socket, Type};
    use std::io::Read;
    use std::net::IpAddr;

    const SOCK_DIAG_BY_FAMILY: u16 = 20;
    const REQUEST_BYTES: u32 = 72;
    let encode = |address: SocketAddr| match address.ip().to_canonical() {
        IpAddr::V4(ip) => (libc::AF_INET, (u128::from(ip.to_bits()) << 96).to_be_bytes()),
        IpAddr::V6(ip) => (libc::AF_INET6, ip.octets()),
    };
    let ((family, source), (_, destination)) = (encode(client), encode(server));
    let ports = [client.port().to_be_bytes(), server.port().to_be_bytes()].concat();
    let request: [&[u8]; 11] = [
        // `nlmsghdr`, without a sequence number or a sender.
        &REQUEST_BYTES.to_ne_bytes(),
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &(libc::NLM_F_REQUEST as u16).to_ne_bytes(),
        &[0; 8],
        // `inet_diag_req_v2`, for any state, interface and cookie.
        &[family as u8, libc::IPPROTO_TCP as u8, 0, 0],
        &[0xff; 4],
        &ports,
        &source,
        &destination,
        &[0; 4],
        &[0xff; 8],
    ];
    let protocol = Some(libc::NETLINK_SOCK_DIAG.into());
    let mut kernel = Socket::new(libc::AF_NETLINK.into(), Type::DGRAM.nonblocking(), protocol).ok()?;
    kernel.send(&request.concat()).ok()?;
    // `nlmsghdr` and `inet_diag_msg`. The kernel discards the attributes that follow them.
    let mut reply = [0; 88];
    let length = kernel.read(&mut reply).ok()?;
    let number = |at: usize| u32::from_ne_bytes([reply[at], reply[at + 1], reply[at + 2], reply[at + 3]]);
    let (uid, inode) = (number(80), number(84));
    // Without such a connection, the kernel may describe a listener. A closed socket has no inode, and may report root.
    let is_found = length == reply.len() && reply[4..6] == SOCK_DIAG_BY_FAMILY.to_ne_bytes();
    (is_found && reply[20..24] == ports[..] && inode != 0).then_some(uid)
}

/// Other systems do not report the owner of a socket.
#[cfg(not(target_os = "linux"))]
pub fn uid(_client: SocketAddr, _server: SocketAddr) -> Option<u32> {
    None
}

#[cfg(target_os = "linux")]
#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};
    use std::os::unix::fs::MetadataExt;

    #[test]
    fn only_an_open_connection_has_an_owner() {
        let own = std::fs::metadata("/proc/self").unwrap().uid();
        // A machine may lack IPv6. Java connects to an IPv4 address through an IPv6 socket.
        for (listen, connect) in
            [("127.0.0.1", "127.0.0.1"), ("::1", "::1"), ("127.0.0.1", "::ffff:127.0.0.1")]
        {
            if connect.contains(':') && TcpListener::bind("[::1]:0").is_err() {
                continue;
            }
            let listener = TcpListener::bind((listen, 0)).unwrap();
            let server = listener.local_addr().unwrap();
            let stream = TcpStream::connect((connect, server.port())).unwrap();
            let (_accepted, client) = listener.accept().unwrap();
            assert_eq!(uid(client, server), Some(own), "{connect}");
            assert_eq!(uid(server, SocketAddr::new(client.ip(), 1)), None, "a listener is no client");
            drop(stream);
            assert_eq!(uid(client, server), None, "{connect}");
        }
    }
}
