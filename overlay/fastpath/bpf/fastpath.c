/* The fast path: forwards unicast TCP and UDP between endpoints without the bridge, the VXLAN device or the host's IP stack.
 *
 *              network's namespace              |             host
 *   sandbox -> port: from_endpoint -> fp0 ======|=> ov-x<vni>: to_underlay -> NIC
 *   sandbox <- port <- fp0: from_handoff <======|== ov-x<vni> <- NIC: from_underlay
 *
 * All four programs are direct-action filters on clsact ingress. The bridge path is the reference: a packet that its rules could
 * drop, count or rewrite is declined, and continues there unchanged.
 *
 * Run `build.sh` after a change, and commit `fastpath.o` with it.
 */
#include <linux/pkt_cls.h>

#include "vxlan.h"

/* Continues with the next filter, and then with the kernel's ordinary path. */
#define DECLINE TC_ACT_UNSPEC

/* A frame on the handoff link has its direction in `skb->cb[0]`. Frames without one come from the kernel's own use of the link.
 * An inbound frame also has the index of its destination's bridge port in `skb->cb[1]`.
 *
 * During an upgrade, programs of two versions with separate maps exchange frames, so this convention must not change.
 */
enum direction { OUTBOUND = 0x6f766f75, INBOUND = 0x6f76696e };

/* Whether the handoff link exists and the frame fits the network's MTU. Deleting the link turns stale programs off. */
static __always_inline bool fits_handoff(struct __sk_buff *skb, __u32 handoff, const struct network *network, const struct frame *frame)
{
	__u32 len = frame->segment_len;

	return handoff && len <= network->mtu && bpf_check_mtu(skb, handoff, &len, 0, 0) == BPF_MTU_CHK_RET_SUCCESS;
}

static __always_inline int hand_off(struct __sk_buff *skb, __u32 handoff, enum direction direction)
{
	skb->cb[0] = direction;
	return bpf_redirect_peer(handoff, 0);
}

static __always_inline int deliver(struct __sk_buff *skb, __u32 port)
{
	/* The packet type was derived from the MAC of the first device, and the sandbox drops PACKET_OTHERHOST. */
	if (skb->pkt_type != PACKET_HOST)
		bpf_skb_change_type(skb, PACKET_HOST);
	return bpf_redirect_peer(port, 0);
}

/* On each endpoint's bridge port. Applies the anti-spoofing checks. */
SEC("classifier")
int from_endpoint(struct __sk_buff *skb)
{
	const struct network *network = find_network(skb->tc_classid);
	const struct endpoint *from, *to;
	struct frame frame = {};

	if (!network || !parse_frame(skb, 0, &frame))
		return DECLINE;
	to = find_endpoint(network->vni, frame.eth.h_dest);
	/* The bridge sends no frame back to the port that it came from. */
	if (!to || to->port == skb->ifindex)
		return DECLINE;
	from = find_endpoint(network->vni, frame.eth.h_source);
	if (!from || from->port != skb->ifindex || !is_between(&frame, from, to))
		return DECLINE;
	if (!fits_handoff(skb, network->handoff, network, &frame))
		return DECLINE;
	return to->port ? deliver(skb, to->port) : hand_off(skb, network->handoff, OUTBOUND);
}

/* On the host's end of the handoff link. Returns what it cannot send to `from_handoff`, for the VXLAN device. */
SEC("classifier")
int to_underlay(struct __sk_buff *skb)
{
	const struct network *network = find_network(skb->tc_classid);
	const struct endpoint *to = NULL;
	enum outcome outcome;
	struct frame frame = {};

	if (skb->cb[0] != OUTBOUND)
		return TC_ACT_SHOT;
	if (network && parse_frame(skb, 0, &frame) && frame.segment_len <= network->mtu)
		to = find_endpoint(network->vni, frame.eth.h_dest);
	if (!to || to->port)
		return hand_off(skb, skb->ifindex, OUTBOUND);
	record_use(to);
	if (is_v4_mapped(to->vtep))
		outcome = encapsulate(skb, true, &frame, network, to);
	else
		outcome = encapsulate(skb, false, &frame, network, to);
	if (outcome == UNCHANGED)
		return hand_off(skb, skb->ifindex, OUTBOUND);
	return outcome == DONE ? bpf_redirect(to->device, 0) : TC_ACT_SHOT;
}

static __always_inline int receive(struct __sk_buff *skb, bool ipv4)
{
	struct outer outer;
	const struct tunnel *tunnel = tunnel_of(&outer, ipv4);
	const struct endpoint *from, *to;
	const struct network *network;
	enum outcome outcome;
	__u32 vni;

	if (!parse_outer(skb, ipv4, &outer))
		return DECLINE;

	struct frame frame = {};

	if (!parse_frame(skb, overhead(ipv4), &frame))
		return DECLINE;
	vni = bpf_ntohl(tunnel->vni) >> 8;
	to = find_endpoint(vni, frame.eth.h_dest);
	if (!to || !to->port)
		return DECLINE;
	network = find_network(to->slot);
	if (!network || network->vni != vni || tunnel->udp.dest != bpf_htons(network->udp_port))
		return DECLINE;
	from = find_endpoint(vni, frame.eth.h_source);
	if (!from || from->port || from->device != skb->ifindex || !is_from_host_of(&outer, ipv4, from))
		return DECLINE;
	if (!is_between(&frame, from, to) || !has_valid_checksum(skb, &outer, ipv4, &frame))
		return DECLINE;
	if (!fits_handoff(skb, to->device, network, &frame))
		return DECLINE;
	outcome = decapsulate(skb, &outer, ipv4, &frame);
	if (outcome == UNCHANGED)
		return DECLINE;
	record_use(from);
	skb->cb[1] = to->port;
	return outcome == DONE ? hand_off(skb, to->device, INBOUND) : TC_ACT_SHOT;
}

/* On each underlay device, where it sees all of the host's traffic. Verifies that the sender is the source endpoint's host. */
SEC("classifier")
int from_underlay(struct __sk_buff *skb)
{
	if (skb->pkt_type != PACKET_HOST)
		return DECLINE;
	if (skb->protocol == bpf_htons(ETH_P_IP))
		return receive(skb, true);
	if (skb->protocol == bpf_htons(ETH_P_IPV6))
		return receive(skb, false);
	return DECLINE;
}

/* On the network's end of the handoff link. Delivers inbound frames, and gives returned ones to the VXLAN device. */
SEC("classifier")
int from_handoff(struct __sk_buff *skb)
{
	const struct network *network;

	if (skb->cb[0] == INBOUND)
		return deliver(skb, skb->cb[1]);
	network = find_network(skb->tc_classid);
	return network && skb->cb[0] == OUTBOUND ? bpf_redirect(network->tunnel, 0) : TC_ACT_SHOT;
}

char LICENSE[] SEC("license") = "Dual BSD/GPL";
