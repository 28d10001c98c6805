//! Converts a parsed stack into API requests.

use api::types::RemoveRequest;
use compose::Stack;

/// The request that removes a stack's services and networks.
pub(super) fn removal(stack: &Stack) -> RemoveRequest {
    let ours = stack.networks.values().filter(|network| !network.external);
    RemoveRequest {
        project: stack.project.clone(),
        services: stack.services.values().map(|service| service.name.clone()).collect(),
        networks: ours.map(|network| network.request.name.clone()).collect(),
        dry_run: false,
    }
}

#[cfg(test)]
mod tests {
    use compose::{Request, Source, read};

    use super::*;

    fn stack(text: &str) -> Stack {
        let files = vec![Source { name: "shop.yaml".into(), text: text.into() }];
        read(&Request { files, ..Request::default() }).expect("a good stack").stack
    }

    #[test]
    fn a_stack_becomes_one_request() {
        let stack = stack(include_str!("../../../tests/apply/shop.yaml"));
        let request = stack.to_request();
        let json = serde_json::to_string_pretty(&request).expect("JSON");
        insta::assert_snapshot!("request", json);
        let removal = serde_json::to_string_pretty(&removal(&stack)).expect("JSON");
        insta::assert_snapshot!("removal", removal);
    }
}
