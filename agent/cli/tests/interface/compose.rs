//! The `x-overlayd` keys, from the Compose schema. A test in the `compose` crate keeps that schema
//! equal to the keys that are read.

use serde_json::Value;

use crate::snapshot::Interface;

pub(crate) fn add(interface: &mut Interface, schema: &str) {
    let root: Value = serde_json::from_str(schema).expect("the schema is JSON");
    add_node(interface, &root, &root, "");
}

/// Adds one line for each type and value that `path` accepts, so that accepting more changes no
/// existing line.
fn add_node(interface: &mut Interface, root: &Value, node: &Value, path: &str) {
    if let Some(reference) = node["$ref"].as_str() {
        let target = root.pointer(reference.trim_start_matches('#')).expect("a local reference");
        add_node(interface, root, target, path);
    }
    for alternative in ["allOf", "anyOf", "oneOf"].iter().flat_map(|key| list(&node[key])) {
        add_node(interface, root, alternative, path);
    }
    let line = format!("compose {}", path.trim_start_matches('.'));
    let is_ours = path.contains("x-overlayd");
    if is_ours {
        for kind in list(&node["type"]).iter().filter_map(Value::as_str) {
            interface.add(format!("{line}: {kind}"));
        }
        for value in list(&node["enum"]) {
            interface.add(format!("{line} = {value}"));
        }
    }
    for (key, child) in node["properties"].as_object().into_iter().flatten() {
        if is_ours {
            let is_required = list(&node["required"]).iter().any(|required| required == key);
            interface.add_input(&format!("{line}.{key}"), is_required, &format!("{line}: object"));
        }
        add_node(interface, root, child, &format!("{path}.{key}"));
    }
    for (key, step) in [("additionalProperties", ".*"), ("items", "[]")] {
        if node[key].is_object() {
            add_node(interface, root, &node[key], &format!("{path}{step}"));
        }
    }
}

fn list(value: &Value) -> &[Value] {
    match value {
        Value::Array(values) => values,
        Value::Null => &[],
        one => std::slice::from_ref(one),
    }
}
