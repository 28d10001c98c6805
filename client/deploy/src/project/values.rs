//! Reads and edits Compose's JSON, in which an absent value is the same as an empty one.

use serde_json::Value;

/// The members of an object.
pub(crate) fn members(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

/// The items of an array.
pub(crate) fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// A string or a number as text. Versions of Compose differ in which of them they print.
#[cfg(test)]
pub(crate) fn scalar(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Number(number) => number.to_string(),
        _ => String::new(),
    }
}

/// An array, or null if there are no items.
pub(crate) fn list(items: Vec<Value>) -> Value {
    if items.is_empty() { Value::Null } else { Value::Array(items) }
}

/// Removes the unwanted members of all objects in `value`, innermost first.
pub(crate) fn remove_members(value: &mut Value, is_unwanted: &dyn Fn(&str, &Value) -> bool) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| remove_members(item, is_unwanted)),
        Value::Object(map) => map.retain(|key, member| {
            remove_members(member, is_unwanted);
            !is_unwanted(key, member)
        }),
        _ => {}
    }
}
