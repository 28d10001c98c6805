/* Parses and checks the Ethernet frames that endpoints exchange.
 *
 * Headers are copied to the stack. That works for non-linear packets too, and leaves a declined packet untouched.
 */
#pragma once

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

enum tcp_flag { FIN = 0x01, SYN = 0x02, RST = 0x04, PSH = 0x08, ACK = 0x10 };

enum end { SOURCE, DESTINATION };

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
	__be32 sequence;
	__be32 acknowledgement;
	__be16 ports[2];   /* by `enum end` */
	__u8 tcp_flags;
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
		frame->sequence = header->tcp.seq;
		frame->acknowledgement = header->tcp.ack_seq;
		frame->tcp_flags = ((const __u8 *)header)[13];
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
	frame->ports[SOURCE] = header->udp.source;
	frame->ports[DESTINATION] = header->udp.dest;
	frame->transport_len = len;
	frame->payload_len = len - header_len;
	frame->segment_len = skb->gso_size ? ip_header_len + header_len + skb->gso_size : ip_len;
	return true;
}

/* Copies the usual headers without a helper call. Returns false unless the frame is IPv4 and they are in the linear part. */
static __always_inline bool copy_ipv4_headers(const struct __sk_buff *skb, __u32 offset, struct frame *frame)
{
	const void *data = (void *)(long)skb->data + offset;

	if (data + ETH_HLEN + sizeof(frame->ip4) + sizeof(frame->over4) > (void *)(long)skb->data_end ||
	    ((const struct ethhdr *)data)->h_proto != bpf_htons(ETH_P_IP))
		return false;
	/* The words are aligned on the stack. */
	((__u16 *)frame)[1] = *(const __u16 *)data;
	((__u32 *)frame)[1] = *(const __u32 *)(data + 2);
#pragma unroll
	for (int i = 1; i < 7; i++)
		((__u64 *)frame)[i] = *(const __u64 *)(data + 8 * i - 2);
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
	if (copied < FRAME_HEADERS_MIN || copied > FRAME_HEADERS_MAX)
		return false;
	if (!copy_ipv4_headers(skb, offset, frame) && bpf_skb_load_bytes(skb, offset, &frame->eth, copied))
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

static __always_inline const __be32 *ipv6_address(const struct frame *frame, enum end end)
{
	return end == SOURCE ? frame->ip6.saddr.in6_u.u6_addr32 : frame->ip6.daddr.in6_u.u6_addr32;
}

static __always_inline __be32 ipv4_address(const struct frame *frame, enum end end)
{
	return end == SOURCE ? frame->ip4.saddr : frame->ip4.daddr;
}

/* Copies one of the frame's IP addresses. IPv4 is v4-mapped. */
static __always_inline void copy_address(__be32 *to, const struct frame *frame, enum end end)
{
	if (is_ipv4(frame)) {
		to[0] = to[1] = 0;
		to[2] = bpf_htonl(0xffff);
		to[3] = ipv4_address(frame, end);
	} else {
		__builtin_memcpy(to, ipv6_address(frame, end), sizeof(struct in6_addr));
	}
}

/* Whether one of the frame's IP addresses is the endpoint's. */
static __always_inline bool is_address_of(const struct frame *frame, enum end end, const struct endpoint *endpoint)
{
	const __be32 *own = endpoint->ipv6;

	if (is_ipv4(frame))
		return endpoint->ipv4 && ipv4_address(frame, end) == endpoint->ipv4;
	return (own[0] | own[1] | own[2] | own[3]) && same_address(own, ipv6_address(frame, end));
}

/* Whether the frame's IP addresses are those of the two endpoints. */
static __always_inline bool is_between(const struct frame *frame, const struct endpoint *from, const struct endpoint *to)
{
	return is_address_of(frame, SOURCE, from) && is_address_of(frame, DESTINATION, to);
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
