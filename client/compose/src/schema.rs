//! Checks the JSON schema for editors, `deploy/overlayd.schema.json`, against the key tables that
//! the parser uses.

use std::collections::BTreeSet;

use serde_json::Value;

use super::keys::{self, Keys};

pub(super) const PLACES: [(&str, &Keys); 18] = [
    ("", &keys::FILE),
    ("/definitions/service", &keys::SERVICE),
    ("/definitions/deploy", &keys::DEPLOY),
    ("/definitions/healthcheck", &keys::HEALTHCHECK),
    ("/definitions/extends", &keys::EXTENDS),
    ("/definitions/attachment", &keys::ATTACHMENT),
    ("/definitions/port", &keys::PORT),
    ("/definitions/network", &keys::NETWORK),
    ("/definitions/external", &keys::EXTERNAL),
    ("/definitions/ipam", &keys::IPAM),
    ("/definitions/ipam_config", &keys::IPAM_CONFIG),
    ("/definitions/x_service", &keys::X_SERVICE),
    ("/definitions/x_network", &keys::X_NETWORK),
    ("/definitions/x_port", &keys::X_PORT),
    ("/definitions/x_healthcheck", &keys::X_HEALTHCHECK),
    ("/definitions/x_http", &keys::X_HTTP),
    ("/definitions/x_failover", &keys::X_FAILOVER),
    ("/definitions/x_select", &keys::X_SELECT),
];

fn schema() -> Value {
    serde_json::from_str(include_str!("../../../deploy/overlayd.schema.json")).expect("JSON")
}

#[test]
fn the_schema_has_the_keys_that_are_read_and_no_others() {
    let schema = schema();
    for (place, keys) in PLACES {
        let object = schema.pointer(place).unwrap_or_else(|| panic!("nothing at {place}"));
        let properties = object["properties"].as_object().expect("properties");
        let published: BTreeSet<&str> = properties.keys().map(String::as_str).collect();
        let read: BTreeSet<&str> = keys.used.iter().chain(keys.unused).copied().collect();
        assert_eq!(published, read, "at {place}");
        assert_eq!(object["additionalProperties"], Value::Bool(false), "at {place}");
        assert_eq!(object.get("patternProperties").is_some(), keys.extensions, "at {place}");
        for unused in keys.unused {
            let description = &properties[*unused]["description"];
            assert_eq!(description, "Left to the container engine.", "{unused} at {place}");
        }
    }
}

#[test]
fn every_schema_mapping_is_checked_and_every_reference_resolves() {
    let schema = schema();
    let definitions = schema["definitions"].as_object().expect("definitions");
    for (name, definition) in definitions {
        let place = format!("/definitions/{name}");
        let checked = PLACES.iter().any(|(known, _)| *known == place);
        assert_eq!(definition.get("properties").is_some(), checked, "{name}");
    }
    let mut waiting = vec![&schema];
    let mut references = BTreeSet::new();
    while let Some(value) = waiting.pop() {
        if let Some(Value::String(reference)) = value.get("$ref") {
            let pointer = reference.strip_prefix('#').expect("inside the file");
            assert!(schema.pointer(pointer).is_some(), "{reference}");
            references.insert(pointer);
        }
        match value {
            Value::Object(map) => waiting.extend(map.values()),
            Value::Array(items) => waiting.extend(items),
            _ => {}
        }
    }
    for (place, _) in PLACES.iter().skip(1) {
        assert!(references.contains(place), "{place} is used nowhere");
    }
}
