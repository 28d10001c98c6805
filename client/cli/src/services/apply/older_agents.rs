//! Keeps Compose files working through agents and managers of version 0.1.0. They accept network
//! names only in lower case, and their CLI lower-cased the key in `PROJECT_KEY`.

use api::client::{Client, ClientError};
use api::compose;
use api::names::{check_network_name, check_project_name};
use api::types::{ApplyAnswer, ApplyRequest, RemoveRequest};
use codes::ErrorCode;

/// Sends `request`. If its names are refused, sends it again with the network names of 0.1.0.
pub(super) async fn apply(
    client: &Client,
    request: &ApplyRequest,
) -> Result<ApplyAnswer, ClientError> {
    let answer = client.apply(request).await;
    let is_refused = answer.as_ref().is_err_and(|error| error.has_code(ErrorCode::BadName));
    if !is_refused || !has_valid_names(request) {
        return answer;
    }
    let mut request = request.clone();
    let notices = lower_case_keys(&mut request);
    match client.apply(&request).await {
        Ok(mut answer) => {
            answer.notices.extend(notices);
            Ok(answer)
        }
        Err(ClientError::Refused(failure)) if failure.code == ErrorCode::BadName.as_str() => {
            let hint = "version 0.1.0 accepts fewer names: upgrade this host and the managers";
            Err(ClientError::Refused(failure.hint(hint)))
        }
        Err(error) => Err(error),
    }
}

/// Adds the lower-case name of each network, because 0.1.0 compares names exactly.
pub(super) fn add_lower_case(request: &mut RemoveRequest) {
    let lower: Vec<_> = request.networks.iter().map(|name| name.to_ascii_lowercase()).collect();
    request.networks.extend(lower);
}

/// Whether an agent of this version accepts the names that the parser does not check.
fn has_valid_names(request: &ApplyRequest) -> bool {
    check_project_name(&request.project).is_ok()
        && request.networks.iter().all(|network| check_network_name(&network.name).is_ok())
}

/// Lower-cases the network names that come from a key. Returns a notice for each.
fn lower_case_keys(request: &mut ApplyRequest) -> Vec<String> {
    let mut notices = Vec::new();
    for network in &mut request.networks {
        let lower = network.name.to_ascii_lowercase();
        let derived = compose::network_name(&request.project, network);
        let Some(name) = derived.filter(|name| *name == network.name && *name != lower) else {
            continue;
        };
        for service in &mut request.services {
            let attachment = service.networks.remove(&name);
            service.networks.extend(attachment.map(|attachment| (lower.clone(), attachment)));
        }
        notices.push(format!(
            "network {name} is named {lower}, because this host or its manager runs version 0.1.0, so Docker Compose will not \
             find it; set `name: {lower}` on the network"
        ));
        network.name = lower;
    }
    notices
}
