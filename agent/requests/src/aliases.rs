//! Drops the invalid aliases of the services in an apply request that ask for it.

use api::names::resolvable_alias;
use api::types::{ApplyRequest, ServiceRequest};

/// Keeps only the resolvable aliases of each service with `lenient_aliases`.
pub fn drop_invalid(request: &mut ApplyRequest) {
    request.services.iter_mut().filter(|service| service.lenient_aliases).for_each(keep_valid);
}

fn keep_valid(service: &mut ServiceRequest) {
    for on in service.networks.values_mut() {
        let valid = on.aliases.iter().filter_map(|alias| resolvable_alias(alias));
        on.aliases = valid.filter(|alias| *alias != service.name).collect();
    }
}

#[cfg(test)]
mod tests {
    use api::types::ServiceOnNetwork;

    use super::*;

    fn service(name: &str, networks: &[&str], aliases: &[&str]) -> ServiceRequest {
        let aliases = aliases.iter().map(|alias| (*alias).to_owned()).collect();
        let on = ServiceOnNetwork { aliases, ..ServiceOnNetwork::default() };
        let networks = networks.iter().map(|network| ((*network).to_owned(), on.clone())).collect();
        ServiceRequest { name: name.into(), networks, ..ServiceRequest::default() }
    }

    #[test]
    fn invalid_aliases_are_dropped_only_on_request() {
        let strict =
            service("mail", &["app"], &["*.example", "a b", "mail.", "mx.example.", "smtp"]);
        let lenient = ServiceRequest { lenient_aliases: true, ..strict.clone() };
        let services = vec![strict.clone(), lenient];
        let mut request = ApplyRequest { services, ..ApplyRequest::default() };
        drop_invalid(&mut request);
        assert_eq!(request.services[0], strict);
        assert_eq!(
            Vec::from_iter(&request.services[1].networks["app"].aliases),
            ["mx.example", "smtp"]
        );
    }
}
