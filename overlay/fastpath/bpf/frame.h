/* Parses and checks the Ethernet frames that endpoints exchange.
 *
 * Headers are copied to the stack. That works for non-linear packets too, and leaves a declined packet untouched.
 */
#pragma once

#include <stdbool.h>

#include <linux/in.h>
#include <linux/ip.h>
#include <linux/ipv6.h>
#include <linux/tcp.h>
#include <linux/udp.h>

#include <bpf/bpf_endian.h>

#include "maps.h"

/* The "more fragments" flag and the fragment offset. */
#define IPV4_FRAGMENT 0x3fff

enum ecn { NOT_ECT, ECT_1, ECT_0, ECN_CE, ECN_MASK = 3 };

union transport {
	struct tcphdr tcp;
	struct udphdr udp;
};

struct frame {
	__u16 pad; /* aligns the IP header */
	struct ethhdr eth;
	union {
		struct {
			struct iphdr ip4;
			union transport over4;
		};
		struct {
			struct ipv6hdr ip6;
			union transport over6;
		};
	};
	/* The rest is derived by `parse_frame`. */
	__u32 transport_len; /* TCP or UDP header and payload */
	__u32 payload_len;
	__u32 segment_len; /* the longest IP packet that this becomes on a wire */
	__u8 protocol;
	__u8 ecn;
} __attribute__((aligned(8)));

#define FRAME_HEADERS_MAX (ETH_HLEN + sizeof(struct ipv6hdr) + sizeof(union transport))
#define FRAME_HEADERS_MIN (ETH_HLEN + sizeof(struct iphdr) + sizeof(struct udphdr))

/* The unfolded Internet checksum of `len` bytes. Both `data` and the constant `len` are multiples of 4. */
static __always_inline __u64 sum_words(const void *data, __u32 len)
{
	const __u32 *words = data;
	__u64 sum = 0;

#pragma unroll
	for (__u32 i = 0; i < len / 4; i++)
		sum += words[i];
	return sum;
}

/* Folds and complements a sum of less than 2^47. The result is 0 if the data includes a valid checksum. */
static __always_inline __u16 checksum(__u64 sum)
{
	sum = (sum & 0xffff) + (sum >> 16);
	sum = (sum & 0xffff) + (sum >> 16);
	return ~(sum + (sum >> 16));
}

static __always_inline bool same_address(const __be32 *a, const __be32 *b)
{
	return !((a[0] ^ b[0]) | (a[1] ^ b[1]) | (a[2] ^ b[2]) | (a[3] ^ b[3]));
}

/* Whether this is the intact header of a whole packet of `len` bytes, without options. */
static __always_inline bool is_plain_ipv4(const struct iphdr *ip, __u32 len)
{
	return ip->version == 4 && ip->ihl == sizeof(*ip) / 4 && !(ip->frag_off & bpf_htons(IPV4_FRAGMENT)) &&
	       bpf_ntohs(ip->tot_len) == len && !checksum(sum_words(ip, sizeof(*ip)));
}

static __always_inline bool is_plain_ipv6(const struct ipv6hdr *ip, __u32 len)
{
	return ip->version == 6 && bpf_ntohs(ip->payload_len) + sizeof(*ip) == len;
}

static __always_inline __u8 ipv6_ecn(const struct ipv6hdr *ip)
{
	return (ip->flow_lbl[0] >> 4) & ECN_MASK;
}

static __always_inline bool is_ipv4(const struct frame *frame)
{
	return frame->eth.h_proto == bpf_htons(ETH_P_IP);
}

/* The bridge's rules filter DHCP. */
static __always_inline bool is_dhcp_port(__be16 port)
{
	return port == bpf_htons(67) || port == bpf_htons(68) || port == bpf_htons(546) || port == bpf_htons(547);
}

static __always_inline bool parse_transport(const struct __sk_buff *skb, struct frame *frame, const union transport *header,
					    __u32 ip_header_len, __u32 ip_len)
{
	__u32 len = ip_len - ip_header_len, header_len;

	if (frame->protocol == IPPROTO_TCP) {
		header_len = header->tcp.doff * 4;
		if (header_len < sizeof(header->tcp))
			return false;
	} else if (frame->protocol == IPPROTO_UDP) {
		header_len = sizeof(header->udp);
		/* `frame_sum` needs a checksum that covers the rest of the packet. */
		if (!header->udp.check || bpf_ntohs(header->udp.len) != len)
			return false;
		if (is_dhcp_port(header->udp.source) || is_dhcp_port(header->udp.dest))
			return false;
	} else {
		return false;
	}
	if (header_len > len)
		return false;
	frame->transport_len = len;
	frame->payload_len = len - header_len;
	frame->segment_len = skb->gso_size ? ip_header_len + header_len + skb->gso_size : ip_len;
	return true;
}

/* Reads the frame from `offset` to the end of the packet into the zeroed `frame`. Accepts only well-formed, unfragmented TCP and UDP
 * without IP options, extension headers, padding or a VLAN tag.
 */
static __always_inline bool parse_frame(struct __sk_buff *skb, __u32 offset, struct frame *frame)
{
	__u64 len = (__u64)skb->len - offset, copied = len;

	if (skb->vlan_present || len > ETH_HLEN + 0xffff)
		return false;
	if (copied > FRAME_HEADERS_MAX)
		copied = FRAME_HEADERS_MAX;
	/* Makes the compiler test the register that it passes, so that the verifier knows its bounds. */
	asm volatile("" : "+r"(copied));
	if (copied < FRAME_HEADERS_MIN || copied > FRAME_HEADERS_MAX || bpf_skb_load_bytes(skb, offset, &frame->eth, copied))
		return false;
	len -= ETH_HLEN;
	if (is_ipv4(frame)) {
		frame->protocol = frame->ip4.protocol;
		frame->ecn = frame->ip4.tos & ECN_MASK;
		return is_plain_ipv4(&frame->ip4, len) && parse_transport(skb, frame, &frame->over4, sizeof(frame->ip4), len);
	}
	frame->protocol = frame->ip6.nexthdr;
	frame->ecn = ipv6_ecn(&frame->ip6);
	return frame->eth.h_proto == bpf_htons(ETH_P_IPV6) && is_plain_ipv6(&frame->ip6, len) &&
	       parse_transport(skb, frame, &frame->over6, sizeof(frame->ip6), len);
}

static __always_inline bool has_ipv6(const struct endpoint *endpoint, const struct in6_addr *address)
{
	const __be32 *own = endpoint->ipv6;

	return (own[0] | own[1] | own[2] | own[3]) && same_address(own, address->in6_u.u6_addr32);
}

/* Whether the frame's IP addresses are those of the two endpoints. */
static __always_inline bool is_between(const struct frame *frame, const struct endpoint *from, const struct endpoint *to)
{
	if (is_ipv4(frame))
		return from->ipv4 && to->ipv4 && frame->ip4.saddr == from->ipv4 && frame->ip4.daddr == to->ipv4;
	return has_ipv6(from, &frame->ip6.saddr) && has_ipv6(to, &frame->ip6.daddr);
}

/* The sum of the whole frame, provided that its TCP or UDP checksum is valid or will be filled in by an offload.
 *
 * A segment with a valid checksum sums to the complement of its pseudo-header, so the payload need not be read. The kernel calls
 * this local checksum offload.
 */
static __always_inline __u64 frame_sum(const struct frame *frame)
{
	__u64 sum = sum_words(frame, sizeof(frame->pad) + ETH_HLEN);
	__u64 pseudo = bpf_htons(frame->protocol) + bpf_htons(frame->transport_len);

	/* A valid IPv4 header sums to zero. IPv6 addresses are in both the header and the pseudo-header, and cancel out. */
	if (is_ipv4(frame))
		pseudo += (__u64)frame->ip4.saddr + frame->ip4.daddr;
	else
		sum += sum_words(&frame->ip6, __builtin_offsetof(struct ipv6hdr, saddr));
	return sum + checksum(pseudo);
}
