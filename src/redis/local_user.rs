//! Finds the user of this machine who owns a TCP socket, so that a listener without a password can refuse other users.
//!
//! Linux answers the question through netlink, as `sock_diag(7)` describes. No other system is asked.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use raftmap_net::listen::unmapped;
use raftmap_process::check_names_one_user;
use rustix::process::geteuid;

/// What the system knows about one socket.
struct SocketEntry {
    is_listening: bool,
    /// `None` once the socket's process has closed it. Linux then reports root, whoever the owner was.
    user: Option<u32>,
}

/// Checks that the system tells who owns a socket, by asking about this process's listener at `address`.
pub(super) fn check_users_are_known(address: SocketAddr) -> io::Result<()> {
    check_names_one_user(geteuid().as_raw())?;

    let address = unmapped(address);
    let anywhere =
        if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    find_socket(address, SocketAddr::new(anywhere, 0)).map(drop)
}

/// Returns whether the connection from `client` to `listener` comes from this machine, or this container.
pub(super) fn is_on_this_machine(client: SocketAddr, listener: SocketAddr) -> bool {
    raftmap_net::is_loopback(client)
        || find_socket(unmapped(client), unmapped(listener)).is_ok_and(|socket| !socket.is_listening)
}

/// Checks that the connection from `client` to `listener` belongs to this process's user or to root. The error says
/// whose it is instead.
pub(super) fn check_is_own_user(client: SocketAddr, listener: SocketAddr) -> Result<(), String> {
    match find_socket(unmapped(client), unmapped(listener)) {
        Ok(SocketEntry { is_listening: false, user: Some(user) }) => {
            check_names_one_user(user).map_err(|error| format!("an unknown user ({error})"))?;
            if user == 0 || user == geteuid().as_raw() { Ok(()) } else { Err(format!("user {user}")) }
        }
        // If the client's socket is gone, Linux answers with any listener on the client's port.
        Ok(_) => Err("an unknown user, who has already closed the connection".into()),
        Err(error) => Err(format!("an unknown user ({error})")),
    }
}

/// Looks up the socket that is bound to `local` and connected to `remote`.
#[cfg(target_os = "linux")]
fn find_socket(local: SocketAddr, remote: SocketAddr) -> io::Result<SocketEntry> {
    use std::net::IpAddr;

    use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};

    const SOCK_DIAG_BY_FAMILY: u16 = 20;
    const NLM_F_REQUEST: u16 = 1;
    const IPPROTO_TCP: u8 = 6;
    const TCP_LISTEN: u8 = 10;
    const LOOPBACK_INTERFACE: u32 = 1;
    const REQUEST_BYTES: u32 = 72;
    // The offsets in the reply, which is an `nlmsghdr` followed by an `inet_diag_msg` or by an error number.
    const KIND: usize = 4;
    const ERROR: usize = 16;
    const STATE: usize = 17;
    const USER: usize = 80;
    const INODE: usize = 84;

    let padded = |address: SocketAddr| match address.ip() {
        IpAddr::V4(ip) => (u128::from(ip.to_bits()) << 96).to_be_bytes(),
        IpAddr::V6(ip) => ip.octets(),
    };
    let family = if local.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let request = [
        // `nlmsghdr`, with no sequence number and no sender.
        &REQUEST_BYTES.to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &NLM_F_REQUEST.to_ne_bytes(),
        &[0; 8],
        // `inet_diag_req_v2`, for a socket in any state and with any cookie.
        &[family.as_raw() as u8, IPPROTO_TCP, 0, 0],
        &[0xff; 4],
        &local.port().to_be_bytes(),
        &remote.port().to_be_bytes(),
        &padded(local),
        &padded(remote),
        &LOOPBACK_INTERFACE.to_ne_bytes(),
        &[0xff; 8],
    ]
    .concat();

    // The kernel queues its reply before `send` returns, so nothing here waits.
    let mut reply = [0; INODE + 4];
    let (length, _) = raftmap_process::without_forks(|| {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let kernel = rustix::net::socket_with(
            AddressFamily::NETLINK,
            SocketType::DGRAM,
            flags,
            Some(netlink::SOCK_DIAG),
        )?;
        rustix::net::send(&kernel, &request, SendFlags::empty())?;
        rustix::net::recv(&kernel, &mut reply, RecvFlags::empty())
    })?;

    let word = |at: usize| u32::from_ne_bytes(std::array::from_fn(|byte| reply[at + byte]));
    if !reply[KIND..].starts_with(&SOCK_DIAG_BY_FAMILY.to_ne_bytes()) || length < reply.len() {
        return Err(io::Error::from_raw_os_error(word(ERROR).cast_signed().wrapping_neg()));
    }
    Ok(SocketEntry { is_listening: reply[STATE] == TCP_LISTEN, user: (word(INODE) != 0).then(|| word(USER)) })
}

#[cfg(not(target_os = "linux"))]
fn find_socket(_local: SocketAddr, _remote: SocketAddr) -> io::Result<SocketEntry> {
    Err(io::Error::new(io::ErrorKind::Unsupported, "only Linux tells that"))
}

#[cfg(test)]
mod tests {
    #[cfg(target_os = "linux")]
    #[test]
    fn a_connection_has_a_user_only_until_it_is_closed() {
        use std::net::{TcpListener, TcpStream};

        use super::*;

        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let client = TcpStream::connect(address).unwrap();
        let (_accepted, from) = listener.accept().unwrap();
        assert_eq!(check_is_own_user(from, address), Ok(()));
        client.shutdown(std::net::Shutdown::Write).unwrap();
        assert_eq!(check_is_own_user(from, address), Ok(()));

        // A child that another test has just forked holds the socket until it runs its program.
        drop(client);
        assert!((0..1_000_000).any(|_| check_is_own_user(from, address).is_err()));

        let other = TcpListener::bind("127.0.0.1:0").unwrap();
        assert!(check_is_own_user(other.local_addr().unwrap(), address).is_err(), "a listener is no client");
    }
}
