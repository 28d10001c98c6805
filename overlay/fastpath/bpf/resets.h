/* Lets the router's conntrack close a tracked connection without NAT when it is reset. Its entry would otherwise last 5 minutes.
 * `announce_reset` in published.h has the reason, and handles connections with NAT.
 */
#pragma once

#include <linux/pkt_cls.h>

#include "isolated.h"
#include "published.h"

/* Writes the frame's addresses and ports to the packet, with `source` first. No checksum depends on their order. */
static __always_inline bool write_ends(struct __sk_buff *skb, const struct frame *frame, enum end source)
{
	const __be16 ports[2] = { frame->ports[source], frame->ports[!source] };
	const __u32 offset = transport_offset(frame), len = sizeof(struct in6_addr);

	if (bpf_skb_store_bytes(skb, offset, ports, sizeof(ports), 0))
		return false;
	if (is_ipv4(frame)) {
		const __be32 addresses[2] = { ipv4_address(frame, source), ipv4_address(frame, !source) };

		return !bpf_skb_store_bytes(skb, offset - sizeof(addresses), addresses, sizeof(addresses), 0);
	}
	return !bpf_skb_store_bytes(skb, offset - 2 * len, ipv6_address(frame, source), len, 0) &&
	       !bpf_skb_store_bytes(skb, offset - len, ipv6_address(frame, !source), len, 0);
}

/* Removes the tracked flow that a reset closes, and returns whether there was one. `to` is NULL if the destination is external. */
static __always_inline bool take_reset_flow(const struct network *network, const struct endpoint *from, const struct endpoint *to,
					    const struct frame *frame)
{
	struct candidate packet = { .flow = { .kind = MESH } };
	const struct flow *flow;

	if (!to) {
		set_key(&packet.key, network, frame, 0);
	} else if (from->flags & IS_ROUTER) {
		packet.flow = (struct flow){ .kind = MESH, .client = 1, .serials = { to->serial, from->serial } };
		set_key(&packet.key, network, frame, 1);
	} else {
		describe_isolated(&packet, network, from, to, frame);
	}
	flow = find_flow(&packet);
	if (!flow || flow->is_untracked || flow->kind != packet.flow.kind || (to && !is_same_path(flow, &packet.flow)))
		return false;
	if (!is_exact_reset(flow, flow->client == packet.flow.client, frame))
		return false;
	forget_flow(&packet);
	return true;
}

/* Announces a reset, and receives it again behind the announcement. It then takes the router, because its flow is not cached.
 *
 * A request from another host's router has a conntrack zone, which only the bridge's rules assign. Replies have none, so the
 * announcement of such a request is reversed.
 */
static __always_inline int requeue_reset(struct __sk_buff *skb, const struct network *network, const struct frame *frame,
					 bool is_reversed)
{
	if (is_reversed && !write_ends(skb, frame, DESTINATION))
		return TC_ACT_SHOT;
	if (!announce_reset(skb, frame, network->bridge) || (is_reversed && !write_ends(skb, frame, SOURCE)))
		return TC_ACT_SHOT;
	return bpf_redirect(skb->ifindex, BPF_F_INGRESS);
}
