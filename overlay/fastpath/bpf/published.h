/* Repeats the router's DNAT for the established flows of this host's published ports.
 *
 * They are tracked flows: the router picks the backend, and sees the handshake and the close. The host's own DNAT does not pick it,
 * for two reasons. The host's `forward` rules would no longer see the published port. And only the router's conntrack can separate two
 * connections that reach one backend from the same client port through different hosts. A flow whose client port it has changed for
 * that reason is not cached.
 */
#pragma once

#include "router.h"

#define TCP_FLAGS_OFFSET 12

/* A request before the DNAT. */
struct request_key {
	__u32 client; /* a hash of its address, the VNI and the protocol */
	__be16 ports[2];
};

struct pick {
	__u8 mac[ETH_ALEN];
	__be16 port;
};

/* Completes a request's key in `flows`. That entry decides, so a pick may be outdated or belong to another client. */
struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, 65536);
	__type(key, struct request_key);
	__type(value, struct pick);
} picks SEC(".maps");

struct backend_key {
	__be32 address[4]; /* IPv4 is v4-mapped */
	__be16 port;
	__u8 protocol;
	__u8 pad;
};

/* What the router's counters miss: the bytes from and to each backend, by the `enum end` that has its address. A new agent copies
 * this map, so a different layout needs a different name.
 */
struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, 16384);
	__type(key, struct backend_key);
	__type(value, __u64[2]);
} backend_bytes SEC(".maps");

static __always_inline void count(const struct __sk_buff *skb, const struct frame *frame, enum end backend)
{
	struct backend_key key = { .port = frame->ports[backend], .protocol = frame->protocol };
	__u64 *bytes;

	copy_address(key.address, frame, backend);
	bytes = bpf_map_lookup_elem(&backend_bytes, &key);
	if (!bytes) {
		__u64 none[2] = {};

		bpf_map_update_elem(&backend_bytes, &key, none, BPF_NOEXIST);
		bytes = bpf_map_lookup_elem(&backend_bytes, &key);
	}
	if (bytes)
		__sync_fetch_and_add(&bytes[backend], skb->len - ETH_HLEN);
}

static __always_inline __u32 transport_offset(const struct frame *frame)
{
	return ETH_HLEN + (is_ipv4(frame) ? sizeof(frame->ip4) : sizeof(frame->ip6));
}

/* Updates the TCP or UDP checksum, with the arguments of `bpf_l4_csum_replace`. */
static __always_inline bool update_checksum(struct __sk_buff *skb, const struct frame *frame, __u32 from, __u32 to, __u32 flags)
{
	bool is_udp = frame->protocol == IPPROTO_UDP;
	__u32 field = is_udp ? __builtin_offsetof(struct udphdr, check) : __builtin_offsetof(struct tcphdr, check);

	return !bpf_l4_csum_replace(skb, transport_offset(frame) + field, from, to, flags | (is_udp ? BPF_F_MARK_MANGLED_0 : 0));
}

/* Replaces 16 bits of the TCP or UDP header. */
static __always_inline bool replace_field(struct __sk_buff *skb, const struct frame *frame, __u32 offset, __be16 from, __be16 to)
{
	return from == to || (update_checksum(skb, frame, from, to, sizeof(to)) &&
			      !bpf_skb_store_bytes(skb, transport_offset(frame) + offset, &to, sizeof(to), 0));
}

/* As `rewrite`, and replaces the address and port of one end. IPv4 is v4-mapped. */
static __always_inline bool translate(struct __sk_buff *skb, struct frame *frame, enum end end, const __be32 *address, __be16 port)
{
	if (!replace_field(skb, frame, end * sizeof(port), frame->ports[end], port))
		return false;
	frame->ports[end] = port;
	if (is_ipv4(frame)) {
		if (!update_checksum(skb, frame, ipv4_address(frame, end), address[3], BPF_F_PSEUDO_HDR | sizeof(*address)))
			return false;
		*(end == SOURCE ? &frame->ip4.saddr : &frame->ip4.daddr) = address[3];
	} else {
		const __u32 len = sizeof(struct in6_addr), offset = ETH_HLEN + __builtin_offsetof(struct ipv6hdr, saddr) + end * len;
		__be32 *field = (__be32 *)ipv6_address(frame, end);

		/* The first helper applies the checksum's change to a NIC's sum of the packet, and the second the address's. */
		if (!update_checksum(skb, frame, 0, bpf_csum_diff(field, len, (__be32 *)address, len, 0), BPF_F_PSEUDO_HDR) ||
		    bpf_skb_store_bytes(skb, offset, address, len, BPF_F_RECOMPUTE_CSUM))
			return false;
		__builtin_memcpy(field, address, len);
	}
	return rewrite(skb, frame);
}

/* Queues a FIN for the router's conntrack, ahead of the reset in `skb`. Returns false if the packet may be damaged.
 *
 * Conntrack closes an established connection only for a reset with the sequence number that it expects, and it has missed the data.
 * A client that reused the port would then keep its backend, even a withdrawn one. After a FIN, conntrack accepts any reset. The FIN
 * has a multicast MAC, so the router does not forward it.
 */
static __always_inline bool announce_reset(struct __sk_buff *skb, const struct frame *frame, __u32 device)
{
	__be16 reset, fin;
	__u8 multicast = 1;

	if (bpf_skb_load_bytes(skb, transport_offset(frame) + TCP_FLAGS_OFFSET, &reset, sizeof(reset)))
		return false;
	fin = (reset & ~bpf_htons(RST)) | bpf_htons(FIN | ACK);
	if (!replace_field(skb, frame, TCP_FLAGS_OFFSET, reset, fin) || bpf_skb_store_bytes(skb, 0, &multicast, 1, 0))
		return false;
	bpf_clone_redirect(skb, device, BPF_F_INGRESS);
	return replace_field(skb, frame, TCP_FLAGS_OFFSET, fin, reset) && !bpf_skb_store_bytes(skb, 0, frame->eth.h_dest, 1, 0);
}

enum translation {
	NOT_CACHED,
	TRANSLATED,
	/* The packet must take the router through the CPU's backlog, behind the FIN of `announce_reset`. */
	RESET,
	CORRUPTED,
};

/* As `continues`, and checks TCP's numbers. TRANSLATED means that the caller may translate. `device` leads to the router. */
static __always_inline enum translation follow(struct __sk_buff *skb, struct flow *flow, const struct candidate *packet,
					       const struct frame *frame, bool is_request, __u32 device)
{
	__u32 sequence = bpf_ntohl(frame->sequence), acknowledgement = bpf_ntohl(frame->acknowledgement);

	if (frame->tcp_flags & RST) {
		bool is_exact = is_exact_reset(flow, is_request, frame);

		forget_flow(packet);
		if (!is_exact)
			return NOT_CACHED;
		return announce_reset(skb, frame, device) ? RESET : CORRUPTED;
	}
	if (frame->protocol == IPPROTO_TCP) {
		/* A reply was on its way to the router while another CPU cached the flow. It has shortened the conntrack timeout, so the
		 * router must see its ACK.
		 */
		if (!flow->is_in_step && (is_request ? acknowledgement : sequence) != flow->sent[0]) {
			forget_flow(packet);
			return NOT_CACHED;
		}
		if (!is_request)
			flow->is_in_step = true;
	}
	return continues(flow, packet, frame) ? TRANSLATED : NOT_CACHED;
}

static __always_inline const __be32 *uplink_address(const struct network *network, const struct frame *frame)
{
	return is_ipv4(frame) ? network->ipv4.uplink : network->ipv6.uplink;
}

/* Whether the host has forwarded this packet from a published port. */
static __always_inline bool is_published(const struct network *network, const struct frame *frame)
{
	return is_ipv4(frame) ? frame->ip4.daddr == network->ipv4.uplink[3] :
				same_address(ipv6_address(frame, DESTINATION), network->ipv6.uplink);
}

static __always_inline struct request_key request_key(const struct candidate *packet)
{
	__u32 hash = packet->key.vni << 8 | packet->key.protocol;

#pragma unroll
	for (int i = 0; i < 4; i++)
		hash = hash * 0x9e3779b1 + bpf_ntohl(packet->key.addresses[1][i]);
	return (struct request_key){ hash, { packet->key.ports[1], packet->flow.uplink_port } };
}

/* No other kind of flow has the same serial number twice. */
static __always_inline void set_backend(struct flow *flow, const struct endpoint *backend)
{
	flow->serials[0] = flow->serials[1] = backend->serial;
}

/* A packet from the uplink for which `is_published` holds. If it is translated, `to` is its backend. */
static __always_inline enum translation translate_request(struct __sk_buff *skb, const struct network *network, struct frame *frame,
							  const struct endpoint **to)
{
	struct candidate packet = { .flow = { .kind = PUBLISHED, .client = 1, .uplink_port = frame->ports[DESTINATION] } };
	const struct endpoint *backend;
	enum translation translation;
	struct request_key request;
	const struct pick *found;
	struct flow *flow;
	struct pick pick;

	set_key(&packet.key, network, frame, 1);
	request = request_key(&packet);
	found = bpf_map_lookup_elem(&picks, &request);
	if (!found || !has_hops_left(frame))
		goto decline;
	pick = *found;
	backend = find_endpoint(network->vni, pick.mac);
	if (!backend)
		goto decline;
	if (is_ipv4(frame))
		packet.key.addresses[0][3] = backend->ipv4;
	else
		__builtin_memcpy(packet.key.addresses[0], backend->ipv6, sizeof(backend->ipv6));
	packet.key.ports[0] = pick.port;
	set_backend(&packet.flow, backend);
	flow = find_flow(&packet);
	if (!flow || flow->kind != PUBLISHED || flow->uplink_port != packet.flow.uplink_port)
		goto decline;
	translation = follow(skb, flow, &packet, frame, true, network->uplink);
	if (translation == NOT_CACHED)
		goto decline;
	if (translation != TRANSLATED)
		return translation;
	copy_mac(frame->eth.h_source, network->router);
	copy_mac(frame->eth.h_dest, pick.mac);
	if (!translate(skb, frame, DESTINATION, packet.key.addresses[0], pick.port))
		return CORRUPTED;
	count(skb, frame, DESTINATION);
	*to = backend;
	return TRANSLATED;
decline:
	propose(skb, &packet);
	return NOT_CACHED;
}

/* A packet from `backend` whose flow is of the kind PUBLISHED. */
static __always_inline enum translation translate_reply(struct __sk_buff *skb, const struct network *network,
							const struct endpoint *backend, struct flow *flow, struct candidate *packet,
							struct frame *frame)
{
	__be16 port = flow->uplink_port;
	enum translation translation;

	set_backend(&packet->flow, backend);
	/* A reply that took the router would be overtaken, so none does while the requests keep conntrack current. */
	if (frame->protocol == IPPROTO_UDP && tick() - flow->request_tick <= 1)
		flow->reply_tick = tick();
	translation = follow(skb, flow, packet, frame, false, network->bridge);
	if (translation != TRANSLATED)
		return translation;
	count(skb, frame, SOURCE);
	copy_mac(frame->eth.h_source, network->router);
	return translate(skb, frame, SOURCE, uplink_address(network, frame), port) ? TRANSLATED : CORRUPTED;
}

/* A packet that another host has sent to this host's router. */
static __always_inline enum translation translate_remote_reply(struct __sk_buff *skb, const struct network *network, struct frame *frame)
{
	const struct endpoint *backend;
	struct candidate packet = {};
	struct flow *flow;

	set_key(&packet.key, network, frame, 0);
	flow = find_flow(&packet);
	if (!flow || flow->kind != PUBLISHED || !has_hops_left(frame))
		return NOT_CACHED;
	backend = find_endpoint(network->vni, flow->mac);
	return backend && !backend->port ? translate_reply(skb, network, backend, flow, &packet, frame) : NOT_CACHED;
}

/* Gives a proposed request the destination that the router has picked, so that `find_proposal` compares only the client. */
static __always_inline void complete_proposal(const struct frame *frame)
{
	struct candidate *proposal = array_element(&proposals, 0);

	if (proposal && proposal->flow.kind == PUBLISHED)
		set_side(&proposal->key, 0, frame, DESTINATION);
}

static __always_inline void learn_published(struct candidate *packet, const struct endpoint *backend, const struct frame *frame,
					    bool is_confirmed)
{
	struct pick pick = { .port = frame->ports[DESTINATION] };
	struct request_key request = request_key(packet);

	set_backend(&packet->flow, backend);
	copy_mac(packet->flow.mac, frame->eth.h_dest);
	copy_mac(pick.mac, frame->eth.h_dest);
	if (learn(packet, frame, is_confirmed))
		bpf_map_update_elem(&picks, &request, &pick, BPF_ANY);
}
