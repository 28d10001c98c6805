//! The constants of conntrack's netlink protocol.

/// `linux/netfilter/nfnetlink_conntrack.h`: NFNL_SUBSYS_CTNETLINK, then IPCTNL_MSG_CT_NEW, GET,
/// DELETE and GET_STATS.
pub(super) const NEW: u16 = 0x100;
pub(super) const GET: u16 = 0x101;
pub(crate) const DELETE: u16 = 0x102;
pub(super) const STATS: u16 = 0x105;
/// CTA_STATS_GLOBAL: entries of the namespace.
pub(super) const STATS_ENTRIES: u16 = 1;
/// CTA.
pub(super) const TUPLE_ORIGINAL: u16 = 1;
pub(super) const TUPLE_REPLY: u16 = 2;
pub(super) const STATUS: u16 = 3;
pub(super) const PROTOCOL_INFO: u16 = 4;
pub(super) const TIMEOUT: u16 = 7;
pub(super) const MARK: u16 = 8;
pub(super) const ID: u16 = 12;
pub(super) const ZONE: u16 = 18;
/// CTA_TUPLE.
pub(super) const TUPLE_IP: u16 = 1;
pub(super) const TUPLE_PROTOCOL: u16 = 2;
/// CTA_IP.
pub(super) const IP4_SOURCE: u16 = 1;
pub(super) const IP4_DESTINATION: u16 = 2;
pub(super) const IP6_SOURCE: u16 = 3;
pub(super) const IP6_DESTINATION: u16 = 4;
/// CTA_PROTO.
pub(super) const PROTOCOL_NUMBER: u16 = 1;
pub(super) const SOURCE_PORT: u16 = 2;
pub(super) const DESTINATION_PORT: u16 = 3;
/// CTA_PROTOINFO_TCP and CTA_PROTOINFO_TCP_STATE, then TCP_CONNTRACK_TIME_WAIT and
/// TCP_CONNTRACK_CLOSE from `linux/netfilter/nf_conntrack_tcp.h`.
pub(super) const INFO_TCP: u16 = 1;
pub(super) const TCP_STATE: u16 = 1;
pub(super) const TCP_OVER: [u8; 2] = [7, 8];
/// TCP_CONNTRACK_ESTABLISHED, then TCP_CONNTRACK_FIN_WAIT and TCP_CONNTRACK_CLOSE_WAIT.
pub(super) const TCP_ESTABLISHED: u8 = 3;
pub(super) const TCP_HALF_CLOSED: [u8; 2] = [4, 5];
/// CTA_PROTOINFO_TCP_FLAGS_ORIGINAL and IP_CT_TCP_FLAG_CLOSE_INIT.
pub(super) const TCP_CLIENT_FLAGS: u16 = 4;
pub(super) const SENT_FIRST_FIN: u8 = 4;
/// IP_CT_TCP_FLAG_BE_LIBERAL, which an entry gets if conntrack has missed the handshake.
pub(super) const PICKED_UP: u8 = 8;
/// `linux/netfilter/nf_conntrack_common.h`: IPS_SEEN_REPLY, IPS_ASSURED, IPS_CONFIRMED and
/// IPS_DST_NAT.
pub(super) const SEEN_REPLY: u32 = 1 << 1;
pub(super) const ASSURED: u32 = 1 << 2;
pub(super) const CONFIRMED: u32 = 1 << 3;
pub(super) const DST_NAT: u32 = 1 << 5;
/// IP protocol numbers.
pub(super) const TCP: u8 = 6;
pub(super) const UDP: u8 = 17;
/// NFPROTO.
pub(super) const ANY: u8 = 0;
pub(super) const IPV4: u8 = 2;
pub(super) const IPV6: u8 = 10;
