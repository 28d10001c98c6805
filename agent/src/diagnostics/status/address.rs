//! The problem of a host that lacks its underlay address.

use api::types::Problem;
use codes::ProblemCode;

use super::problem::problem;
use crate::state::Agent;
use crate::storage::data_dir::AdvertiseSetting;

/// Reports the address that the agent waits for, whether or not the node is active in a cluster.
pub(super) fn missing(agent: &Agent) -> Option<Problem> {
    let message = match agent.joined() {
        Ok(joined) => {
            let address = joined.underlay.address;
            let dataplane = &agent.dataplane;
            let interfaces = dataplane.interfaces.interfaces(dataplane.kernel.host_changes());
            if interfaces.values().any(|own| own.contains(&address)) {
                return None;
            }
            let setting = match agent.data_dir.advertised() {
                Some(AdvertiseSetting::Given(given)) => format!(" (advertise: {given})"),
                Some(AdvertiseSetting::Found(_)) | None => String::new(),
            };
            format!(
                "waiting for this host's address {address}{setting}, which no interface has: endpoints cannot reach other hosts"
            )
        }
        Err(_) => format!("waiting for an address: {}", agent.address_error.borrow().as_ref()?),
    };
    let hint = "bring the interface up; or change advertise or listen, and restart the agent";
    Some(problem(ProblemCode::AddressMissing, message, hint))
}
