//! Loads the eBPF object, and reads and writes its maps. This is the only module that uses aya.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::os::fd::{AsFd, AsRawFd};

use aya::maps::{Array, HashMap, Map, MapData, MapError};
use aya::programs::{ProgramError, ProgramFd, SchedClassifier};
use aya::{Ebpf, EbpfLoader, include_bytes_aligned};

use crate::desired::Key;
use crate::error::Error;
use crate::layout::{self, EndpointBytes, KeyBytes, NetworkBytes};

/// The programs in `bpf/fastpath.c`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Program {
    FromEndpoint,
    FromUnderlay,
    FromHandoff,
    ToUnderlay,
}

impl Program {
    const ALL: [Self; 4] =
        [Self::FromEndpoint, Self::FromUnderlay, Self::FromHandoff, Self::ToUnderlay];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::FromEndpoint => "from_endpoint",
            Self::FromUnderlay => "from_underlay",
            Self::FromHandoff => "from_handoff",
            Self::ToUnderlay => "to_underlay",
        }
    }

    /// The program with this name, if packets enter the fast path through it.
    pub(crate) fn entry_point(name: &str) -> Option<Self> {
        [Self::FromEndpoint, Self::FromUnderlay].into_iter().find(|program| program.name() == name)
    }
}

/// A program in the kernel.
pub(crate) struct Loaded {
    pub(crate) program: Program,
    pub(crate) id: u32,
    fd: ProgramFd,
}

impl Loaded {
    pub(crate) fn fd(&self) -> u32 {
        self.fd.as_fd().as_raw_fd().cast_unsigned()
    }
}

pub(crate) struct Object {
    /// In the order of `Program::ALL`.
    programs: Vec<Loaded>,
    networks: Array<MapData, NetworkBytes>,
    endpoints: HashMap<MapData, KeyBytes, EndpointBytes>,
    used_peers: HashMap<MapData, [u8; 16], u8>,
}

impl Object {
    pub(crate) fn load() -> Result<Self, Error> {
        let mut ebpf = EbpfLoader::new()
            .load(include_bytes_aligned!("../bpf/fastpath.o"))
            .map_err(|e| Error::new("cannot create the eBPF maps", &e))?;
        let programs = Program::ALL.into_iter().map(|program| load_program(&mut ebpf, program));
        Ok(Self {
            programs: programs.collect::<Result<_, _>>()?,
            networks: take_map(&mut ebpf, "networks")?,
            endpoints: take_map(&mut ebpf, "endpoints")?,
            used_peers: take_map(&mut ebpf, "used_peers")?,
        })
    }

    pub(crate) fn program(&self, program: Program) -> &Loaded {
        &self.programs[program as usize]
    }

    pub(crate) fn network(&self, slot: u16) -> Result<NetworkBytes, Error> {
        let read = self.networks.get(&slot.into(), 0);
        read.map_err(|e| Error::new("cannot read the eBPF map of networks", &e))
    }

    pub(crate) fn set_network(&mut self, slot: u16, value: NetworkBytes) -> Result<(), Error> {
        let written = self.networks.set(slot.into(), value, 0);
        written.map_err(|e| Error::new("cannot write the eBPF map of networks", &e))
    }

    pub(crate) fn endpoints(&self) -> Result<BTreeMap<Key, EndpointBytes>, Error> {
        let entries = self.endpoints.iter();
        let entries =
            entries.map(|entry| entry.map(|(key, value)| (layout::parse_key(key), value)));
        let entries: Result<_, _> = entries.collect();
        entries.map_err(|e| Error::new("cannot read the eBPF map of endpoints", &e))
    }

    /// Empties the map of used peers, and returns their VTEPs.
    pub(crate) fn take_used_peers(&mut self) -> Result<Vec<IpAddr>, Error> {
        let failed = |e| Error::new("cannot read the eBPF map of used peers", &e);
        let keys: Vec<_> = self.used_peers.keys().collect::<Result<_, _>>().map_err(failed)?;
        keys.iter().try_for_each(|key| self.used_peers.remove(key)).map_err(failed)?;
        Ok(keys.into_iter().map(|key| Ipv6Addr::from(key).to_canonical()).collect())
    }

    /// Returns `false` if the map is full.
    pub(crate) fn set_endpoint(&mut self, key: Key, value: EndpointBytes) -> Result<bool, Error> {
        match self.endpoints.insert(layout::key(key), value, 0) {
            Ok(()) => Ok(true),
            Err(e) if errno(&e) == Some(libc::E2BIG) => Ok(false),
            Err(e) => Err(Error::new(format!("cannot add the fast path entry of {}", key.1), &e)),
        }
    }

    pub(crate) fn remove_endpoint(&mut self, key: Key) -> Result<(), Error> {
        match self.endpoints.remove(&layout::key(key)) {
            Err(e) if errno(&e) != Some(libc::ENOENT) => {
                Err(Error::new(format!("cannot remove the fast path entry of {}", key.1), &e))
            }
            _ => Ok(()),
        }
    }
}

fn load_program(ebpf: &mut Ebpf, program: Program) -> Result<Loaded, Error> {
    let name = program.name();
    let found = ebpf.program_mut(name).ok_or_else(|| missing(name))?;
    let mut load = || {
        let classifier: &mut SchedClassifier = found.try_into()?;
        classifier.load()?;
        let id = classifier.info()?.id();
        let fd = classifier.fd()?.try_clone()?;
        Ok(Loaded { program, id, fd })
    };
    let what = format!("cannot load the eBPF program {name}");
    load().map_err(|error| match error {
        ProgramError::LoadError { io_error, verifier_log } => {
            // The log ends with the reason, followed by statistics.
            let log = verifier_log.to_string();
            let statistics = ["processed ", "verification time", "stack depth"];
            let is_reason =
                |line: &&str| !line.is_empty() && !statistics.iter().any(|s| line.starts_with(s));
            match log.lines().rfind(is_reason) {
                Some(reason) => Error(format!("{what}: {io_error}: {reason}")),
                None => Error::new(&what, &io_error),
            }
        }
        error => Error::new(&what, &error),
    })
}

fn take_map<M: TryFrom<Map, Error = MapError>>(ebpf: &mut Ebpf, name: &str) -> Result<M, Error> {
    let map = ebpf.take_map(name).ok_or_else(|| missing(name))?;
    M::try_from(map).map_err(|e| Error::new(format!("cannot use the eBPF map {name}"), &e))
}

fn missing(name: &str) -> Error {
    Error(format!("the eBPF object does not define {name}"))
}

fn errno(error: &MapError) -> Option<i32> {
    match error {
        MapError::SyscallError(error) => error.io_error.raw_os_error(),
        _ => None,
    }
}
