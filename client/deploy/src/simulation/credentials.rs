//! The credentials in the labels of a file or a saved release.

use std::rc::Rc;

use api::types::Dialect;
use serde_json::{Value, json};

use super::docker::SHOP;
use super::execution::{run_unwatched, succeeds};
use super::outcome::Command;
use super::project::{File, read};
use super::stacks::{swarm, web, with};
use super::state::{State, stored};
use super::with_paused_clock;
use crate::Input;

/// A file with one label, after `edit` has changed its document as no reader of files would.
fn labelled(page: &str, label: &str, edit: impl Fn(String) -> String) -> Rc<File> {
    let file = File::new(with(web(page), "labels", json!({label: "VALUE"})));
    let File { input, config } = Rc::into_inner(file).expect("the only reference");
    let text = edit(json!(input.stack.startup.document).to_string());
    let document = serde_json::from_str(&text).expect("a document");
    let stack = compose::read_document(&document, "shop", Dialect::Compose).expect("valid");
    let mut input = Input::new(stack, input.sources);
    input.request.services = stored(&input.request.services);
    Rc::new(File { input, config })
}

fn is_recorded(state: &State, text: &str) -> bool {
    state.records().services["web"].labels.values().any(|value| value.contains(text))
}

#[test]
fn a_credential_for_a_proxy_stays_recorded_but_does_not_return() {
    with_paused_clock(async {
        let old = labelled("one", "caddy.basic_auth.me", |text| text.replace("VALUE", "{SHA}s3"));
        let state = succeeds(&State::new(), Command::Save, &old).await.state;
        let scaled = succeeds(&state, Command::ScaleTo("web", 1), &old).await.state;
        let unscaled = succeeds(&scaled, Command::Rollback(None), &old).await.state;
        assert!(is_recorded(&scaled, "s3") && is_recorded(&unscaled, "s3"));

        let corrected = succeeds(&state, Command::Save, &File::new(web("two"))).await.state;
        let refused = run_unwatched(&corrected, Command::Rollback(None), &old, None).await;
        assert!(!is_recorded(&refused.state, "s3"), "{}", refused.output);
        for phrase in ["nothing was changed", "caddy.basic_auth.me"] {
            assert!(refused.output.contains(phrase), "{}", refused.output);
        }
        assert!(!refused.output.contains("s3"), "{}", refused.output);
    });
}

/// Adds the mark that a secret variable gives the label `dsn`.
fn mark_as_secret(document: String) -> String {
    let mut document: Value = serde_json::from_str(&document).expect("JSON");
    let settings = document[0][1]["map"][0][1]["map"].as_array_mut().expect("a service");
    settings.push(json!(["x-secret-labels", {"map": [["dsn", {"plain": "true"}]]}]));
    document.to_string()
}

#[test]
fn the_value_of_a_secret_variable_does_not_return() {
    with_paused_clock(async {
        let old = labelled("one", "dsn", |text| text);
        let mut state = succeeds(&State::new(), Command::Save, &old).await.state;
        assert!(is_recorded(&state, "VALUE"));
        let new = labelled("two", "dsn", mark_as_secret);
        for command in [Command::Save, Command::Rollback(None), Command::ScaleTo("web", 1)] {
            state = succeeds(&state, command, &new).await.state;
            assert!(!is_recorded(&state, "VALUE"), "{command:?}");
        }
    });
}

#[test]
fn a_service_record_omits_a_credential_that_its_containers_have() {
    let file =
        |label: &str| swarm(with(web("one"), "labels", json!({"tier": "front", label: "canary"})));
    let refusal =
        read(SHOP, "/".as_ref(), &file("traefik.http.middlewares.a.basicauth.users")).err();
    assert!(refusal.is_some_and(|problems| problems.contains("credential")));
    with_paused_clock(async {
        let file = File::new(file("db.password"));
        let state = succeeds(&State::new(), Command::Save, &file).await.state;
        let records = format!("{:?}", state.records());
        assert!(records.contains("front") && !records.contains("canary"), "{records}");
        assert_eq!(state.hosts["h1"].containers[0].spec.labels["db.password"], "canary");
    });
}
