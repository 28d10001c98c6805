/* The cache of flows that may skip the network's router.
 *
 * Invariant: the router can continue every cached flow, so an entry may disappear at any time. There are two kinds of entries:
 *
 * - A tracked flow has a conntrack entry in the router. A program proposes the flow when it declines a packet, and `from_router`
 *   caches it if the router forwards and confirms that packet. SYN, FIN, RST and one datagram per second still take the router,
 *   which keeps the conntrack entry current.
 * - An untracked flow is cached at its SYN. It is a TCP connection that the router would pick up in mid-stream.
 */
#pragma once

#include "frame.h"

/* Durations are in ticks of 1.07 s. */
#define TICK_SHIFT 30
/* The router confirms a connection only if its conntrack entry lasts twice as long. */
#define TCP_LIFETIME 80000
/* Less than conntrack's shortest timeout for UDP, 30 s. */
#define UDP_LIFETIME 10

/* Bits of `tc_index`, which a packet keeps while it passes the router. */
enum annotation { PROPOSED = 1, FROM_UPLINK = 2, TO_EXTERNAL = 4 };

enum flow_kind {
	ISOLATED, /* between two endpoints; side 0 has the lower serial number */
	MESH,     /* from another host's router; side 0 is the local endpoint */
	OUTBOUND, /* through the uplink; side 0 is the local endpoint */
	PUBLISHED, /* from a published port of this host, after the router's DNAT; side 0 is the backend */
};

struct flow_key {
	__u32 vni;
	__be32 addresses[2][4]; /* by side; IPv4 is v4-mapped */
	__be16 ports[2];
	__u32 protocol;
};

struct flow {
	__u8 kind;
	__u8 is_untracked;
	__u8 client;        /* the side that sent the SYN or the confirmed packet */
	__u8 fins;          /* untracked: a bit for each side that has sent a FIN */
	__u32 last_ack;     /* untracked: the number that acknowledges the latest FIN */
	__u32 serials[2];   /* of its entries in `endpoints`, or 0. While one of them was missing, the programs missed packets */
	__u32 data_tick;    /* tracked TCP: when the latest segment passed, if it had data. The agent finds dead connections by it */
	__u32 request_tick; /* tracked: when the router last forwarded a packet of the client */
	__u32 reply_tick;
	__u8 mac[ETH_ALEN]; /* MESH: of the other router; OUTBOUND and PUBLISHED: of the endpoint */
	__u8 acks;          /* provisional (isolated.h): a bit for each side that has sent an ACK */
	__u8 is_in_step;    /* PUBLISHED: a cached reply has continued where the confirmed ACK ended */
	__u8 pad[2];
	__be16 uplink_port; /* PUBLISHED: the destination port before the DNAT */
	__u32 sent[2];      /* TCP: the next sequence number of the server and of the client */
	__u32 acked[2];     /* TCP: how much of that the other side has acknowledged */
};

struct {
	__uint(type, BPF_MAP_TYPE_LRU_HASH);
	__uint(max_entries, 65536);
	__type(key, struct flow_key);
	__type(value, struct flow);
} flows SEC(".maps");

/* A packet's flow, and the entry that it gets if the packet's sender is its client. */
struct candidate {
	struct flow_key key;
	struct flow flow;
};

/* The packet that this CPU is passing through the router. */
struct {
	__uint(type, BPF_MAP_TYPE_PERCPU_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, struct candidate);
} proposals SEC(".maps");

static __always_inline __u32 tick(void)
{
	return bpf_ktime_get_coarse_ns() >> TICK_SHIFT;
}

static __always_inline __u8 control_flags(const struct frame *frame)
{
	return frame->tcp_flags & (SYN | FIN | RST | ACK);
}

static __always_inline void set_side(struct flow_key *key, int side, const struct frame *frame, enum end end)
{
	copy_address(key->addresses[side], frame, end);
	key->ports[side] = frame->ports[end];
}

/* `sender` is the side of the frame's source. */
static __always_inline void set_key(struct flow_key *key, const struct network *network, const struct frame *frame, bool sender)
{
	key->vni = network->vni;
	key->protocol = frame->protocol;
	if (sender) {
		set_side(key, 0, frame, DESTINATION);
		set_side(key, 1, frame, SOURCE);
	} else {
		set_side(key, 0, frame, SOURCE);
		set_side(key, 1, frame, DESTINATION);
	}
}

static __always_inline struct flow *find_flow(const struct candidate *packet)
{
	return bpf_map_lookup_elem(&flows, &packet->key);
}

static __always_inline void forget_flow(const struct candidate *packet)
{
	bpf_map_delete_elem(&flows, &packet->key);
}

static __always_inline bool open_untracked(struct candidate *packet)
{
	packet->flow.is_untracked = true;
	return !bpf_map_update_elem(&flows, &packet->key, &packet->flow, BPF_ANY);
}

static __always_inline bool is_same_path(const struct flow *a, const struct flow *b)
{
	return a->serials[0] == b->serials[0] && a->serials[1] == b->serials[1];
}

/* Whether this segment is the last of an untracked connection. */
static __always_inline bool closes(struct flow *flow, bool sender, const struct frame *frame)
{
	if (frame->tcp_flags & FIN) {
		flow->fins |= 1 << sender;
		flow->last_ack = bpf_ntohl(frame->sequence) + frame->payload_len + 1;
	}
	return (frame->tcp_flags & RST) || (flow->fins == 3 && bpf_ntohl(frame->acknowledgement) == flow->last_ack);
}

static __always_inline void advance(__u32 *number, __u32 to)
{
	if ((__s32)(to - *number) > 0)
		*number = to;
}

static __always_inline void start_numbers(struct flow *flow, __u32 server, __u32 client)
{
	flow->sent[0] = flow->acked[0] = server;
	flow->sent[1] = flow->acked[1] = client;
}

static __always_inline void advance_numbers(struct flow *flow, bool is_request, const struct frame *frame)
{
	advance(&flow->sent[is_request], bpf_ntohl(frame->sequence) + frame->payload_len);
	advance(&flow->acked[!is_request], bpf_ntohl(frame->acknowledgement));
}

/* The receiver ignores a reset with any other number (RFC 5961), so the connection may live on. */
static __always_inline bool is_exact_reset(const struct flow *flow, bool is_request, const struct frame *frame)
{
	__u32 sequence = bpf_ntohl(frame->sequence);

	return sequence == flow->sent[is_request] || sequence == flow->acked[is_request];
}

/* Whether the packet may skip the router. `flow` is invalid afterwards. */
static __always_inline bool continues(struct flow *flow, const struct candidate *packet, const struct frame *frame)
{
	bool is_request = flow->client == packet->flow.client;
	__u8 flags = control_flags(frame);

	if (!is_same_path(flow, &packet->flow)) {
		/* The entry is outdated, or the same addresses and ports arrive on a second path. */
	} else if (frame->protocol == IPPROTO_UDP) {
		__u32 now = tick(), age = now - flow->request_tick;

		return is_request ? !age : age < UDP_LIFETIME && now == flow->reply_tick;
	} else if (!flow->is_untracked) {
		__u32 now = tick();

		flow->data_tick = frame->payload_len ? now : 0;
		advance_numbers(flow, is_request, frame);
		if (flags == ACK && now - flow->request_tick < TCP_LIFETIME)
			return true;
	} else if (flags == ACK || flags == (FIN | ACK) || (flags & ~ACK) == RST || (!is_request && flags == (SYN | ACK))) {
		/* The agent may make it a tracked flow. */
		if (flags & SYN)
			start_numbers(flow, bpf_ntohl(frame->sequence) + 1, bpf_ntohl(frame->acknowledgement));
		else
			advance_numbers(flow, is_request, frame);
		if (closes(flow, packet->flow.client, frame))
			forget_flow(packet);
		return true;
	}
	forget_flow(packet);
	return false;
}

/* Tells `from_router` about a packet that is declined. */
static __always_inline void propose(struct __sk_buff *skb, const struct candidate *packet)
{
	struct candidate *proposal = array_element(&proposals, 0);

	if (proposal) {
		*proposal = *packet;
		skb->tc_index |= PROPOSED;
	}
}

/* The proposal for a frame that leaves the router. There is none if the router has applied NAT. */
static __always_inline struct candidate *find_proposal(const struct network *network, const struct frame *frame)
{
	struct candidate *proposal = array_element(&proposals, 0);
	__u32 difference = 0;
	struct flow_key key;

	if (!proposal)
		return NULL;
	set_key(&key, network, frame, proposal->flow.client);
#pragma unroll
	for (__u32 i = 0; i < sizeof(key) / 4; i++)
		difference |= ((const __u32 *)&key)[i] ^ ((const __u32 *)&proposal->key)[i];
	return difference ? NULL : proposal;
}

/* Updates the cache for a packet that the router has forwarded. Returns whether it has cached the flow. */
static __always_inline bool learn(struct candidate *packet, const struct frame *frame, bool is_confirmed)
{
	bool is_udp = frame->protocol == IPPROTO_UDP;
	struct flow *flow;

	/* A connection changes its path after a bare ACK, when data is least likely to be overtaken. */
	if (is_confirmed && (is_udp || (control_flags(frame) == ACK && !frame->payload_len))) {
		packet->flow.request_tick = tick();
		start_numbers(&packet->flow, bpf_ntohl(frame->acknowledgement), bpf_ntohl(frame->sequence));
		return !bpf_map_update_elem(&flows, &packet->key, &packet->flow, BPF_ANY);
	}
	flow = find_flow(packet);
	if (flow && is_udp)
		flow->reply_tick = tick();
	else if (flow)
		/* Another CPU has just cached the connection, but this segment may have shortened its conntrack timeout. */
		forget_flow(packet);
	return false;
}
