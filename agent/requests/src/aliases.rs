//! Rewrites the aliases and links of an apply request into what the cluster can store. This happens
//! before the request is relayed, because the manager may run an older version.

use api::links::links_to_aliases;
use api::names::resolvable_alias;
use api::types::{ApplyRequest, ServiceRequest};
use gossip::Level;

/// Prepares `request` for a cluster at `level`. Returns a notice if that changes the meaning of its
/// links.
pub fn prepare(request: &mut ApplyRequest, level: Level) -> Option<String> {
    request.services.iter_mut().filter(|service| service.lenient_aliases).for_each(keep_valid);
    let is_downgraded = level < Level::EXTENSIONS && links_to_aliases(&mut request.services);
    is_downgraded.then(|| {
        format!(
            "links are network-wide aliases below protocol level {}, so they can resolve to the wrong service; upgrade all hosts, \
             run `overlayd cluster raise-level`, and apply again",
            Level::EXTENSIONS.0
        )
    })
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
    fn links_become_aliases_only_below_their_level() {
        let mut web = service("web", &["front", "back"], &[]);
        web.links = [("db".into(), "pg".into()), ("cache".into(), "outside".into())].into();
        let services = vec![web, service("pg", &["back", "admin"], &[])];
        let original = ApplyRequest { services, ..ApplyRequest::default() };
        let mut request = original.clone();
        assert_eq!(prepare(&mut request, Level::EXTENSIONS), None);
        assert_eq!(request, original);

        let notice = prepare(&mut request, Level::ENCRYPTION).expect("a notice");
        assert!(notice.contains("raise-level"), "{notice}");
        let mut pg = service("pg", &["back"], &["db"]);
        pg.networks.insert("admin".into(), ServiceOnNetwork::default());
        assert_eq!(request.services, [service("web", &["front", "back"], &[]), pg]);
        assert_eq!(prepare(&mut request, Level::ENCRYPTION), None, "it has no links now");
    }

    #[test]
    fn invalid_aliases_are_dropped_only_on_request() {
        let strict =
            service("mail", &["app"], &["*.example", "a b", "mail.", "mx.example.", "smtp"]);
        let lenient = ServiceRequest { lenient_aliases: true, ..strict.clone() };
        let services = vec![strict.clone(), lenient];
        let mut request = ApplyRequest { services, ..ApplyRequest::default() };
        prepare(&mut request, Level::CURRENT);
        assert_eq!(request.services[0], strict);
        assert_eq!(
            Vec::from_iter(&request.services[1].networks["app"].aliases),
            ["mx.example", "smtp"]
        );
    }
}
