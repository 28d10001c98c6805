//! The packet that a program runs on, and the helpers that read, change and redirect it.

use core::ptr;

use aya_ebpf::bindings::bpf_adj_room_mode::BPF_ADJ_ROOM_MAC;
use aya_ebpf::bindings::{
    __sk_buff, BPF_CSUM_LEVEL_DEC, BPF_F_INGRESS, BPF_F_RECOMPUTE_CSUM, BPF_FIB_LKUP_RET_SUCCESS,
    TC_ACT_SHOT, TC_ACT_STOLEN, TC_ACT_UNSPEC, bpf_fib_lookup as FibLookup,
};
use aya_ebpf::programs::TcContext;
use aya_ebpf::{EbpfContext as _, check_bounds_signed, helpers};
use fastpath_core::frame::Frame;
use fastpath_core::stage::headers::Source;
use fastpath_core::wire::{Address, Be16, Family, Mac};

const PACKET_HOST: u32 = 0;

/// What a program returns.
#[derive(Clone, Copy)]
#[must_use]
pub struct Action(i32);

impl Action {
    /// Continues with the next filter, and then with the kernel's ordinary path.
    pub const DECLINE: Self = Self(TC_ACT_UNSPEC);
    pub const DROP: Self = Self(TC_ACT_SHOT);
    /// Frees the packet without counting a drop.
    pub const CONSUME: Self = Self(TC_ACT_STOLEN);

    /// Sends the packet through a device.
    pub fn send(device: u32) -> Self {
        // SAFETY: the helper takes no pointer.
        Self(unsafe { helpers::bpf_redirect(device, 0) } as i32)
    }

    /// Queues the packet as if a device had received it.
    pub fn receive(device: u32) -> Self {
        // SAFETY: the helper takes no pointer.
        Self(unsafe { helpers::bpf_redirect(device, BPF_F_INGRESS as u64) } as i32)
    }

    /// Continues at once on the ingress of a veth device's peer.
    pub fn redirect_peer(device: u32) -> Self {
        // SAFETY: the helper takes no pointer.
        Self(unsafe { helpers::bpf_redirect_peer(device, 0) } as i32)
    }

    pub fn code(self) -> i32 {
        self.0
    }
}

/// The arguments and results of a route lookup, as in `struct bpf_fib_lookup`.
#[derive(Default)]
#[repr(C, align(8))]
pub struct Route {
    pub family: u8,
    pub protocol: u8,
    pub ports: [Be16; 2],
    pub packet_len: u16,
    /// The device that has received the packet, and afterwards the one that sends it.
    pub device: u32,
    pub service: u32,
    /// An IPv4 address is in the first word.
    pub addresses: [Address; 2],
    pub vlan: u32,
    pub source_mac: Mac,
    pub destination_mac: Mac,
}

const _: () = assert!(size_of::<Route>() == size_of::<FibLookup>());

/// A program's context.
#[derive(Clone, Copy)]
pub struct Packet(*mut __sk_buff);

/// Defines accessors for fields of the context. They are volatile, because the verifier allows only
/// accesses with a constant offset and the field's own size.
macro_rules! fields {
    ($($(#[$doc:meta])* $getter:ident $(, $setter:ident)? = $field:ident $([$index:literal])?;)*) => {
        $(fields!(@one $(#[$doc])* $getter $(, $setter)? = ($field $([$index])?));)*
    };
    (@one $(#[$doc:meta])* $getter:ident = ($($place:tt)*)) => {
        $(#[$doc])*
        pub fn $getter(self) -> u32 {
            // SAFETY: the context is valid while the program runs.
            unsafe { (&raw const (*self.0).$($place)*).read_volatile() }
        }
    };
    (@one $(#[$doc:meta])* $getter:ident, $setter:ident = ($($place:tt)*)) => {
        fields!(@one $(#[$doc])* $getter = ($($place)*));

        pub fn $setter(self, value: u32) {
            // SAFETY: the context is valid while the program runs.
            unsafe { (&raw mut (*self.0).$($place)*).write_volatile(value) }
        }
    };
}

impl Packet {
    pub fn new(context: &TcContext) -> Self {
        Self(context.as_ptr().cast())
    }

    fields! {
        len = len;
        /// The index of the device that the program is attached to.
        device = ifindex;
        /// The index of the device that has last received the packet, or 0 for a local one.
        ingress_device = ingress_ifindex;
        /// The minor of the filter's classid, which is its network's slot.
        slot = tc_classid;
        /// The payload of each segment, or 0 if the packet is not segmented later.
        gso_size = gso_size;
        mark, set_mark = mark;
        priority, set_priority = priority;
        /// 16 bits that the packet keeps while it passes the router or the VXLAN device.
        tc_index, set_tc_index = tc_index;
        /// How a frame on the handoff link continues.
        step, set_step = cb[0];
        /// The device of that step.
        step_device, set_step_device = cb[1];
        ether_type = protocol;
        packet_type = pkt_type;
        vlan_present = vlan_present;
        data = data;
        data_end = data_end;
    }

    pub fn is_gso(self) -> bool {
        self.gso_size() != 0
    }

    /// Whether the destination MAC was that of the device which has received the packet.
    pub fn is_for_host(self) -> bool {
        self.packet_type() == PACKET_HOST
    }

    pub fn set_for_host(self) {
        // SAFETY: the context is valid while the program runs.
        unsafe { helpers::bpf_skb_change_type(self.0, PACKET_HOST) };
    }

    pub fn has_family(self, family: Family) -> bool {
        self.ether_type() == family.ether_type().0.into()
    }

    pub fn has_socket(self) -> bool {
        // SAFETY: the context is valid while the program runs.
        unsafe { (&raw const (*self.0).__bindgen_anon_2).cast::<u64>().read_volatile() != 0 }
    }

    /// Removes what the host has set, and a redirect would keep.
    pub fn clear_metadata(self) {
        self.set_mark(0);
        self.set_tc_index(0);
        self.set_priority(0);
    }

    /// The hash of the packet's flow, which is computed if it has none.
    pub fn flow_hash(self) -> u32 {
        // SAFETY: the context is valid while the program runs.
        unsafe { helpers::bpf_get_hash_recalc(self.0) }
    }

    pub fn set_flow_hash(self, hash: u32) {
        // SAFETY: the context is valid while the program runs.
        unsafe { helpers::bpf_set_hash(self.0, hash) };
    }

    /// Reads the frame from `offset` to the end of the packet into the empty `frame`, and parses it.
    /// A frame with a VLAN tag is refused.
    pub fn parse(self, offset: u32, frame: &mut Frame) -> bool {
        let len = self.len().wrapping_sub(offset);
        if self.vlan_present() != 0 || !(Frame::MIN_HEADERS..=Frame::MAX_LEN).contains(&len) {
            return false;
        }
        (self.copy_ipv4_headers(offset, frame) || self.load_headers(offset, len, frame))
            && frame.parse(len, self.gso_size())
    }

    /// Copies the usual headers without a helper call. Returns `false` unless the frame is IPv4, and
    /// they are in the packet's linear part.
    fn copy_ipv4_headers(self, offset: u32, frame: &mut Frame) -> bool {
        /// Ethernet, IPv4 and TCP.
        const LEN: usize = 54;
        const ETHER_TYPE_OFFSET: usize = 12;
        let start = self.data() as usize + offset as usize;
        if start + LEN > self.data_end() as usize {
            return false;
        }
        let from = ptr::with_exposed_provenance::<u8>(start);
        let to = frame.bytes_mut().as_mut_ptr();
        // SAFETY: both ranges have `LEN` bytes, and each word is aligned in `frame`. The packet's words
        // may be unaligned, which Rust leaves undefined, but `read_unaligned` would load single bytes.
        // A volatile read is one instruction, which the verifier refuses if the CPU cannot run it.
        unsafe {
            if from.add(ETHER_TYPE_OFFSET).cast::<Be16>().read_volatile() != Family::V4.ether_type()
            {
                return false;
            }
            to.cast::<u16>().write(from.cast::<u16>().read_volatile());
            to.add(2).cast::<u32>().write(from.add(2).cast::<u32>().read_volatile());
            for word in 0..6 {
                let place = 6 + 8 * word;
                to.add(place).cast::<u64>().write(from.add(place).cast::<u64>().read_volatile());
            }
        }
        true
    }

    fn load_headers(self, offset: u32, len: u32, frame: &mut Frame) -> bool {
        let len = i64::from(len.min(Frame::MAX_HEADERS));
        // The verifier knows the bounds only of the register that was tested.
        check_bounds_signed(len, Frame::MIN_HEADERS.into(), Frame::MAX_HEADERS.into())
            && self.load(offset, &mut frame.bytes_mut()[..len as usize])
    }

    #[must_use]
    pub fn load(self, offset: u32, bytes: &mut [u8]) -> bool {
        let len = bytes.len() as u32;
        // SAFETY: the helper writes `len` bytes.
        unsafe {
            helpers::bpf_skb_load_bytes(self.0.cast(), offset, bytes.as_mut_ptr().cast(), len) == 0
        }
    }

    #[must_use]
    pub fn store(self, offset: u32, bytes: &[u8]) -> bool {
        self.store_with_flags(offset, bytes, 0)
    }

    /// As [`Self::store`], for a change that no checksum in the packet offsets. A NIC's sum of the
    /// packet follows it.
    #[must_use]
    pub fn store_and_sum(self, offset: u32, bytes: &[u8]) -> bool {
        self.store_with_flags(offset, bytes, BPF_F_RECOMPUTE_CSUM as u64)
    }

    fn store_with_flags(self, offset: u32, bytes: &[u8], flags: u64) -> bool {
        let len = bytes.len() as u32;
        // SAFETY: the helper reads `len` bytes.
        unsafe {
            helpers::bpf_skb_store_bytes(self.0, offset, bytes.as_ptr().cast(), len, flags) == 0
        }
    }

    /// Calls `bpf_l4_csum_replace`.
    #[must_use]
    pub fn update_checksum(self, offset: u32, from: u32, to: u32, flags: u32) -> bool {
        // SAFETY: the context is valid while the program runs.
        unsafe {
            helpers::bpf_l4_csum_replace(self.0, offset, from.into(), to.into(), flags.into()) == 0
        }
    }

    /// The change of a checksum when `to` replaces `from`.
    pub fn checksum_difference(from: &Address, to: &Address) -> u32 {
        let len = size_of::<Address>() as u32;
        let [from, to] = [from, to].map(|address| address.0.as_ptr().cast_mut());
        // SAFETY: the helper only reads `len` bytes of each.
        unsafe { helpers::bpf_csum_diff(from, len, to, len, 0) as u32 }
    }

    /// Stops trusting the outermost checksum that the NIC has verified.
    pub fn drop_checksum_level(self) {
        // SAFETY: the context is valid while the program runs.
        unsafe { helpers::bpf_csum_level(self.0, BPF_CSUM_LEVEL_DEC as u64) };
    }

    /// Inserts or removes bytes after the Ethernet header. After a failure, nothing has changed.
    #[must_use]
    pub fn adjust_room(self, bytes: i32, flags: u64) -> bool {
        // SAFETY: the context is valid while the program runs.
        unsafe { helpers::bpf_skb_adjust_room(self.0, bytes, BPF_ADJ_ROOM_MAC, flags) == 0 }
    }

    /// Whether a device exists, and has an MTU of at least `len`.
    pub fn fits_device(self, device: u32, mut len: u32) -> bool {
        // SAFETY: the helper reads and writes `len`.
        unsafe { helpers::bpf_check_mtu(self.0.cast(), device, &raw mut len, 0, 0) == 0 }
    }

    /// Looks up the route and the neighbour of a forwarded packet.
    pub fn find_route(self, route: &mut Route) -> bool {
        let len = size_of::<Route>() as i32;
        // SAFETY: `Route` has the layout that the helper expects.
        let result =
            unsafe { helpers::bpf_fib_lookup(self.0.cast(), ptr::from_mut(route).cast(), len, 0) };
        result == BPF_FIB_LKUP_RET_SUCCESS as i64
    }

    /// Sends a copy of the packet through a device.
    pub fn send_copy(self, device: u32) {
        // SAFETY: the context is valid while the program runs.
        unsafe { helpers::bpf_clone_redirect(self.0, device, 0) };
    }

    /// Queues a copy of the packet as if a device had received it.
    pub fn receive_copy(self, device: u32) {
        // SAFETY: the context is valid while the program runs.
        unsafe { helpers::bpf_clone_redirect(self.0, device, BPF_F_INGRESS as u64) };
    }
}

impl Source for Packet {
    fn frame_len(&self) -> u32 {
        self.len()
    }

    fn is_gso(&self) -> bool {
        Self::is_gso(*self)
    }

    fn load(&self, offset: u32, bytes: &mut [u8]) -> bool {
        Self::load(*self, offset, bytes)
    }
}
