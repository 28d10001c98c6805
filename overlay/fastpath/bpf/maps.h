/* The maps. The programs only read them, except for `used_peers`. Numbers are in host byte order, addresses in network order. */
#pragma once

#include <linux/bpf.h>
#include <linux/if_ether.h>

#include <bpf/bpf_helpers.h>

struct network {
	__u32 vni;     /* 0: the slot is unused */
	__u32 handoff; /* index of fp0 */
	__u32 tunnel;  /* index of vx0 */
	__u32 mtu;
	__u16 udp_port;
	__u16 pad;
};

struct endpoint_key {
	__u32 vni;
	__u8 mac[ETH_ALEN];
	__u16 pad;
};

struct endpoint {
	__u32 port;       /* local: index of its bridge port; remote: 0 */
	__u32 device;     /* index in the host. Local: of ov-x<vni>; remote: of the underlay device that routes to its host */
	__u32 slot;       /* its network's key in `networks` */
	__be32 ipv4;      /* all zeros: none */
	__be32 ipv6[4];   /* all zeros: none */
	__be32 vtep[4];   /* remote only: its host's underlay address; IPv4 is v4-mapped */
	__be32 source[4]; /* remote only: this host's underlay address, likewise */
};

/* By slot. Interface indexes and MACs repeat across networks, so each filter has its network's slot as the minor of its classid. */
struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 4096);
	__type(key, __u32);
	__type(value, struct network);
} networks SEC(".maps");

/* Only the endpoints that may use the fast path. */
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, 262144);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__type(key, struct endpoint_key);
	__type(value, struct endpoint);
} endpoints SEC(".maps");

/* The hosts that packets were exchanged with, by `vtep`. The programs add entries, and the agent removes those that it has read. */
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, 16384);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__type(key, __be32[4]);
	__type(value, __u8);
} used_peers SEC(".maps");

/* An update takes a lock, so most packets only look the entry up. */
static __always_inline void record_use(const struct endpoint *remote)
{
	__u8 nothing = 0;

	if (!bpf_map_lookup_elem(&used_peers, remote->vtep))
		bpf_map_update_elem(&used_peers, remote->vtep, &nothing, BPF_NOEXIST);
}

static __always_inline const struct network *find_network(__u32 slot)
{
	const struct network *network = bpf_map_lookup_elem(&networks, &slot);

	return network && network->vni ? network : NULL;
}

/* `mac` must be aligned to 2 bytes. */
static __always_inline const struct endpoint *find_endpoint(__u32 vni, const __u8 *mac)
{
	struct endpoint_key key = { .vni = vni };

	__builtin_memcpy(key.mac, __builtin_assume_aligned(mac, 2), ETH_ALEN);
	return bpf_map_lookup_elem(&endpoints, &key);
}
