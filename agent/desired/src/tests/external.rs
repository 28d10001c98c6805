//! Services with external backends.

use gossip::service::{ClaimStatus, External};

use super::*;

#[test]
fn external_address_is_healthy_if_any_port_responds_and_resolves_only_in_its_family() {
    let mut scene = Scene::new(2);
    let app = scene.network("app", "10.0.0.0/24,fd00::/64");
    scene.add_local_endpoint(app, "web", "10.0.0.2,fd00::2");
    let db = scene.cluster.service(0, app, "db", "10.0.0.3,fd00::3");
    let service = scene.cluster.state.services.get_mut(&db).expect("made");
    service.names.insert(app, ClaimStatus { at: service.claimed, conflict: None });
    let ports = ["192.0.2.9:1", "192.0.2.9:2", "192.0.2.9:3"];
    let ports = ports.map(|text| text.parse::<External>().expect("outside"));
    service.body.spec.external = ports.iter().cloned().collect();

    let found = |answering: &[usize]| {
        let wrong = |nth| (!answering.contains(&nth)).then(|| "refused".to_owned());
        let at = |nth| [(IpAddr::from([192, 0, 2, 9]), wrong(nth))].into();
        let outside = ports.iter().enumerate().map(|(nth, port)| (port.clone(), at(nth)));
        let unreachable = Unreachable { outside: outside.collect(), ..Unreachable::default() };
        let desired = scene.without(&unreachable);
        let names = &desired.zones.networks[&app.to_string()].names;
        (names["db"].clone(), names["tasks.db"].clone())
    };
    let name = ips(&["10.0.0.3"]);
    assert_eq!(found(&[1]), (name.clone(), ips(&["192.0.2.9"])));
    assert_eq!(found(&[]), (name, Vec::new()));
}
