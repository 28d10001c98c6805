//! Adapts a snapshot of the domain to hickory-server's zone interface.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::{LowerName, RData, Record, RecordType, TSigResponseContext};
use hickory_server::dnssec::NxProofKind;
use hickory_server::server::{Request, RequestInfo};
use hickory_server::zone_handler::{
    AuthLookup, AxfrPolicy, Catalog, LookupControlFlow, LookupError, LookupOptions, LookupRecords,
    Nsec3QueryInfo, ZoneHandler, ZoneType,
};

use super::shared::{DomainSettings, since_1970};
use super::signature;
use crate::domain::Domain;
use crate::key::TransferKey;
use crate::zone::Zones;

/// The domain's records at one serial number.
pub(super) struct DomainSnapshot {
    pub(super) serial: u32,
    /// Until this time the snapshot is used even if the zones have changed.
    pub(super) until: Instant,
    pub(super) domain: Arc<Domain>,
    pub(super) keys: Arc<[TransferKey]>,
    pub(super) catalog: Catalog,
}

impl fmt::Debug for DomainSnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Built").field("serial", &self.serial).finish_non_exhaustive()
    }
}

impl DomainSnapshot {
    pub(super) fn new(
        zones: &Zones,
        settings: &DomainSettings,
        address: IpAddr,
        serial: u32,
    ) -> Self {
        let begun = Instant::now();
        let domain = Arc::new(Domain::new(zones, &settings.subnets, address, serial));
        let keys: Arc<[TransferKey]> = settings.keys.clone().into();
        let mut catalog = Catalog::new();
        for zone in domain.zones() {
            let origin = LowerName::new(zone);
            let keys = keys.clone();
            let zone = Zone { origin: origin.clone(), domain: domain.clone(), keys };
            catalog.upsert(origin, vec![Arc::new(zone)]);
        }
        let until = begun + reuse_time(zones, begun.elapsed());
        Self { serial, until, domain, keys, catalog }
    }
}

/// How long a snapshot is used after a change, if it `took` that long to build. The size decides
/// whether it is reused at all, because a busy host can delay the smallest build.
fn reuse_time(zones: &Zones, took: Duration) -> Duration {
    let names: usize = zones.networks.values().map(|zone| zone.names.len()).sum();
    if names < MANY_NAMES { Duration::ZERO } else { took * SHARE }
}

/// A zone of the domain.
struct Zone {
    origin: LowerName,
    domain: Arc<Domain>,
    keys: Arc<[TransferKey]>,
}

impl Zone {
    fn find(&self, name: &LowerName, kind: RecordType) -> Result<AuthLookup, LookupError> {
        let found = self.domain.lookup(name, kind).ok_or(ResponseCode::NXDomain)?;
        if found.is_empty() {
            return Err(LookupError::NameExists);
        }
        let targets: BTreeSet<_> = found
            .iter()
            .filter_map(|record| match &record.data {
                RData::SRV(srv) => Some(&srv.target),
                _ => None,
            })
            .collect();
        let addresses = targets.into_iter().flat_map(|target| {
            let both = [RecordType::A, RecordType::AAAA];
            both.into_iter().filter_map(|kind| self.domain.lookup(target, kind)).flatten()
        });
        let beside: Vec<Record> = addresses.collect();
        let beside = (!beside.is_empty()).then_some(LookupRecords::Section(beside));
        Ok(AuthLookup::answers(LookupRecords::Section(found), beside))
    }
}

#[async_trait]
impl ZoneHandler for Zone {
    fn zone_type(&self) -> ZoneType {
        ZoneType::Primary
    }

    fn axfr_policy(&self) -> AxfrPolicy {
        AxfrPolicy::AllowSigned
    }

    fn origin(&self) -> &LowerName {
        &self.origin
    }

    async fn lookup(
        &self,
        name: &LowerName,
        kind: RecordType,
        _request: Option<&RequestInfo<'_>>,
        _options: LookupOptions,
    ) -> LookupControlFlow<AuthLookup> {
        LookupControlFlow::Break(self.find(name, kind))
    }

    async fn search(
        &self,
        request: &Request,
        _options: LookupOptions,
    ) -> (LookupControlFlow<AuthLookup>, Option<TSigResponseContext>) {
        let found = request.request_info().and_then(|info| {
            let mut found = self.find(info.query.name(), info.query.query_type())?;
            // Clients prefer the first address, so rotate the records.
            if let AuthLookup::Records { answers: LookupRecords::Section(records), .. } = &mut found
            {
                let turn = usize::from(info.metadata.id) % records.len().max(1);
                records.rotate_left(turn);
            }
            Ok(found)
        });
        // A secondary server signs its SOA queries, and expects signed replies.
        if request.signature.is_none() {
            return (LookupControlFlow::Break(found), None);
        }
        let now = since_1970().as_secs();
        match signature::authorize(&self.keys, request, now) {
            Ok((key, asked)) => {
                let id = request.metadata.id;
                let signer = TSigResponseContext::new(id, now, key, asked, None);
                (LookupControlFlow::Break(found), Some(signer))
            }
            Err((code, signer)) => (LookupControlFlow::Break(Err(code.into())), signer),
        }
    }

    async fn nsec_records(
        &self,
        _name: &LowerName,
        _options: LookupOptions,
    ) -> LookupControlFlow<AuthLookup> {
        LookupControlFlow::Break(Ok(AuthLookup::default()))
    }

    async fn nsec3_records(
        &self,
        _info: Nsec3QueryInfo<'_>,
        _options: LookupOptions,
    ) -> LookupControlFlow<AuthLookup> {
        LookupControlFlow::Break(Ok(AuthLookup::default()))
    }

    fn nx_proof_kind(&self) -> Option<&NxProofKind> {
        None
    }

    fn metrics_label(&self) -> &'static str {
        "overlayd"
    }
}

/// A snapshot with fewer names is rebuilt after every change.
const MANY_NAMES: usize = 1000;
/// A larger snapshot is reused for this multiple of its build time.
const SHARE: u32 = 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_large_snapshot_outlasts_a_change() {
        let took = Duration::from_secs(1);
        for (count, expected) in [(1, Duration::ZERO), (MANY_NAMES, took * SHARE)] {
            let names = (0..count).map(|number| (format!("web-{number}"), Vec::new())).collect();
            let zone = crate::Zone { names, ..crate::Zone::default() };
            let zones = Zones { networks: [("app".into(), zone)].into(), ..Zones::default() };
            assert_eq!(reuse_time(&zones, took), expected);
        }
    }
}
