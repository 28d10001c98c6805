//! Host faults and operator actions: crashes, pauses, restored disks, joins and removals.

use std::time::Duration;

use gossip::{AdmissionChain, Body, Kind, Level, Participation, Record, Replica, ReplicaConfig};
use rand::RngExt;

use super::{Input, Membership, World};
use crate::cluster::{Identity, START_MS};
use crate::disk::{Disk, Image};
use crate::invariants::listed_ids;
use crate::network::{HostId, address_of};
use crate::settings::Bug;

impl World {
    /// Kills a host's agent. Its kernel keeps running.
    pub(crate) fn kill(&mut self, host: HostId) {
        let Some(process) = self.hosts[host].process.take() else { return };
        // A turn is atomic, so the process dies at the end of its last one.
        self.hosts[host].disk.crash(self.queue.now().max(process.core.now), &mut self.rng);
        self.checker.borrow_mut().crashed(host);
    }

    pub(crate) fn power_off(&mut self, host: HostId) {
        self.kill(host);
        self.hosts[host].is_powered = false;
    }

    /// Starts a stopped agent from its disk. A host that was off boots first.
    pub(crate) fn start(&mut self, host: HostId) {
        let has_booted = !self.hosts[host].is_powered;
        self.start_from_disk(host, has_booted, false);
    }

    /// Freezes an agent, as SIGSTOP does.
    pub(crate) fn pause(&mut self, host: HostId, duration: Duration) {
        if let Some(process) = &mut self.hosts[host].process {
            process.paused_until = process.paused_until.max(self.queue.now() + duration);
        }
    }

    pub(crate) fn backup(&mut self, host: HostId) -> Image {
        self.hosts[host].disk.image(self.queue.now()).clone()
    }

    /// Reboots a host from a backup of its disk.
    pub(crate) fn restore(&mut self, host: HostId, backup: Image) {
        self.replace_disk(host, backup);
        let is_trusted = self.has_bug(Bug::TrustRestoredDisk);
        self.start_from_disk(host, !is_trusted, false);
        if is_trusted {
            self.write(host, vec![Participation { network: self.networks.large }.draft()]);
        }
    }

    /// Switches a host off, and replaces the content of its disk.
    pub(crate) fn replace_disk(&mut self, host: HostId, backup: Image) {
        self.power_off(host);
        let machine = &mut self.hosts[host];
        (machine.disk, machine.known_removals) = (Disk::new(machine.identity.node, backup), 0);
        machine.stored_removals.clear();
    }

    /// Runs `overlayd node trust-disk` on a host.
    pub(crate) fn trust_disk(&mut self, host: HostId) {
        self.request(host, Input::TrustDisk);
    }

    /// Notes the removals that each running member has stored and applied. It must keep them for as
    /// long as it keeps its disk.
    pub(crate) fn note_stored_removals(&mut self) {
        for host in self.members() {
            let Some(state) = self.state(host) else { continue };
            let listed: Vec<_> = listed_ids(state).collect();
            let kinds = [Kind::Removal as u16, Kind::NetworkRemoval as u16];
            let image = self.backup(host);
            let removals = image.records.values().filter(|record| kinds.contains(&record.kind));
            let ids = removals.filter_map(|record| <[u8; 16]>::try_from(record.key()).ok());
            self.hosts[host].stored_removals.extend(ids.filter(|id| !listed.contains(id)));
        }
    }

    /// Adds a host that has not been admitted yet.
    pub(crate) fn add_joiner(&mut self) -> HostId {
        let identity = Identity::new(&mut self.rng, Level::CURRENT);
        self.add_host(identity, Membership::Joining, Image::default())
    }

    /// Asks a manager to admit a host. A joining host starts when the manager has done so.
    pub(crate) fn admit(&mut self, manager: HostId, host: HostId) {
        self.request(manager, Input::Admit(host));
    }

    /// Switches a host off, and asks a manager to remove it.
    pub(crate) fn remove(&mut self, manager: HostId, host: HostId) {
        self.power_off(host);
        self.hosts[host].membership = Membership::Removed;
        self.checker.borrow_mut().retired(host);
        self.request(manager, Input::Remove(self.hosts[host].identity.node));
    }

    pub(super) fn admitted(
        &mut self,
        host: HostId,
        manager: HostId,
        chain: AdmissionChain,
        records: Vec<Record>,
    ) {
        let machine = &mut self.hosts[host];
        if machine.membership != Membership::Joining {
            return;
        }
        let mut image = Image::default();
        image.insert(chain.0.iter().cloned().chain(records));
        (machine.disk, machine.identity.chain) = (Disk::new(machine.identity.node, image), chain);
        (machine.membership, machine.contact) = (Membership::Member, Some(address_of(manager)));
        self.start_from_disk(host, true, true);
    }

    fn start_from_disk(&mut self, host: HostId, booted: bool, has_just_joined: bool) {
        let (now, machine) = (self.queue.now(), &mut self.hosts[host]);
        assert!(machine.process.is_none(), "host {host} runs already");
        let Image { records, addresses } = machine.disk.image(now).clone();
        let Identity { node, key, chain, .. } = &machine.identity;
        let has_own_log = records.keys().any(|(origin, _)| origin == node);
        let booted = booted || !has_own_log;
        let config = ReplicaConfig { key: key.clone(), admission_chain: chain.clone(), booted };
        let unix_ms = (START_MS + now.as_millis() as u64).saturating_add_signed(machine.skew_ms);
        let (records, seed) = (records.values().cloned().collect(), self.rng.random());
        let mut replica = Replica::new(config, records, self.epoch + now, unix_ms, seed)
            .expect("the admission chain has a genesis");
        if !has_own_log && !has_just_joined {
            replica.await_lost_log();
        }
        let state = replica.state();
        self.check_removed(host, "has loaded", |node| state.nodes.contains_key(&node));
        self.launch(host, now, replica, addresses);
    }
}
