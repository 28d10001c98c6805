/* The fast path: forwards unicast TCP and UDP without the bridge, the router, the VXLAN device or the host's IP stack.
 *
 *              network's namespace              |             host
 *   sandbox -> port: from_endpoint -> fp0 ======|=> ov-x<vni>: to_underlay -> NIC
 *   sandbox <- port <- fp0: from_handoff <======|== ov-x<vni> <- NIC: from_underlay
 *   sandbox <- port <- vx0: from_tunnel <-------|-- UDP <------- NIC
 *   sandbox <- port <- up0: from_uplink <=======|== ov-<vni> <-- NAT
 *
 * The programs are direct-action filters on clsact ingress, except for `from_router` on the egress of br0. The bridge path is the
 * reference: a packet that its rules could drop, count or translate is declined, and continues there unchanged. Only `published.h`
 * counts and translates.
 *
 * Run `build.sh` after a change, and commit `fastpath.o` with it.
 */
#include <linux/pkt_cls.h>

#include "external.h"
#include "isolated.h"
#include "order.h"
#include "resets.h"
#include "vxlan.h"

/* Continues with the next filter, and then with the kernel's ordinary path. */
#define DECLINE TC_ACT_UNSPEC

/* The mark with which the router confirms a flow, as in overlay/src/build/fast_path.rs. */
#define CONFIRMED 0x2f760000

/* How a frame continues. A frame on the handoff link has this in `skb->cb[0]`, and the index of its device in `skb->cb[1]`. Other
 * frames there come from the kernel's own use of the link.
 *
 * During an upgrade, programs of two versions with separate maps exchange frames, so the values must not change.
 */
enum step {
	TO_TUNNEL = 0x6f766f75,
	TO_PORT = 0x6f76696e,
	/* Through the CPU's backlog, behind the frames that the bridge has sent. */
	TO_PORT_QUEUE = 0x6f767175,
	/* As if the device had received it. */
	TO_INGRESS = 0x6f767274,
};

/* Whether the handoff link exists and a packet fits the network's MTU. Deleting the link turns stale programs off. */
static __always_inline bool fits_handoff(struct __sk_buff *skb, __u32 handoff, const struct network *network, __u32 len)
{
	return handoff && len <= network->mtu && bpf_check_mtu(skb, handoff, &len, 0, 0) == BPF_MTU_CHK_RET_SUCCESS;
}

static __always_inline int hand_off(struct __sk_buff *skb, __u32 handoff, enum step step)
{
	skb->cb[0] = step;
	return bpf_redirect_peer(handoff, 0);
}

static __always_inline int enter_peer(struct __sk_buff *skb, __u32 device)
{
	/* The packet type was derived from the MAC of the first device, and the IP stack drops PACKET_OTHERHOST. */
	if (skb->pkt_type != PACKET_HOST)
		bpf_skb_change_type(skb, PACKET_HOST);
	return bpf_redirect_peer(device, 0);
}

/* A redirect keeps what the host has set. */
static __always_inline void clear_metadata(struct __sk_buff *skb)
{
	skb->mark = 0;
	skb->priority = 0;
	skb->tc_index = 0;
}

static __always_inline int deliver(struct __sk_buff *skb, enum step step, __u32 device)
{
	clear_metadata(skb);
	if (step == TO_INGRESS)
		return bpf_redirect(device, BPF_F_INGRESS);
	return step == TO_PORT && kernel_has(COUNTS_PEER_REDIRECTS) ? enter_peer(skb, device) : bpf_redirect(device, 0);
}

/* Some datagrams of a cached flow take the router, and the others must not overtake them. */
static __always_inline enum step routed_step(const struct frame *frame)
{
	return frame->protocol == IPPROTO_UDP ? TO_PORT_QUEUE : TO_PORT;
}

static __always_inline int send_external(struct __sk_buff *skb, const struct network *network, const struct endpoint *from,
					 struct frame *frame)
{
	enum exit exit;

	if (!is_external(network, frame, DESTINATION))
		return DECLINE;
	exit = find_exit(skb, network, from, frame);
	if (exit == TO_DISCARD)
		return TC_ACT_SHOT;
	if (exit == TO_CLIENT)
		return enter_peer(skb, network->uplink);
	if (exit == NO_EXIT) {
		skb->tc_index = TO_EXTERNAL;
		return bpf_redirect(network->bridge, BPF_F_INGRESS);
	}
	copy_mac(frame->eth.h_source, network->router);
	if (!rewrite(skb, frame))
		return TC_ACT_SHOT;
	if (exit == TO_UPLINK)
		return enter_peer(skb, network->uplink);
	pin_source_port(skb);
	return hand_off(skb, network->handoff, TO_TUNNEL);
}

/* On each endpoint's bridge port. Applies the anti-spoofing checks. */
SEC("classifier")
int from_endpoint(struct __sk_buff *skb)
{
	const struct network *network = find_network(skb->tc_classid);
	const struct endpoint *from, *to = NULL;
	enum step step = TO_PORT;
	struct frame frame = {};
	bool is_parsed;

	skb->tc_index = 0;
	if (!network)
		return DECLINE;
	is_parsed = parse_frame(skb, 0, &frame);
	if (!same_mac(frame.eth.h_dest, network->router)) {
		to = find_endpoint(network->vni, frame.eth.h_dest);
		/* The bridge sends no frame back to the port that it came from. */
		if (!to || to->port == skb->ifindex || !is_address_of(&frame, DESTINATION, to))
			return DECLINE;
	} else if (!is_parsed || !(network->uplink || (network->flags & HAS_MESH))) {
		return DECLINE;
	}
	from = find_endpoint(network->vni, frame.eth.h_source);
	if (!from || from->port != skb->ifindex || !is_address_of(&frame, SOURCE, from))
		return DECLINE;
	if (!fits_handoff(skb, network->handoff, network, frame.segment_len))
		return DECLINE;
	if (is_parsed && (frame.tcp_flags & RST) && take_reset_flow(network, from, to, &frame))
		return requeue_reset(skb, network, &frame, false);
	if (!to)
		return send_external(skb, network, from, &frame);
	if (from->group || to->group) {
		if (!(is_parsed ? passes_isolated(skb, network, from, to, &frame) : passes_error(skb, network, from, to, &frame)))
			return DECLINE;
		if (!rewrite(skb, &frame))
			return TC_ACT_SHOT;
		step = routed_step(&frame);
	} else if (!is_parsed) {
		return DECLINE;
	}
	if (to->port)
		return deliver(skb, step, to->port);
	pin_source_port(skb);
	if (!skb->gso_size)
		return hand_off(skb, network->handoff, TO_TUNNEL);
	/* `to_underlay` would return it. */
	record_use(to);
	return bpf_redirect(network->tunnel, 0);
}

/* On the host's end of the handoff link. Returns what it cannot send to `from_handoff`, for the VXLAN device. */
SEC("classifier")
int to_underlay(struct __sk_buff *skb)
{
	const struct network *network = find_network(skb->tc_classid);
	const struct endpoint *to = NULL;
	enum outcome outcome;
	struct frame frame = {};

	if (skb->cb[0] != TO_TUNNEL)
		return TC_ACT_SHOT;
	if (network && parse_frame(skb, 0, &frame) && frame.segment_len <= network->mtu)
		to = find_endpoint(network->vni, frame.eth.h_dest);
	if (!to || to->port)
		return hand_off(skb, skb->ifindex, TO_TUNNEL);
	record_use(to);
	if (is_v4_mapped(to->vtep))
		outcome = encapsulate(skb, true, &frame, network, to);
	else
		outcome = encapsulate(skb, false, &frame, network, to);
	if (outcome == UNCHANGED)
		return hand_off(skb, skb->ifindex, TO_TUNNEL);
	return outcome == DONE ? bpf_redirect(to->device, 0) : TC_ACT_SHOT;
}

/* What happens to a frame from another host. */
struct delivery {
	enum step step;
	__u32 device; /* 0: it is declined */
	bool is_routed;
};

/* With `declines_routed`, a frame that the router would forward is declined, and its flow stays cached. */
static __always_inline struct delivery admit(struct __sk_buff *skb, const struct network *network, const struct endpoint *from,
					     struct frame *frame, bool declines_routed)
{
	const struct delivery declined = {};
	const struct endpoint *to;

	if (same_mac(frame->eth.h_dest, network->router)) {
		if (!(network->flags & HAS_MESH) || !is_external(network, frame, DESTINATION))
			return declined;
		return (struct delivery){ TO_INGRESS, network->bridge, false };
	}
	to = find_endpoint(network->vni, frame->eth.h_dest);
	if (!to || !to->port)
		return declined;
	if (from->flags & IS_ROUTER) {
		if (declines_routed || !passes_from_mesh(skb, network, from, to, frame))
			return declined;
	} else if (!is_between(frame, from, to)) {
		return declined;
	} else if (!from->group && !to->group) {
		return (struct delivery){ TO_PORT, to->port, false };
	} else if (declines_routed || !passes_isolated(skb, network, from, to, frame)) {
		return declined;
	}
	copy_mac(frame->eth.h_source, network->router);
	return (struct delivery){ routed_step(frame), to->port, true };
}

/* On each underlay device, where it sees all of the host's traffic. Verifies that the sender is the source endpoint's host. */
SEC("classifier")
int from_underlay(struct __sk_buff *skb)
{
	bool ipv4 = skb->protocol == bpf_htons(ETH_P_IP);
	enum outcome outcome = UNCHANGED;
	struct delivery delivery = {};
	const struct network *network;
	const struct endpoint *from;
	const struct tunnel *tunnel;
	struct queue *queue;
	struct outer outer;
	__u32 vni;

	if (skb->pkt_type != PACKET_HOST || (!ipv4 && skb->protocol != bpf_htons(ETH_P_IPV6)))
		return DECLINE;
	__builtin_memset(&outer, 0, sizeof(outer));
	if (!(ipv4 ? parse_outer(skb, true, &outer) : parse_outer(skb, false, &outer)))
		return DECLINE;

	struct frame frame = {};

	if (!parse_frame(skb, overhead(ipv4), &frame))
		return DECLINE;
	queue = queue_of(&frame);
	if (!queue)
		return DECLINE;
	/* A GSO packet that stays marked as a tunnel packet is corrupted if it is segmented later. */
	if (skb->gso_size && !kernel_has(DECAPSULATES_GSO)) {
		take_ticket(skb, queue);
		return DECLINE;
	}
	tunnel = tunnel_of(&outer, ipv4);
	vni = bpf_ntohl(tunnel->vni) >> 8;
	from = find_endpoint(vni, frame.eth.h_source);
	if (!from || from->port || from->device != skb->ifindex || !is_from_host_of(&outer, ipv4, from))
		return DECLINE;
	/* With br_netfilter, the packet has conntrack state of the host. Only the VXLAN device removes that on every kernel. */
	if (from->flags & IS_BRIDGED)
		return DECLINE;
	network = find_network(from->slot);
	if (!network || network->vni != vni || tunnel->udp.dest != bpf_htons(network->udp_port))
		return DECLINE;
	if (!queue->is_occupied && !is_for_vxlan_device(skb, &outer, ipv4, &frame) &&
	    has_valid_checksum(skb, &outer, ipv4, &frame) && fits_handoff(skb, network->host_handoff, network, frame.segment_len)) {
		/* Only `from_tunnel` can announce a reset to the router. */
		delivery = admit(skb, network, from, &frame, frame.tcp_flags & RST);
		/* A handshake that needs the router still skips the host's UDP stack. It has no data that could be overtaken. */
		if (!delivery.device && frame.tcp_flags && !frame.payload_len)
			delivery = (struct delivery){ TO_INGRESS, network->tunnel, false };
	}
	if (delivery.device)
		outcome = decapsulate(skb, ipv4, &frame);
	if (outcome == UNCHANGED) {
		take_ticket(skb, queue);
		return DECLINE;
	}
	if (outcome == DAMAGED || (delivery.is_routed && !rewrite(skb, &frame)))
		return TC_ACT_SHOT;
	record_use(from);
	skb->cb[1] = delivery.device;
	return hand_off(skb, network->host_handoff, delivery.step);
}

/* Delivers a frame from another host that `admit` has addressed to the router. */
static __always_inline int deliver_external(struct __sk_buff *skb, const struct network *network, struct frame *frame)
{
	enum translation translation;

	clear_metadata(skb);
	translation = translate_remote_reply(skb, network, frame);
	if (translation == CORRUPTED)
		return TC_ACT_SHOT;
	return translation == TRANSLATED ? enter_peer(skb, network->uplink) : bpf_redirect(network->bridge, BPF_F_INGRESS);
}

/* On the network's end of the handoff link. Delivers inbound frames, and gives returned ones to the VXLAN device. */
SEC("classifier")
int from_handoff(struct __sk_buff *skb)
{
	const struct network *network;
	enum step step = skb->cb[0];

	if (step == TO_PORT || step == TO_PORT_QUEUE)
		return deliver(skb, step, skb->cb[1]);
	network = find_network(skb->tc_classid);
	if (step == TO_INGRESS) {
		struct frame frame = {};

		if (network && skb->cb[1] == network->bridge && parse_frame(skb, 0, &frame))
			return deliver_external(skb, network, &frame);
		return deliver(skb, step, skb->cb[1]);
	}
	return network && step == TO_TUNNEL ? bpf_redirect(network->tunnel, 0) : TC_ACT_SHOT;
}

/* On the VXLAN device. The host's rules have verified that the sender is the host of the source MAC. */
SEC("classifier")
int from_tunnel(struct __sk_buff *skb)
{
	const struct network *network = find_network(skb->tc_classid);
	const struct endpoint *from, *to;
	struct delivery delivery = {};
	struct frame frame = {};
	bool is_parsed = parse_frame(skb, 0, &frame);

	if (is_parsed)
		return_ticket(&frame, skb->tc_index);
	skb->tc_index = 0;
	from = network ? find_endpoint(network->vni, frame.eth.h_source) : NULL;
	if (!from || from->port || !fits_handoff(skb, network->handoff, network, frame.segment_len))
		return DECLINE;
	if (is_parsed && (frame.tcp_flags & RST)) {
		to = find_endpoint(network->vni, frame.eth.h_dest);
		if (to && to->port && take_reset_flow(network, from, to, &frame))
			return requeue_reset(skb, network, &frame, from->flags & IS_ROUTER);
	}
	if (is_parsed) {
		delivery = admit(skb, network, from, &frame, false);
	} else {
		to = find_endpoint(network->vni, frame.eth.h_dest);
		if (to && passes_error(skb, network, from, to, &frame))
			delivery = (struct delivery){ TO_PORT, to->port, true };
	}
	if (!delivery.device)
		return DECLINE;
	if (delivery.is_routed && !rewrite(skb, &frame))
		return TC_ACT_SHOT;
	record_use(from);
	if (delivery.step == TO_INGRESS)
		return deliver_external(skb, network, &frame);
	return deliver(skb, delivery.step, delivery.device);
}

static __always_inline int send_to_backend(struct __sk_buff *skb, const struct network *network, struct frame *frame)
{
	const struct endpoint *to = NULL;
	enum translation translation = translate_request(skb, network, frame, &to);

	if (translation == NOT_CACHED)
		return DECLINE;
	if (translation == RESET)
		return deliver(skb, TO_INGRESS, network->uplink);
	if (!to)
		return TC_ACT_SHOT;
	if (to->port)
		return deliver(skb, routed_step(frame), to->port);
	clear_metadata(skb);
	pin_source_port(skb);
	skb->cb[0] = TO_TUNNEL;
	/* The client is the host itself, whose rules drop a VXLAN packet that belongs to one of its sockets. A clone has no socket. */
	if (skb->sk) {
		bpf_clone_redirect(skb, network->handoff, 0);
		return TC_ACT_STOLEN;
	}
	return routed_step(frame) == TO_PORT ? bpf_redirect_peer(network->handoff, 0) : bpf_redirect(network->handoff, 0);
}

/* On the network's end of the uplink. Delivers the requests of published ports, and the replies of outbound connections. */
SEC("classifier")
int from_uplink(struct __sk_buff *skb)
{
	const struct network *network = find_network(skb->tc_classid);
	const struct endpoint *to;
	struct frame frame = {};

	skb->tc_index = 0;
	if (!network || skb->pkt_type != PACKET_HOST || !parse_frame(skb, 0, &frame) ||
	    !fits_handoff(skb, network->handoff, network, frame.segment_len))
		return DECLINE;
	skb->tc_index = FROM_UPLINK;
	if (network->uplink && is_published(network, &frame) && is_external(network, &frame, SOURCE))
		return send_to_backend(skb, network, &frame);
	to = network->uplink ? find_recipient(skb, network, &frame) : NULL;
	if (!to)
		return DECLINE;
	copy_mac(frame.eth.h_source, network->router);
	return rewrite(skb, &frame) ? deliver(skb, routed_step(&frame), to->port) : TC_ACT_SHOT;
}

/* On the egress of the bridge device, where it sees what the router has forwarded into the network. Fills the flow cache, and takes
 * packets from the uplink past the bridge.
 *
 * It acts only on packets that another program has annotated.
 */
SEC("classifier")
int from_router(struct __sk_buff *skb)
{
	const struct network *network = find_network(skb->tc_classid);
	bool is_confirmed = skb->mark == CONFIRMED;
	const struct endpoint *to = NULL;
	__u32 annotations = skb->tc_index;
	struct candidate *proposal;
	struct frame frame = {};

	skb->tc_index = 0;
	if (is_confirmed)
		skb->mark = 0;
	if (!annotations || !network || !parse_frame(skb, 0, &frame))
		return DECLINE;
	if (annotations & FROM_UPLINK)
		to = find_endpoint(network->vni, frame.eth.h_dest);
	if (!to || !to->port)
		pin_source_port(skb);
	if (annotations & TO_EXTERNAL) {
		struct candidate reply;

		set_key(&reply.key, network, &frame, 0);
		learn(&reply, &frame, false);
	}
	if (annotations & PROPOSED)
		complete_proposal(&frame);
	proposal = annotations & PROPOSED ? find_proposal(network, &frame) : NULL;
	if (proposal && proposal->flow.kind == PUBLISHED) {
		if (to && is_address_of(&frame, DESTINATION, to))
			learn_published(proposal, to, &frame, is_confirmed);
	} else if (proposal && proposal->flow.kind != OUTBOUND) {
		learn(proposal, &frame, is_confirmed);
	} else if (proposal && to && to->port && !(to->flags & IS_RESTRICTED) && is_address_of(&frame, DESTINATION, to)) {
		/* Between the uplink and an endpoint the router only forwards, so this needs no confirmation. */
		proposal->flow.serials[0] = to->serial;
		copy_mac(proposal->flow.mac, frame.eth.h_dest);
		learn(proposal, &frame, true);
	}
	if (!to)
		return DECLINE;
	skb->cb[0] = TO_TUNNEL;
	return bpf_redirect(to->port ?: network->handoff, 0);
}

/* Never attached. The agent runs it once on an IPv4 packet, and it returns 1 if the kernel has DECAPSULATES_GSO. */
SEC("classifier")
int probe(struct __sk_buff *skb)
{
	return !bpf_skb_adjust_room(skb, -overhead(true), BPF_ADJ_ROOM_MAC, BPF_F_ADJ_ROOM_FIXED_GSO | DECAP_L4_UDP);
}

char LICENSE[] SEC("license") = "Dual BSD/GPL";
