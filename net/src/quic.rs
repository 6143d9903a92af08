//! QUIC parameters and socket buffers, tuned for a cluster rather than the open internet.

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use quinn::crypto::{CryptoError, HmacKey};
use quinn::{AckFrequencyConfig, EndpointConfig, MtuDiscoveryConfig, TransportConfig, VarInt};
use raftmap_process::ParentOnly;
use socket2::{Domain, Protocol, Socket, Type};

use crate::congestion::TolerantCubicFactory;
use crate::identity::Identity;
use crate::limits::TransportLimits;

/// At most this many packets go to the kernel in one call (quinn's number), and one call carries at most 64 KiB.
const GSO_SEGMENTS_MAX: u16 = 10;
const MTU_LOOPBACK: u16 = 65_000 / GSO_SEGMENTS_MAX;
const MTU_REMOTE: u16 = 1452;
pub(crate) const STREAM_WINDOW: u32 = 1024 * 1024;
/// The send window of every connection, and the receive window of the side that dials, until it is known to be a peer's.
const CONNECTION_WINDOW: u32 = 2 * 1024 * 1024;
/// A node's receive window until a connection is known to be a peer's, or a client's that needs more. The reader may buffer 64 KiB
/// of a partial request besides.
pub(crate) const INITIAL_RECEIVE_WINDOW: u32 = 64 * 1024;
/// Streams of each kind that a peer may open.
const STREAMS_PER_PEER_MAX: u32 = 4;
const PEER_RECEIVE_WINDOW: u32 = 8 * 1024 * 1024;
const PEER_SEND_WINDOW: u64 = 8 * 1024 * 1024;

/// Gives a peer's connection larger windows and more streams than a client's.
pub(crate) fn widen_windows_for_peer(connection: &quinn::Connection) {
    connection.set_receive_window(VarInt::from_u32(PEER_RECEIVE_WINDOW));
    connection.set_send_window(PEER_SEND_WINDOW);
    connection.set_max_concurrent_bi_streams(VarInt::from_u32(STREAMS_PER_PEER_MAX));
    connection.set_max_concurrent_uni_streams(VarInt::from_u32(STREAMS_PER_PEER_MAX));
}

/// Sets the receive window of a client's connection.
pub(crate) fn set_receive_window(connection: &quinn::Connection, size: usize) {
    connection.set_receive_window(VarInt::from_u32(u32::try_from(size).unwrap_or(u32::MAX)));
}

/// Lets a request of this length come as fast as it can, and no more than that: a smaller window takes back nothing that was
/// granted, but grants nothing new until as much was read.
pub(crate) fn widen_window_for_request(connection: &quinn::Connection, window: usize, length: usize) {
    set_receive_window(connection, window.saturating_add(length));
    set_receive_window(connection, window);
}

pub(crate) fn transport_config(
    limits: &TransportLimits,
    keep_alive: Option<Duration>,
    local: bool,
) -> TransportConfig {
    let mut config = TransportConfig::default();
    config
        // A client needs one.
        .max_concurrent_bidi_streams(VarInt::from_u32(1))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .stream_receive_window(VarInt::from_u32(STREAM_WINDOW))
        .receive_window(VarInt::from_u32(CONNECTION_WINDOW))
        .send_window(u64::from(CONNECTION_WINDOW))
        .max_idle_timeout(limits.idle.try_into().ok())
        .keep_alive_interval(keep_alive)
        .initial_rtt(Duration::from_millis(20))
        .congestion_controller_factory(Arc::new(TolerantCubicFactory))
        .datagram_receive_buffer_size(None)
        .enable_segmentation_offload(limits.segmentation_offload)
        .allow_spin(false)
        .crypto_buffer_size(16 * 1024)
        .mtu_discovery_config(Some(mtu_discovery(local)))
        .ack_frequency_config(Some(ack_frequency()));
    config
}

/// Loopback carries packets of up to 64 KiB at the same cost per packet; elsewhere Ethernet's MTU is the limit.
fn mtu_discovery(local: bool) -> MtuDiscoveryConfig {
    let mut config = MtuDiscoveryConfig::default();
    config.upper_bound(if local { MTU_LOOPBACK } else { MTU_REMOTE });
    config
}

/// Acknowledges less often than every second packet: each ACK is a packet to encrypt, send, receive and decrypt.
fn ack_frequency() -> AckFrequencyConfig {
    let mut config = AckFrequencyConfig::default();
    config.ack_eliciting_threshold(VarInt::from_u32(10)).max_ack_delay(Some(Duration::from_millis(5)));
    config
}

/// The endpoint's settings. A stateless reset key that survives restarts lets peers detect a restart immediately.
pub(crate) fn endpoint_config(identity: &Identity) -> EndpointConfig {
    let mut config =
        EndpointConfig::new(Arc::new(StatelessResetKey(identity.derived_secret("raftmap stateless reset"))));
    // Connection ids without a checksum: ids from before a restart must not look invalid, or they would get no stateless reset.
    config.cid_generator(|| Box::new(quinn_proto::RandomConnectionIdGenerator::new(8)));
    // Cannot fail: `MTU_LOOPBACK` is a constant above the minimum of 1200.
    let _ = config.max_udp_payload_size(MTU_LOOPBACK);
    config
}

/// Makes and checks reset tokens.
struct StatelessResetKey([u8; 32]);

impl HmacKey for StatelessResetKey {
    fn sign(&self, data: &[u8], signature_out: &mut [u8]) {
        let signature = blake3::keyed_hash(&self.0, data);
        for (out, byte) in signature_out.iter_mut().zip(signature.as_bytes()) {
            *out = *byte;
        }
    }

    fn signature_len(&self) -> usize {
        blake3::OUT_LEN
    }

    fn verify(&self, data: &[u8], signature: &[u8]) -> Result<(), CryptoError> {
        let signature: [u8; blake3::OUT_LEN] = signature.try_into().map_err(|_| CryptoError)?;
        // `blake3::Hash` compares in constant time.
        if blake3::keyed_hash(&self.0, data) == signature { Ok(()) } else { Err(CryptoError) }
    }
}

/// Binds a socket with buffers large enough for a burst. Also returns the smaller buffer size if it is below `wanted`.
pub(crate) fn bind_udp_socket(
    addr: SocketAddr,
    wanted: usize,
) -> std::io::Result<(ParentOnly<UdpSocket>, Option<usize>)> {
    let socket =
        ParentOnly::open(|| Socket::new(Domain::for_address(addr), Type::DGRAM, Some(Protocol::UDP)))?;
    if addr.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    // Some systems grant less than requested and others refuse, so the actual sizes are read back below.
    let _refused = (socket.set_recv_buffer_size(wanted), socket.set_send_buffer_size(wanted));
    socket.bind(&addr.into())?;
    let got = socket.recv_buffer_size()?.min(socket.send_buffer_size()?);
    Ok((socket.convert(|socket| Ok(socket.into()))?, (got < wanted).then_some(got)))
}
