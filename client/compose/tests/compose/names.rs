//! The names of networks and services.

use compose::{Request, Source, Stack, read};

fn stack(text: &str) -> Result<Stack, String> {
    let files = vec![Source { name: "f".into(), text: format!("name: shop\n{text}") }];
    let read = read(&Request { files, ..Request::default() });
    read.map(|read| read.stack).map_err(|problems| problems.to_string())
}

#[test]
fn networks_are_named_as_compose_names_them() {
    let text = "services: {web: {networks: [BackEnd, named, Proxy, end-, a..b]}}
networks: {BackEnd: {}, named: {name: MyNet}, Proxy: {external: true}, end-: {}, a..b: {}}";
    let stack = stack(text).expect("a valid file");
    let names: Vec<_> = stack.services["web"].networks.keys().collect();
    assert_eq!(names, ["MyNet", "Proxy", "shop_BackEnd", "shop_a..b", "shop_end-"]);
}

#[test]
fn every_service_key_of_compose_is_accepted() {
    for key in ["Web.API", "web-", "-web", ".web", "a..b", &"w".repeat(64)] {
        let stack = stack(&format!("services: {{'{key}': {{image: image}}}}")).expect(key);
        assert_eq!(stack.services[key].name, key.to_lowercase());
    }
}

#[test]
fn a_network_is_created_once_and_may_be_external_under_several_keys() {
    let external = "{name: proxy, external: true}";
    stack(&format!("networks: {{a: {external}, b: {external}, c: {{name: proxy}}}}"))
        .expect("a valid file");
    let error = stack("networks: {net: {}, Net: {}}").expect_err("one DNS name");
    assert!(error.contains("`shop_net` and `shop_Net` have the same DNS name"), "{error}");
}

#[test]
fn select_refuses_a_name_that_no_endpoint_can_have() {
    let error = stack("services: {web: {x-overlayd: {select: {name: web-}}}}").expect_err("web-");
    assert!(error.contains("not a valid name for an endpoint"), "{error}");
}
