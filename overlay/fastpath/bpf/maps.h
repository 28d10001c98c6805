/* The maps that the agent writes, and `used_peers`. Numbers are in host byte order, addresses in network order. */
#pragma once

#include <stdbool.h>

#include <linux/bpf.h>
#include <linux/if_ether.h>

#include <bpf/bpf_helpers.h>

enum network_flag {
	/* The routers exchange the traffic of published ports. */
	HAS_MESH = 1,
};

struct network {
	__u32 vni;          /* 0: the slot is unused */
	__u32 handoff;      /* index of fp0 */
	__u32 host_handoff; /* index of ov-x<vni> in the host; 0 if the network is encrypted */
	__u32 tunnel;       /* index of vx0; likewise */
	__u32 bridge;       /* index of br0 */
	__u32 uplink;       /* index of up0; 0 unless the router forwards all outbound traffic to it */
	__u32 mtu;
	__u32 flags;
	__u16 udp_port;
	__u8 router[ETH_ALEN];
	struct addressing {
		__be32 subnet[4];
		__be32 mask[4];
		__be32 uplink[4]; /* the address of up0 */
	} ipv4, ipv6; /* IPv4 is v4-mapped */
};

struct endpoint_key {
	__u32 vni;
	__u8 mac[ETH_ALEN];
	__u16 pad;
};

enum endpoint_flag {
	/* The entry is another host's router, and has no addresses. */
	IS_ROUTER = 1,
	/* `device` receives through a bridge. */
	IS_BRIDGED = 2,
	/* It has an `allow_to` list, so the router must see its outbound traffic. */
	IS_RESTRICTED = 4,
};

struct endpoint {
	__u32 port;       /* local: index of its bridge port; remote: 0 */
	__u32 device;     /* remote only: index of the underlay device that routes to its host */
	__u32 slot;       /* its network's key in `networks` */
	__u32 group;      /* its policy group; 0 if it is not isolated */
	__u32 flags;
	__be32 ipv4;      /* all zeros: none */
	__be32 ipv6[4];   /* all zeros: none */
	__be32 vtep[4];   /* remote only: its host's underlay address; IPv4 is v4-mapped */
	__be32 source[4]; /* remote only: this host's underlay address, likewise */
	__u32 serial;     /* increases with each entry that the agent writes */
	__u32 used_at;    /* written by `record_use` */
};

/* An allow rule. A rule for any client has no address, and a rule for any port has no protocol and port. */
struct rule {
	__u32 vni;
	__u32 group;
	__be32 client[4]; /* IPv4 is v4-mapped */
	__be16 port;
	__u16 protocol;
};

enum kernel_feature {
	/* `bpf_skb_adjust_room` can clear the tunnel state of a GSO packet. */
	DECAPSULATES_GSO = 1,
	/* `bpf_redirect_peer` updates the receive counters of a veth device. */
	COUNTS_PEER_REDIRECTS = 2,
};

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, __u32);
} kernel_features SEC(".maps");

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

struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, 131072);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__type(key, struct rule);
	__type(value, __u8);
} rules SEC(".maps");

/* The hosts that packets were exchanged with, by `vtep`. The programs add entries, and the agent removes those that it has read. */
struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, 16384);
	__uint(map_flags, BPF_F_NO_PREALLOC);
	__type(key, __be32[4]);
	__type(value, __u8);
} used_peers SEC(".maps");

static __always_inline void *array_element(void *array, __u32 index)
{
	return bpf_map_lookup_elem(array, &index);
}

static __always_inline bool kernel_has(enum kernel_feature feature)
{
	const __u32 *features = array_element(&kernel_features, 0);

	return features && (*features & feature);
}

/* An endpoint's host is looked up once in 16 jiffies. An update takes a lock, so it is rarer still. */
static __always_inline void record_use(const struct endpoint *remote)
{
	__u32 now = bpf_jiffies64() / 16;
	__u8 nothing = 0;

	if (remote->used_at == now)
		return;
	((struct endpoint *)remote)->used_at = now;
	if (!bpf_map_lookup_elem(&used_peers, remote->vtep))
		bpf_map_update_elem(&used_peers, remote->vtep, &nothing, BPF_NOEXIST);
}

static __always_inline const struct network *find_network(__u32 slot)
{
	const struct network *network = array_element(&networks, slot);

	return network && network->vni ? network : NULL;
}

/* All MACs are aligned to 2 bytes. */
static __always_inline void copy_mac(__u8 *to, const __u8 *from)
{
	__builtin_memcpy(__builtin_assume_aligned(to, 2), __builtin_assume_aligned(from, 2), ETH_ALEN);
}

static __always_inline bool same_mac(const __u8 *first, const __u8 *second)
{
	const __u16 *a = (const __u16 *)first, *b = (const __u16 *)second;

	return !((a[0] ^ b[0]) | (a[1] ^ b[1]) | (a[2] ^ b[2]));
}

static __always_inline const struct endpoint *find_endpoint(__u32 vni, const __u8 *mac)
{
	struct endpoint_key key = { .vni = vni };

	copy_mac(key.mac, mac);
	return bpf_map_lookup_elem(&endpoints, &key);
}
