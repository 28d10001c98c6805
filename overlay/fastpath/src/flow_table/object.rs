//! Loads the stage's eBPF object, with new maps or with those of an earlier agent.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::PathBuf;

use aya::maps::{Array, HashMap, MapData, MapInfo};
use aya::programs::{SchedClassifier, TestRun, TestRunOptions};
use aya::{Ebpf, EbpfLoader, include_bytes_aligned};
use fastpath_core::flow::FlowKey;
use fastpath_core::stage::maps::{
    AddressKey, Expiry, Flow, Holder, Network, OwnerKey, Router, Totals,
};
use fastpath_core::tables::{EndpointKey, Rule};
use fastpath_core::wire::Ethernet;
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsmount, fsopen};
use zerocopy::IntoBytes as _;

use super::entries::Entries;
use super::mirror::{Mirror, failure};
use crate::error::{Error, Failures};
use crate::loader::{Loaded, load_program, maps_of, missing, take_map};

/// The maps in `bpf/src/stage/maps.rs`.
const MAPS: [&str; 8] =
    ["networks", "holders", "routers", "rules", "established", "transient", "usage", "totals"];

/// The most flows on one host.
#[derive(Clone, Copy, Debug)]
pub struct Capacity {
    /// Open TCP connections.
    pub established: u32,
    /// All other flows. Their memory is allocated at once.
    pub transient: u32,
}

pub(super) struct Object {
    ebpf: Ebpf,
    pub(super) check_port: Loaded,
    pub(super) check_tunnel: Loaded,
    pub(super) check_router: Loaded,
    networks: Array<MapData, Network>,
    pub(super) holders: Mirror<AddressKey, Holder>,
    routers: Mirror<EndpointKey, Router>,
    rules: Mirror<Rule, u8>,
    pub(super) capacity: Capacity,
    pub(super) established: HashMap<MapData, FlowKey, Flow>,
    pub(super) transient: HashMap<MapData, FlowKey, Flow>,
    pub(super) usage: HashMap<MapData, OwnerKey, i64>,
    totals: Array<MapData, Totals>,
}

impl Object {
    /// Adopts the maps of the `earlier` programs.
    pub(super) fn load(capacity: Capacity, earlier: &BTreeSet<u32>) -> Result<Self, Error> {
        let adopted = maps_of(earlier)?;
        let size = |name: &str, new: u32| adopted.get(name).map_or(new, |map| map.max_entries());
        let capacity = Capacity {
            established: size("established", capacity.established),
            transient: size("transient", capacity.transient),
        };
        let mut ebpf = create_maps(capacity, &adopted)?;
        let mut load = |name| load_program(&mut ebpf, name, name);
        let check_port = load("check_port")?;
        let check_tunnel = load("check_tunnel")?;
        let check_router = load("check_router")?;
        load("expire")?;
        let mut totals: Array<_, Totals> = take_map(&mut ebpf, "totals")?;
        if !adopted.contains_key("totals") {
            let empty = Totals { capacity: capacity.established.into(), ..Totals::default() };
            totals.set(0, &empty, 0).map_err(|e| failure("write", "totals", &e))?;
        }
        Ok(Self {
            check_port,
            check_tunnel,
            check_router,
            networks: take_map(&mut ebpf, "networks")?,
            holders: Mirror::take(&mut ebpf, "holders", |key: &AddressKey| key.vni)?,
            routers: Mirror::take(&mut ebpf, "routers", |key: &EndpointKey| key.vni)?,
            rules: Mirror::take(&mut ebpf, "rules", |rule: &Rule| rule.vni)?,
            capacity,
            established: take_map(&mut ebpf, "established")?,
            transient: take_map(&mut ebpf, "transient")?,
            usage: take_map(&mut ebpf, "usage")?,
            totals,
            ebpf,
        })
    }

    /// The slots in use, by VNI.
    pub(super) fn slots(&self) -> Result<BTreeMap<u32, u16>, Error> {
        let mut slots = BTreeMap::new();
        for (slot, network) in (0..).zip(self.networks.iter()) {
            let network = network.map_err(|e| failure("read", "networks", &e))?;
            if network.vni != 0 {
                slots.insert(network.vni, slot);
            }
        }
        Ok(slots)
    }

    pub(super) fn set_network(&mut self, slot: u16, network: Network) -> Result<(), Error> {
        self.networks.set(slot.into(), &network, 0).map_err(|e| failure("write", "networks", &e))
    }

    /// Replaces a network's entries. No single transaction can, so the order keeps each endpoint
    /// between its old and its new policies. The exception is an endpoint that leaves a group while
    /// another joins it: it briefly has that group's new rules.
    pub(super) fn write(&mut self, vni: u32, entries: &Entries) -> Result<(), Error> {
        // Rules name a client by its address, so an address that moves has no holder meanwhile.
        let mut staying = BTreeMap::new();
        let mut joined_groups = BTreeSet::new();
        for (key, old) in self.holders.network(vni) {
            if let Some(new) = entries.holders.get(key).filter(|new| new.mac == old.mac) {
                staying.insert(*key, *new);
                if new.group != old.group {
                    joined_groups.insert(new.group);
                }
            }
        }
        // A group gets its new rules before an endpoint joins it, or else after one has left.
        let is_early = |(rule, _): &(&Rule, &u8)| joined_groups.contains(&rule.group);
        let unchanged = self.rules.network(vni).filter(|entry| !is_early(entry));
        let early_rules = unchanged.chain(entries.rules.iter().filter(is_early));
        let early_rules = early_rules.map(|(rule, value)| (*rule, *value)).collect();

        let mut failures = Failures::default();
        failures.check(self.holders.prune(vni, &staying));
        // The old rules can leave too little room. The next replacement reports a lasting lack.
        let _ = self.rules.replace(vni, &early_rules);
        failures.check(self.holders.write(vni, &staying));
        failures.check(self.rules.replace(vni, &entries.rules));
        failures.check(self.holders.write(vni, &entries.holders));
        failures.check(self.routers.replace(vni, &entries.routers));
        failures.into_result()
    }

    pub(super) fn totals(&self) -> Result<Totals, Error> {
        self.totals.get(&0, 0).map_err(|e| failure("read", "totals", &e))
    }

    /// Runs the program `expire`, and returns whether the flow has expired.
    pub(super) fn expire(&self, expiry: &Expiry) -> Result<bool, Error> {
        let failed = |e| Error::new("cannot run the eBPF program expire", &e);
        let program = self.ebpf.program("expire").ok_or_else(|| missing("expire"))?;
        let program: &SchedClassifier = program.try_into().map_err(failed)?;
        let frame = [Ethernet::default().as_bytes(), expiry.as_bytes()].concat();
        let options = TestRunOptions { data_in: Some(&frame), ..TestRunOptions::default() };
        Ok(program.test_run(options).map_err(failed)?.return_value == 1)
    }
}

/// Creates the maps, except for the `adopted` ones, which keep their sizes.
fn create_maps(capacity: Capacity, adopted: &BTreeMap<String, MapInfo>) -> Result<Ebpf, Error> {
    let mut loader = EbpfLoader::new();
    loader.map_max_entries("established", capacity.established);
    loader.map_max_entries("transient", capacity.transient);
    // The loader reuses only a pinned map, and checks its layout.
    let pins =
        private_bpf_file_system().map_err(|e| Error::new("cannot create a BPF file system", &e))?;
    for (name, info) in adopted.iter().filter(|(name, _)| MAPS.contains(&name.as_str())) {
        let what = format!("cannot adopt the eBPF map of {name}");
        let path = format!("/proc/self/fd/{}/{name}", pins.as_raw_fd());
        let map = MapData::from_id(info.id()).map_err(|e| Error::new(&what, &e))?;
        map.pin(&path).map_err(|e| Error::new(&what, &e))?;
        loader.map_pin_path(name, PathBuf::from(path)).map_max_entries(name, info.max_entries());
    }
    let loaded = loader.load(include_bytes_aligned!("../../bpf/stage.o"));
    loaded.map_err(|e| Error::new("cannot create the eBPF maps of the flow table", &e))
}

/// A file system that is mounted nowhere. It disappears with the descriptor, even after a crash.
fn private_bpf_file_system() -> rustix::io::Result<OwnedFd> {
    let context = fsopen("bpf", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_create(&context)?;
    fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())
}
