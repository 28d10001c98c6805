//! Loads programs, and finds their maps.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::{AsFd, AsRawFd};

use aya::Ebpf;
use aya::maps::{Map, MapError, MapInfo};
use aya::programs::{ProgramError, ProgramFd, SchedClassifier, loaded_programs};

use crate::error::Error;

/// A program in the kernel.
pub(crate) struct Loaded {
    pub(crate) name: &'static str,
    pub(crate) filter_name: &'static str,
    pub(crate) id: u32,
    fd: ProgramFd,
}

impl Loaded {
    pub(crate) fn fd(&self) -> u32 {
        self.fd.as_fd().as_raw_fd().cast_unsigned()
    }
}

pub(crate) fn load_program(
    ebpf: &mut Ebpf,
    name: &'static str,
    filter_name: &'static str,
) -> Result<Loaded, Error> {
    let found = ebpf.program_mut(name).ok_or_else(|| missing(name))?;
    let mut load = || {
        let classifier: &mut SchedClassifier = found.try_into()?;
        classifier.load()?;
        let id = classifier.info()?.id();
        let fd = classifier.fd()?.try_clone()?;
        Ok(Loaded { name, filter_name, id, fd })
    };
    let what = format!("cannot load the eBPF program {name}");
    load().map_err(|error| match error {
        ProgramError::LoadError { io_error, verifier_log } => {
            // The log ends with the reason, followed by statistics.
            let log = verifier_log.to_string();
            let statistics = ["processed ", "verification time", "stack depth", "subprog "];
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

pub(crate) fn take_map<M: TryFrom<Map, Error = MapError>>(
    ebpf: &mut Ebpf,
    name: &str,
) -> Result<M, Error> {
    let map = ebpf.take_map(name).ok_or_else(|| missing(name))?;
    M::try_from(map).map_err(|e| Error::new(format!("cannot use the eBPF map {name}"), &e))
}

/// The maps of the programs with these IDs, by name.
pub(crate) fn maps_of(program_ids: &BTreeSet<u32>) -> Result<BTreeMap<String, MapInfo>, Error> {
    let what = "cannot read the maps of an earlier eBPF program";
    let mut maps = BTreeMap::new();
    // An unrelated program can be unloaded during the walk.
    for program in loaded_programs().flatten().filter(|program| program_ids.contains(&program.id()))
    {
        for id in program.map_ids().map_err(|e| Error::new(what, &e))?.unwrap_or_default() {
            let map = MapInfo::from_id(id).map_err(|e| Error::new(what, &e))?;
            maps.insert(String::from_utf8_lossy(map.name()).into_owned(), map);
        }
    }
    if maps.is_empty() && !program_ids.is_empty() {
        return Err(Error(format!("{what}: the kernel does not list it")));
    }
    Ok(maps)
}

pub(crate) fn missing(name: &str) -> Error {
    Error(format!("the eBPF object does not define {name}"))
}

pub(crate) fn errno(error: &MapError) -> Option<i32> {
    match error {
        MapError::SyscallError(error) => error.io_error.raw_os_error(),
        _ => None,
    }
}
