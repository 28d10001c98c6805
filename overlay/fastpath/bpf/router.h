/* Decides which packets may skip the network's router, and rewrites them as the router would.
 *
 * The router's nftables rules are the reference. Each packet is checked against the current allow rules, and a denied one is
 * declined, so that the router rejects and counts it.
 */
#pragma once

#include "flows.h"

/* The first ephemeral port, as `CLIENTS` in overlay/src/policies.rs. */
#define CLIENT_PORTS 32768

#define ICMP_UNREACHABLE 3
#define ICMPV6_UNREACHABLE 1
#define ICMPV6_TOO_BIG 2

static __always_inline bool is_client_port(__be16 port)
{
	return bpf_ntohs(port) >= CLIENT_PORTS;
}

static __always_inline bool has_hops_left(const struct frame *frame)
{
	return (is_ipv4(frame) ? frame->ip4.ttl : frame->ip6.hop_limit) > 1;
}

/* Whether an address is unicast, and is routed beyond the network and its router. */
static __always_inline bool is_external(const struct network *network, const struct frame *frame, enum end end)
{
	const __be32 *address = ipv6_address(frame, end);
	__u32 first = bpf_ntohl(address[0]) >> 24, difference = 0;

	if (is_ipv4(frame)) {
		__be32 ip = ipv4_address(frame, end);

		first = bpf_ntohl(ip) >> 24;
		return first && first != 127 && first < 224 && ip != network->ipv4.uplink[3] &&
		       (ip & network->ipv4.mask[3]) != network->ipv4.subnet[3];
	}
#pragma unroll
	for (int i = 0; i < 4; i++)
		difference |= (address[i] & network->ipv6.mask[i]) ^ network->ipv6.subnet[i];
	return difference && first && first < 0xfe && !same_address(address, network->ipv6.uplink);
}

/* Decrements the TTL, and writes the MACs that are in `frame`. Returns false if the packet may be damaged. */
static __always_inline bool rewrite(struct __sk_buff *skb, struct frame *frame)
{
	if (is_ipv4(frame)) {
		frame->ip4.ttl--;
		frame->ip4.check = 0;
		frame->ip4.check = checksum(sum_words(&frame->ip4, sizeof(frame->ip4)));
		return !bpf_skb_store_bytes(skb, 0, &frame->eth, ETH_HLEN + sizeof(frame->ip4), 0);
	}
	frame->ip6.hop_limit--;
	/* No header checksum offsets the change, so a NIC's sum of the packet must follow it. That sum excludes the MACs. */
	return !bpf_skb_store_bytes(skb, 0, &frame->eth, ETH_HLEN, 0) &&
	       !bpf_skb_store_bytes(skb, ETH_HLEN, &frame->ip6, __builtin_offsetof(struct ipv6hdr, saddr), BPF_F_RECOMPUTE_CSUM);
}

/* Whether any client may reach `server`, which is at this end of the frame. */
static __always_inline bool allows_all(const struct network *network, const struct endpoint *server, const struct frame *frame,
				       enum end end)
{
	struct rule rule = { .vni = network->vni, .group = server->group, .port = frame->ports[end], .protocol = frame->protocol };

	return !rule.group || bpf_map_lookup_elem(&rules, &rule);
}

/* Whether the endpoint at the frame's other end may reach `server`. */
static __always_inline bool allows(const struct network *network, const struct endpoint *server, const struct frame *frame,
				   enum end end)
{
	struct rule rule = { .vni = network->vni, .group = server->group, .port = frame->ports[end], .protocol = frame->protocol };

	copy_address(rule.client, frame, !end);
	if (!rule.group || bpf_map_lookup_elem(&rules, &rule))
		return true;
	rule.port = rule.protocol = 0;
	return bpf_map_lookup_elem(&rules, &rule) || allows_all(network, server, frame, end);
}

static __always_inline void describe_isolated(struct candidate *packet, const struct network *network, const struct endpoint *from,
					      const struct endpoint *to, const struct frame *frame)
{
	bool sender = from->serial > to->serial;

	packet->flow = (struct flow){ .kind = ISOLATED, .client = sender };
	packet->flow.serials[0] = sender ? to->serial : from->serial;
	packet->flow.serials[1] = sender ? from->serial : to->serial;
	set_key(&packet->key, network, frame, sender);
}

/* A packet between two endpoints, of which at least one is isolated. */
static __always_inline bool passes_isolated(struct __sk_buff *skb, const struct network *network, const struct endpoint *from,
					    const struct endpoint *to, const struct frame *frame)
{
	struct candidate packet;
	struct flow *flow;

	if (!has_hops_left(frame))
		return false;
	describe_isolated(&packet, network, from, to, frame);
	/* The chain `policy_begun` picks up exactly these connections in the right direction. */
	if (control_flags(frame) == SYN && to->group && is_client_port(frame->ports[SOURCE]) &&
	    !is_client_port(frame->ports[DESTINATION]))
		return allows(network, to, frame, DESTINATION) && open_untracked(&packet);
	flow = find_flow(&packet);
	if (flow) {
		if (!(flow->client == packet.flow.client ? allows(network, to, frame, DESTINATION) : allows(network, from, frame, SOURCE)))
			forget_flow(&packet);
		else if (continues(flow, &packet, frame))
			return true;
	}
	propose(skb, &packet);
	return false;
}

/* Whether a frame that `parse_frame` refused is an ICMP error about an untracked connection between the two endpoints. The router
 * would drop it, because it does not know the connection.
 */
static __always_inline bool passes_error(struct __sk_buff *skb, const struct network *network, const struct endpoint *from,
					 const struct endpoint *to, struct frame *frame)
{
	__u32 len = skb->len - ETH_HLEN;
	const struct flow *flow;
	struct candidate packet;

	if (is_ipv4(frame)) {
		struct { __u8 type, rest[7]; struct iphdr ip; __be16 ports[2]; } error;

		if (frame->protocol != IPPROTO_ICMP || !is_plain_ipv4(&frame->ip4, len) ||
		    bpf_skb_load_bytes(skb, ETH_HLEN + sizeof(error.ip), &error, sizeof(error)))
			return false;
		if (error.type != ICMP_UNREACHABLE || error.ip.ihl != sizeof(error.ip) / 4 || error.ip.saddr != frame->ip4.daddr ||
		    error.ip.daddr != frame->ip4.saddr)
			return false;
		frame->protocol = error.ip.protocol;
		frame->ports[SOURCE] = error.ports[DESTINATION];
		frame->ports[DESTINATION] = error.ports[SOURCE];
	} else {
		struct { __u8 type, rest[7]; struct ipv6hdr ip; __be16 ports[2]; } error;

		if (frame->eth.h_proto != bpf_htons(ETH_P_IPV6) || frame->protocol != IPPROTO_ICMPV6 || !is_plain_ipv6(&frame->ip6, len) ||
		    bpf_skb_load_bytes(skb, ETH_HLEN + sizeof(error.ip), &error, sizeof(error)))
			return false;
		if ((error.type != ICMPV6_UNREACHABLE && error.type != ICMPV6_TOO_BIG) ||
		    !same_address(error.ip.saddr.in6_u.u6_addr32, ipv6_address(frame, DESTINATION)) ||
		    !same_address(error.ip.daddr.in6_u.u6_addr32, ipv6_address(frame, SOURCE)))
			return false;
		frame->protocol = error.ip.nexthdr;
		frame->ports[SOURCE] = error.ports[DESTINATION];
		frame->ports[DESTINATION] = error.ports[SOURCE];
	}
	describe_isolated(&packet, network, from, to, frame);
	flow = find_flow(&packet);
	if (!flow || !flow->is_untracked || !is_same_path(flow, &packet.flow) || !is_between(frame, from, to) || !has_hops_left(frame))
		return false;
	return flow->client == packet.flow.client ? allows(network, to, frame, DESTINATION) : allows(network, from, frame, SOURCE);
}

/* A packet that another host's router has forwarded to a local endpoint. */
static __always_inline bool passes_from_mesh(struct __sk_buff *skb, const struct network *network, const struct endpoint *router,
					     const struct endpoint *to, const struct frame *frame)
{
	struct candidate packet = { .flow = { .kind = MESH, .client = 1, .serials = { to->serial, router->serial } } };
	struct flow *flow;

	if (!has_hops_left(frame) || !is_address_of(frame, DESTINATION, to) || !is_external(network, frame, SOURCE))
		return false;
	set_key(&packet.key, network, frame, 1);
	flow = find_flow(&packet);
	if (flow && continues(flow, &packet, frame) && allows_all(network, to, frame, DESTINATION))
		return true;
	copy_mac(packet.flow.mac, frame->eth.h_source);
	propose(skb, &packet);
	return false;
}

enum exit { NO_EXIT, TO_UPLINK, TO_INGRESS_HOST };

/* Where a local endpoint's packet to an external address leaves. For TO_INGRESS_HOST, `frame` gets the MAC of that host's router. */
static __always_inline enum exit find_exit(const struct network *network, const struct endpoint *from, struct frame *frame)
{
	struct candidate packet = { .flow = { .kind = OUTBOUND, .serials = { from->serial } } };
	struct flow *flow;

	if (!has_hops_left(frame))
		return NO_EXIT;
	set_key(&packet.key, network, frame, 0);
	/* A published port's client could have the same addresses and ports as a connection from a server's port. Only conntrack
	 * resolves such a clash.
	 */
	if (control_flags(frame) == SYN && network->uplink && is_client_port(frame->ports[SOURCE]) && !(from->flags & IS_RESTRICTED)) {
		copy_mac(packet.flow.mac, frame->eth.h_source);
		return open_untracked(&packet) ? TO_UPLINK : NO_EXIT;
	}
	flow = find_flow(&packet);
	if (flow && flow->kind == MESH) {
		const struct endpoint *router;

		copy_mac(frame->eth.h_dest, flow->mac);
		router = find_endpoint(network->vni, frame->eth.h_dest);
		packet.flow.serials[1] = router ? router->serial : 0;
		if (continues(flow, &packet, frame))
			return TO_INGRESS_HOST;
	} else if (flow) {
		/* `from_router` does not see packets that leave through the uplink. The replies keep conntrack current. */
		if (frame->protocol == IPPROTO_UDP)
			flow->reply_tick = tick();
		if (continues(flow, &packet, frame))
			return TO_UPLINK;
	}
	return NO_EXIT;
}

/* The local endpoint that may get a packet from the uplink directly. `frame` gets its MAC. */
static __always_inline const struct endpoint *find_recipient(struct __sk_buff *skb, const struct network *network, struct frame *frame)
{
	struct candidate packet = { .flow = { .kind = OUTBOUND, .client = 1 } };
	const struct endpoint *to;
	struct flow *flow;

	if (!is_client_port(frame->ports[DESTINATION]) || !has_hops_left(frame) || !is_external(network, frame, SOURCE))
		return NULL;
	set_key(&packet.key, network, frame, 1);
	flow = find_flow(&packet);
	if (flow) {
		copy_mac(frame->eth.h_dest, flow->mac);
		to = find_endpoint(network->vni, frame->eth.h_dest);
		packet.flow.serials[0] = to ? to->serial : 0;
		if (continues(flow, &packet, frame))
			return to;
	}
	propose(skb, &packet);
	return NULL;
}
