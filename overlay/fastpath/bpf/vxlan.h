/* Adds and removes the outer headers, in the format of the kernel's VXLAN device. */
#pragma once

#include "frame.h"

#define AF_INET 2
#define AF_INET6 10
#define PACKET_HOST 0

/* Flags of `bpf_skb_adjust_room` that Debian 12's headers lack. A kernel that lacks one fails the call and changes nothing. */
#define DECAP_L3_IPV4 (1ULL << 7)
#define DECAP_L3_IPV6 (1ULL << 8)
#define DECAP_L4_UDP (1ULL << 10)

#define VXLAN_HAS_VNI 0x08000000
/* The kernel's defaults: `ip_default_ttl` and `ip_local_port_range`. */
#define OUTER_TTL 64
#define SOURCE_PORT_MIN 32768
#define SOURCE_PORTS (60999 - SOURCE_PORT_MIN)

struct tunnel {
	struct udphdr udp;
	__be32 flags;
	__be32 vni; /* in the upper 24 bits; the rest is reserved */
};

/* What encapsulation inserts between a frame's Ethernet header and its IP header. */
#define OVERHEAD(ip_header) (sizeof(ip_header) + sizeof(struct tunnel) + ETH_HLEN)

struct outer {
	__u16 pad; /* aligns the IP header */
	struct ethhdr eth;
	union {
		struct {
			struct iphdr ip4;
			struct tunnel over4;
			struct ethhdr inner4;
		};
		struct {
			struct ipv6hdr ip6;
			struct tunnel over6;
			struct ethhdr inner6;
		};
	};
} __attribute__((aligned(8)));

/* The functions below take the outer family as `ipv4`. */

static __always_inline __u32 overhead(bool ipv4)
{
	return ipv4 ? OVERHEAD(struct iphdr) : OVERHEAD(struct ipv6hdr);
}

static __always_inline struct tunnel *tunnel_of(struct outer *outer, bool ipv4)
{
	return ipv4 ? &outer->over4 : &outer->over6;
}

static __always_inline bool is_v4_mapped(const __be32 *address)
{
	return !address[0] && !address[1] && address[2] == bpf_htonl(0xffff);
}

/* RFC 3168, 9.1.1: the outer header copies the inner ECN field, except for a congestion mark. */
static __always_inline __u8 outer_ecn(const struct frame *frame)
{
	return frame->ecn == ECN_CE ? ECT_0 : frame->ecn;
}

/* The outer UDP checksum of an unsegmented packet, or 0 if `outer` already has the right one. */
static __always_inline __u16 tunnel_checksum(struct outer *outer, bool ipv4, const struct frame *frame)
{
	const struct tunnel *tunnel = tunnel_of(outer, ipv4);
	__u64 addresses = ipv4 ? (__u64)outer->ip4.saddr + outer->ip4.daddr :
				 sum_words(&outer->ip6.saddr, 2 * sizeof(struct in6_addr));

	return checksum(addresses + bpf_htons(IPPROTO_UDP) + tunnel->udp.len + sum_words(tunnel, sizeof(*tunnel)) + frame_sum(frame));
}

/* The kernel's choice among the source ports. All packets of a flow need the same port, for ECMP, RSS and GRO. */
static __always_inline __u64 source_port_index(struct __sk_buff *skb)
{
	__u32 hash = bpf_get_hash_recalc(skb);

	return (__u64)(hash ^ hash << 16) * SOURCE_PORTS >> 32;
}

/* Kernels differ in whether their range includes the last port. This rounds the flow hash down to a value on which they agree. */
static __always_inline void pin_source_port(struct __sk_buff *skb)
{
	__u32 hash = (source_port_index(skb) << 32) / SOURCE_PORTS + 1;

	bpf_set_hash(skb, hash ^ hash << 16);
}

/* Fills in the outer MACs. Fails unless the route to `to` uses the expected device, has a known neighbour and fits each segment.
 *
 * The lookup is that of a forwarded packet: it respects a learned path MTU, but a route's own `mtu` only if that is locked.
 */
static __always_inline bool route(struct __sk_buff *skb, struct outer *outer, bool ipv4, const struct frame *frame,
				  const struct endpoint *to)
{
	const struct udphdr *udp = &tunnel_of(outer, ipv4)->udp;
	struct bpf_fib_lookup fib __attribute__((aligned(8))) = {
		.family = ipv4 ? AF_INET : AF_INET6,
		.l4_protocol = IPPROTO_UDP,
		.sport = udp->source,
		.dport = udp->dest,
		.tot_len = frame->segment_len + overhead(ipv4),
		.ifindex = skb->ifindex,
	};

	if (ipv4) {
		fib.ipv4_src = to->source[3];
		fib.ipv4_dst = to->vtep[3];
	} else {
		__builtin_memcpy(fib.ipv6_src, to->source, sizeof(fib.ipv6_src));
		__builtin_memcpy(fib.ipv6_dst, to->vtep, sizeof(fib.ipv6_dst));
	}
	if (bpf_fib_lookup(skb, &fib, sizeof(fib), 0) != BPF_FIB_LKUP_RET_SUCCESS || fib.ifindex != to->device)
		return false;
	__builtin_memcpy(outer->eth.h_dest, fib.dmac, ETH_ALEN);
	__builtin_memcpy(outer->eth.h_source, fib.smac, ETH_ALEN);
	return true;
}

/* Counters for outer IPv4 IDs, by flow hash. Each has its own cache line. */
#define ID_COUNTERS 1024
struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, ID_COUNTERS);
	__type(key, __u32);
	__type(value, __u32[16]);
} id_counters SEC(".maps");

/* Routers may fragment the packet, so it needs an ID. GRO merges only packets with consecutive IDs. */
static __always_inline __be16 next_id(const struct __sk_buff *skb)
{
	__u32 *counter = array_element(&id_counters, skb->hash % ID_COUNTERS);

	return counter ? bpf_htons((skb->hash >> 16) + ++*counter) : 0;
}

enum outcome { DONE, UNCHANGED, DAMAGED };

static __always_inline enum outcome encapsulate(struct __sk_buff *skb, bool ipv4, const struct frame *frame,
						const struct network *network, const struct endpoint *to)
{
	struct outer outer = {};
	struct tunnel *tunnel = tunnel_of(&outer, ipv4);
	__u32 udp_len = sizeof(*tunnel) + skb->len;
	__u64 flags = BPF_F_ADJ_ROOM_NO_CSUM_RESET | BPF_F_ADJ_ROOM_ENCAP_L4_UDP |
		      BPF_F_ADJ_ROOM_ENCAP_L2_ETH | BPF_F_ADJ_ROOM_ENCAP_L2(ETH_HLEN) |
		      (ipv4 ? BPF_F_ADJ_ROOM_ENCAP_L3_IPV4 : BPF_F_ADJ_ROOM_ENCAP_L3_IPV6);

	/* A program cannot request an outer checksum for each segment of a GSO packet. IPv6 requires one. With IPv4, GRO would treat
	 * packets with and without one as two flows, and reorder them.
	 */
	if (skb->gso_size || udp_len + sizeof(outer.ip4) > 0xffff)
		return UNCHANGED;
	tunnel->udp.source = bpf_htons(SOURCE_PORT_MIN + source_port_index(skb));
	tunnel->udp.dest = bpf_htons(network->udp_port);
	tunnel->udp.len = bpf_htons(udp_len);
	tunnel->flags = bpf_htonl(VXLAN_HAS_VNI);
	tunnel->vni = bpf_htonl(network->vni << 8);
	if (!route(skb, &outer, ipv4, frame, to))
		return UNCHANGED;
	if (ipv4) {
		outer.eth.h_proto = bpf_htons(ETH_P_IP);
		outer.ip4.version = 4;
		outer.ip4.ihl = sizeof(outer.ip4) / 4;
		outer.ip4.tos = outer_ecn(frame);
		outer.ip4.tot_len = bpf_htons(sizeof(outer.ip4) + udp_len);
		outer.ip4.id = next_id(skb);
		outer.ip4.ttl = OUTER_TTL;
		outer.ip4.protocol = IPPROTO_UDP;
		outer.ip4.saddr = to->source[3];
		outer.ip4.daddr = to->vtep[3];
		outer.ip4.check = checksum(sum_words(&outer.ip4, sizeof(outer.ip4)));
	} else {
		outer.eth.h_proto = bpf_htons(ETH_P_IPV6);
		outer.ip6.version = 6;
		outer.ip6.flow_lbl[0] = outer_ecn(frame) << 4;
		outer.ip6.payload_len = tunnel->udp.len;
		outer.ip6.nexthdr = IPPROTO_UDP;
		outer.ip6.hop_limit = OUTER_TTL;
		__builtin_memcpy(&outer.ip6.saddr, to->source, sizeof(to->source));
		__builtin_memcpy(&outer.ip6.daddr, to->vtep, sizeof(to->vtep));
	}
	__builtin_memcpy(__builtin_assume_aligned(tunnel + 1, 2), __builtin_assume_aligned(&frame->eth, 2), ETH_HLEN);
	tunnel->udp.check = tunnel_checksum(&outer, ipv4, frame) ?: 0xffff;

	/* This fails for a packet that the sandbox has already encapsulated. */
	if (bpf_skb_adjust_room(skb, overhead(ipv4), BPF_ADJ_ROOM_MAC, flags))
		return UNCHANGED;
	return bpf_skb_store_bytes(skb, 0, &outer.eth, ETH_HLEN + overhead(ipv4), 0) ? DAMAGED : DONE;
}

/* Reads the outer headers. Accepts only a whole VXLAN packet with no reserved bit set, on any UDP port. */
static __always_inline bool parse_outer(struct __sk_buff *skb, bool ipv4, struct outer *outer)
{
	const struct tunnel *tunnel = tunnel_of(outer, ipv4);
	__u32 len = skb->len - ETH_HLEN, ip_header_len = ipv4 ? sizeof(outer->ip4) : sizeof(outer->ip6);

	if (bpf_skb_load_bytes(skb, ETH_HLEN, &outer->ip4, ip_header_len + sizeof(*tunnel)))
		return false;
	if ((ipv4 ? outer->ip4.protocol : outer->ip6.nexthdr) != IPPROTO_UDP || tunnel->flags != bpf_htonl(VXLAN_HAS_VNI))
		return false;
	return !(tunnel->vni & bpf_htonl(0xff)) && bpf_ntohs(tunnel->udp.len) == len - ip_header_len &&
	       (ipv4 ? is_plain_ipv4(&outer->ip4, len) : is_plain_ipv6(&outer->ip6, len));
}

/* Whether the packet was sent by the host of `from`, to this host. */
static __always_inline bool is_from_host_of(const struct outer *outer, bool ipv4, const struct endpoint *from)
{
	if (is_v4_mapped(from->vtep) != ipv4)
		return false;
	if (ipv4)
		return outer->ip4.saddr == from->vtep[3] && outer->ip4.daddr == from->source[3];
	return same_address(outer->ip6.saddr.in6_u.u6_addr32, from->vtep) &&
	       same_address(outer->ip6.daddr.in6_u.u6_addr32, from->source);
}

/* Checks the outer UDP checksum against the headers. The sandbox completes the check when it verifies the inner checksum. */
static __always_inline bool has_valid_checksum(const struct __sk_buff *skb, struct outer *outer, bool ipv4, const struct frame *frame)
{
	if (!tunnel_of(outer, ipv4)->udp.check)
		return ipv4;
	/* GRO has verified the segments of a merged packet. */
	return skb->gso_size || !tunnel_checksum(outer, ipv4, frame);
}

/* Whether the packet needs the VXLAN device, or gains from it. */
static __always_inline bool is_for_vxlan_device(const struct __sk_buff *skb, const struct outer *outer, bool ipv4,
						const struct frame *frame)
{
	__u8 ecn = ipv4 ? outer->ip4.tos & ECN_MASK : ipv6_ecn(&outer->ip6);

	/* A mark that a router has set must be copied to the inner header. */
	if (ecn != NOT_ECT && ecn != outer_ecn(frame))
		return true;
	/* More segments follow, and the NIC has not merged them. The device's GRO does. */
	return !skb->gso_size && frame->payload_len && (frame->tcp_flags & (ACK | PSH)) == ACK;
}

static __always_inline enum outcome decapsulate(struct __sk_buff *skb, bool ipv4, const struct frame *frame)
{
	__u64 flags = BPF_F_ADJ_ROOM_FIXED_GSO | BPF_F_ADJ_ROOM_NO_CSUM_RESET;

	if (is_ipv4(frame) != ipv4)
		flags |= ipv4 ? DECAP_L3_IPV6 : DECAP_L3_IPV4;
	if (kernel_has(DECAPSULATES_GSO))
		flags |= DECAP_L4_UDP;
	if (bpf_skb_adjust_room(skb, -overhead(ipv4), BPF_ADJ_ROOM_MAC, flags))
		return UNCHANGED;
	/* A NIC that verified only the outer checksum must not vouch for the inner one. */
	bpf_csum_level(skb, BPF_CSUM_LEVEL_DEC);
	return bpf_skb_store_bytes(skb, 0, &frame->eth, ETH_HLEN, 0) ? DAMAGED : DONE;
}
