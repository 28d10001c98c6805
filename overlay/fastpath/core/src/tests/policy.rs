use super::packets::*;
use crate::policy::Server;
use crate::tables::{Endpoint, Rule};
use crate::wire::{Address, Be16, End, TCP, UDP};

#[test]
fn a_rule_allows_only_its_client_port_and_group() {
    let request = Sample::tcp("10.0.0.2:40000", "10.0.0.3:80");
    let isolated = Endpoint { group: 5, ..Endpoint::default() };
    let exact = Rule {
        vni: 7,
        group: 5,
        client: address("10.0.0.2"),
        port: Be16::new(80),
        protocol: TCP.into(),
    };
    let any_port = Rule { port: Be16(0), protocol: 0, ..exact };
    let any_client = Rule { client: Address::UNSPECIFIED, ..exact };
    for (sample, end) in [(request.clone(), End::Destination), (request.reversed(), End::Source)] {
        let frame = sample.frame();
        let server = Server { vni: 7, endpoint: &isolated, end };
        for rule in [exact, any_port, any_client] {
            assert!(server.allows(&frame, |asked| *asked == rule), "{rule:?}");
            assert_eq!(server.allows_all(&frame, |asked| *asked == rule), rule == any_client);
        }
        for rule in [
            Rule { vni: 8, ..exact },
            Rule { group: 6, ..exact },
            Rule { client: address("10.0.0.3"), ..any_port },
            Rule { port: Be16::new(40000), ..any_client },
            Rule { protocol: UDP.into(), ..exact },
        ] {
            assert!(!server.allows(&frame, |asked| *asked == rule), "{rule:?}");
        }
        let open = Server { endpoint: &Endpoint::default(), ..server };
        assert!(open.allows(&frame, |_| false) && open.allows_all(&frame, |_| false));
    }
}
