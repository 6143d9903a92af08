//! QUIC parameters and socket buffers, tuned for a cluster rather than the open internet.
//!
//! A node cannot tell a peer from a client before the handshake, and it may have many clients. So every connection
//! starts with a single stream and a small receive window, which bounds the memory that the connection can tie up.
//! [`widen_windows_for_peer`] raises the limits once the other side has proved to be a node. For a client, the `window`
//! module decides when the receive window grows.
//!
//! The delay of acknowledgements cannot change after the handshake. So a client [announces itself](announce_client) in
//! its first packet, and the node [chooses](is_announced_client) the delay by that.

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use quinn::crypto::{CryptoError, HmacKey};
use quinn::{AckFrequencyConfig, EndpointConfig, MtuDiscoveryConfig, TransportConfig, VarInt};
use quinn_proto::{ConnectionIdGenerator, RandomConnectionIdGenerator};
use raftmap_process::ParentOnly;
use socket2::{Domain, Protocol, Socket, Type};

use crate::congestion::TolerantCubicFactory;
use crate::identity::Identity;
use crate::limits::TransportLimits;

/// The most packets that quinn hands to the kernel in one call, with generic segmentation offload (GSO).
const GSO_SEGMENTS_MAX: u16 = 10;
/// The largest UDP payload on loopback, in bytes. The packets of one GSO call must fit into 64 KiB together.
const MTU_LOOPBACK: u16 = 65_000 / GSO_SEGMENTS_MAX;
/// The largest UDP payload elsewhere, in bytes: Ethernet's 1,500 without the IPv6 and UDP headers.
const MTU_REMOTE: u16 = 1452;

/// The receive window of each stream, in bytes.
pub(crate) const STREAM_WINDOW: u32 = 1024 * 1024;
/// The initial send window of every connection, and the initial receive window of the side that dials, in bytes.
const CONNECTION_WINDOW: u32 = 2 * 1024 * 1024;
/// The initial receive window of a connection that a node accepts, in bytes. In addition, the node's reader may buffer
/// 64 KiB of a partial request.
pub(crate) const INITIAL_RECEIVE_WINDOW: u32 = 64 * 1024;

/// The number of bidirectional streams that a peer may have open, and likewise of unidirectional streams.
const STREAMS_PER_PEER_MAX: u32 = 4;
/// The receive window of a peer's connection, over all its streams, in bytes.
const PEER_RECEIVE_WINDOW: u32 = 8 * 1024 * 1024;
/// The limit on the unacknowledged bytes that are sent on a peer's connection.
const PEER_SEND_WINDOW: u64 = 8 * 1024 * 1024;

/// The round trip that is assumed until one is measured. It determines how soon a lost handshake packet is resent.
const INITIAL_RTT: Duration = Duration::from_millis(20);
/// The most bytes of TLS handshake data that a connection buffers when they arrive out of order.
const CRYPTO_BUFFER_BYTES: usize = 16 * 1024;
/// The number of packets that the other side may receive without acknowledging them at once.
const UNACKNOWLEDGED_PACKETS_MAX: u32 = 10;
/// The longest delay of an acknowledgement between nodes. A lost packet that no other follows is resent this much later.
const ACK_DELAY_MAX: Duration = Duration::from_millis(5);
/// The same between a client and a node. A call within this time carries the acknowledgement of the previous response,
/// which would otherwise cost a timer and a packet.
const CLIENT_ACK_DELAY_MAX: Duration = Duration::from_millis(25);
/// The length of the connection id to which a client sends its first packet. A node that dials uses quinn's 20 bytes.
const CLIENT_FIRST_ID_BYTES: usize = 19;
/// The length of the connection ids that this side issues.
const CONNECTION_ID_BYTES: usize = 8;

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

/// Lets a client send `length` bytes beyond its receive window of `window` bytes, once.
///
/// The window is widened and at once narrowed again. QUIC cannot take back what it has granted, so the extra bytes may
/// still arrive. After that, QUIC grants nothing new until as many bytes have been read.
pub(crate) fn widen_window_for_request(connection: &quinn::Connection, window: usize, length: usize) {
    set_receive_window(connection, window.saturating_add(length));
    set_receive_window(connection, window);
}

/// Returns the QUIC parameters with which a connection starts. `keep_alive` is the interval of keep-alives, if this
/// side sends them. `local` says whether the connection runs over loopback.
pub(crate) fn transport_config(
    limits: &TransportLimits,
    keep_alive: Option<Duration>,
    local: bool,
) -> TransportConfig {
    let mut config = TransportConfig::default();
    config
        // A client needs only one stream.
        .max_concurrent_bidi_streams(VarInt::from_u32(1))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .stream_receive_window(VarInt::from_u32(STREAM_WINDOW))
        .receive_window(VarInt::from_u32(CONNECTION_WINDOW))
        .send_window(u64::from(CONNECTION_WINDOW))
        .max_idle_timeout(limits.idle.try_into().ok())
        .keep_alive_interval(keep_alive)
        .initial_rtt(INITIAL_RTT)
        .congestion_controller_factory(Arc::new(TolerantCubicFactory))
        .datagram_receive_buffer_size(None)
        .enable_segmentation_offload(limits.segmentation_offload)
        .allow_spin(false)
        .crypto_buffer_size(CRYPTO_BUFFER_BYTES)
        .mtu_discovery_config(Some(mtu_discovery(local)))
        .ack_frequency_config(Some(ack_frequency(ACK_DELAY_MAX)));
    config
}

/// Returns the bounds for discovering the packet size. Loopback (`local`) carries large packets at the same cost per
/// packet as small packets. Elsewhere, Ethernet's MTU is the limit.
fn mtu_discovery(local: bool) -> MtuDiscoveryConfig {
    let mut config = MtuDiscoveryConfig::default();
    config.upper_bound(if local { MTU_LOOPBACK } else { MTU_REMOTE });
    config
}

/// Returns settings that ask for fewer acknowledgements than QUIC's default of one for every second packet. Each ACK is
/// a packet to encrypt, send, receive and decrypt.
fn ack_frequency(delay_max: Duration) -> AckFrequencyConfig {
    let mut config = AckFrequencyConfig::default();
    config
        .ack_eliciting_threshold(VarInt::from_u32(UNACKNOWLEDGED_PACKETS_MAX))
        .max_ack_delay(Some(delay_max));
    config
}

/// Lets the other side delay its acknowledgements for as long as suits a client's connection.
pub(crate) fn allow_late_acks(config: &mut TransportConfig) {
    config.ack_frequency_config(Some(ack_frequency(CLIENT_ACK_DELAY_MAX)));
}

/// Marks the first packet of each connection as a client's.
pub(crate) fn announce_client(config: &mut quinn::ClientConfig) {
    let first_id = || RandomConnectionIdGenerator::new(CLIENT_FIRST_ID_BYTES).generate_cid();
    config.initial_dst_cid_provider(Arc::new(first_id));
}

/// Returns whether the other side says that it is a client. Anyone can say so, which delays only its own packets.
pub(crate) fn is_announced_client(incoming: &quinn::Incoming) -> bool {
    incoming.orig_dst_cid().len() == CLIENT_FIRST_ID_BYTES
}

/// Returns the settings of an endpoint.
///
/// The key for stateless resets is derived from the identity, so it survives a restart. A restarted node can thus reset
/// its old connections, and its peers notice the restart without waiting for a timeout.
pub(crate) fn endpoint_config(identity: &Identity) -> EndpointConfig {
    let reset_key = StatelessResetKey(identity.derived_secret("raftmap stateless reset"));
    let mut config = EndpointConfig::new(Arc::new(reset_key));

    // Use connection ids without a checksum. Otherwise an id from before a restart would look invalid, and get no
    // stateless reset.
    config.cid_generator(|| Box::new(RandomConnectionIdGenerator::new(CONNECTION_ID_BYTES)));

    // Cannot fail: `MTU_LOOPBACK` is a constant above the minimum of 1200.
    let _ = config.max_udp_payload_size(MTU_LOOPBACK);
    config
}

/// The key with which an endpoint makes and checks stateless reset tokens, using keyed BLAKE3.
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

/// Binds a UDP socket, and requests buffers of `wanted` bytes so that bursts are not dropped.
///
/// Returns the socket and, if either buffer is smaller than `wanted`, the size of the smaller buffer.
pub(crate) fn bind_udp_socket(
    addr: SocketAddr,
    wanted: usize,
) -> std::io::Result<(ParentOnly<UdpSocket>, Option<usize>)> {
    let socket =
        ParentOnly::open(|| Socket::new(Domain::for_address(addr), Type::DGRAM, Some(Protocol::UDP)))?;

    // An IPv6 socket also serves IPv4.
    if addr.is_ipv6() {
        socket.set_only_v6(false)?;
    }

    // Some systems grant less than requested and others refuse, so the actual sizes are read back below.
    let _refused = (socket.set_recv_buffer_size(wanted), socket.set_send_buffer_size(wanted));
    socket.bind(&addr.into())?;

    let granted = socket.recv_buffer_size()?.min(socket.send_buffer_size()?);
    let smaller_size = if granted < wanted { Some(granted) } else { None };

    let socket = socket.convert(|socket| Ok(socket.into()))?;
    Ok((socket, smaller_size))
}
