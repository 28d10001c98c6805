//! A program for 0.2.0, which names the types in `api`'s signatures through `words`.

#![allow(deprecated)]

use api::types::{Node, PortRequest, Selector, Weight};

fn quota_use(node: &Node) -> (words::Size, words::Size) {
    (node.written, node.may_write)
}

#[test]
fn program_for_0_2_0_builds_and_runs() {
    let selectors: Vec<words::spec::Selector> = api::compose::default_select("shop", "web", "web");
    assert_eq!(Selector::from(&selectors[1]).service.as_deref(), Some("shop_web"));

    let record: words::spec::PublishedPort = PortRequest::to(80).at(8080);
    assert_eq!((record.published, record.target), (8080, 80));

    // The same types, under the names that need no other crate.
    let _: fn(&Node) -> (api::records::Size, api::records::Size) = quota_use;
    let _: fn(&Weight) -> api::records::Weight = |weight| words::spec::Weight::from(weight);
    let _: (Vec<api::records::Selector>, api::records::PublishedPort) = (selectors, record);
}
