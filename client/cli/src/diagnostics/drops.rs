//! Describes the counters of dropped frames.

use crate::terminal::output::count;

/// `3 frames denied by a policy (refused_by_policy)`. `reason` is also the metric's label.
pub(super) fn describe(reason: &str, frames: u64) -> String {
    let frames = count(frames, "frame");
    let what = match reason {
        "foreign_mac" | "station_of_another" => {
            "from a container or host that had just joined or left a network, or forged"
        }
        "unknown_station" => "for a container or host that had just left an encrypted network",
        "not_sealed_for_us" => "that WireGuard could not decrypt, as after a tunnel has closed",
        "not_a_member" => "of VXLAN from a host outside the cluster",
        "untrusted_address" => "of unencrypted VXLAN from or to an address that is not trusted",
        "forged_tunnel" => "sent to a tunnel port by a container or a local process",
        "encrypted_in_clear" => "sent unencrypted to the port of encrypted networks",
        "refused_by_policy" => "denied by a policy",
        "refused_by_sources" => "denied by a source list",
        "wrong_interface" => "for a port that is published on another interface",
        "between_networks" => "from one network to another",
        "from_outside" => "from outside to a port that is not published",
        "leaves_internal" => "from an internal network to the outside",
        "not_a_router" => "that this host was asked to route for other machines",
        "not_for_the_hub" => "that the link to the hub must not carry",
        "untrusted_link" => "of VXLAN that would have left through an untrusted interface",
        "outside_vpn" => "of VXLAN that would have left outside the VPN of their peer",
        "source_mac" => "from a container with a MAC address that is not its own",
        "ip4_source" | "ip6_source" | "forged_source" => {
            "with a source address that is not the sender's"
        }
        "arp_sender" | "nd_target" => {
            "from a container that announced an address that is not its own"
        }
        "dhcp" | "router_role" => "from a container that acted as a DHCP server or router",
        "ethertype" => "of a protocol other than IP and ARP",
        "hidden_header" | "malformed" => "with invalid or fragmented headers",
        "multicast_limit" => "of multicast above the rate limit",
        "refused_by_kernel" => "that arrived while an encrypted network's device was down",
        _ => return format!("{frames} by {reason}"),
    };
    format!("{frames} {what} ({reason})")
}
