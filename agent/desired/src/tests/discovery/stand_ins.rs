//! The Traefik definitions that outlast their containers.

use super::*;

const AUTH: (&str, &str) = ("traefik.http.middlewares.Auth.basicAuth.users", "me");

impl Proxy {
    /// The labels of all stand-ins.
    fn stand_in_labels(&mut self) -> BTreeMap<String, String> {
        let stand_ins = self.by_id().into_values().filter(|container| container.is_stand_in);
        stand_ins.flat_map(|container| container.labels.clone()).collect()
    }

    /// Starts a container that is no replica of `web`.
    fn start_other(&mut self, labels: &[(&str, &str)]) {
        let id = self.start(1, "other", labels);
        self.scene.body(id).service = None;
    }
}

#[test]
fn shared_definitions_outlast_the_last_running_replica() {
    let shared = [
        AUTH,
        ("traefik.tier", "public"),
        ("traefik.http.middlewares.tls.redirectscheme.scheme", "https"),
        ("traefik.http.routers.api.rule", "Host(`api`)"),
        ("traefik.http.routers.api.service", "api@internal"),
        ("traefik.http.routers.plain.rule", "Host(`a`) || Host(`b`)"),
        ("traefik.http.routers.plain.middlewares", "tls"),
        ("traefik.http.routers.all.rule", "HostRegexp(`.+`)"),
        ("traefik.http.routers.all.middlewares", "https@file"),
        ("traefik.tcp.middlewares.lan.ipallowlist.sourcerange", "10.0.0.0/8"),
        ("traefik.tls.stores.default.defaultgeneratedcert.resolver", "acme"),
    ];
    let mut proxy = Proxy::new();
    let labels = [&shared[..], &[(RULE, "Host(`web`)")]].concat();
    let [a, b] = [0, 1].map(|host| proxy.start(host, "web", &labels));
    proxy.scene.set_health(a, Health::Healthy, true);
    assert!(proxy.stand_in_labels().is_empty());
    proxy.scene.set_health(b, Health::Unhealthy, false);
    let kept = proxy.stand_in_labels();
    for (key, value) in shared {
        assert_eq!(kept.get(key).map(String::as_str), Some(value), "{key}");
    }
    assert!(!kept.contains_key(RULE), "a fallback router gets the site's requests");
}

#[test]
fn applied_service_keeps_them_without_any_container() {
    let mut proxy = Proxy::new();
    let web = proxy.apply(&[(RULE, "Host(`web`)")]);
    assert!(proxy.stand_in_labels().is_empty(), "nothing is shared");
    proxy.service(web).body.spec.labels = map(&[AUTH]);
    assert!(proxy.stand_in_labels().contains_key(AUTH.0));
    proxy.service(web).by_manager = false;
    assert!(proxy.stand_in_labels().is_empty(), "a worker defines no routes");
    proxy.service(web).by_manager = true;
    proxy.service(web).body.spec.labels = map(&[AUTH, ("traefik.enable", "false")]);
    assert!(proxy.stand_in_labels().is_empty());
}

#[test]
fn used_service_stays_without_a_server_and_nothing_displaces_a_running_container() {
    let port = "traefik.http.services.pages.loadbalancer.server.port";
    let mut proxy = Proxy::new();
    proxy.apply(&[
        AUTH,
        (port, "80"),
        (RULE, "Host(`a`)"),
        ("traefik.http.routers.web.service", "a@file"),
    ]);
    assert!(
        !proxy.stand_in_labels().contains_key(port) && proxy.stand_in_labels().contains_key(RULE)
    );
    proxy.start_other(&[("traefik.http.middlewares.errors.errors.service", "pages@docker")]);
    assert_eq!(proxy.stand_in_labels()[port], "0");
    proxy.start_other(&[
        (AUTH.0, "you"),
        (port, "80"),
        ("traefik.http.routers.new.rule", "Host(`a`)"),
    ]);
    assert!(proxy.stand_in_labels().is_empty());
}
