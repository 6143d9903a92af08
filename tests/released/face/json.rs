//! Compares how a command ended with an exit code and a list of JSON fields. A command may gain fields.

use std::process::Output;

use serde_json::Value;

/// The exit code is `code`, and the last line of the standard output has `fields`.
#[track_caller]
pub(super) fn assert_exit_code_and_fields(description: &str, ended: &Output, code: i32, fields: &str) {
    assert_eq!(ended.status.code(), Some(code), "{description}: {ended:?}");
    if !fields.is_empty() {
        assert_json_fields(
            description,
            String::from_utf8_lossy(&ended.stdout).lines().last().unwrap_or_default(),
            fields,
        );
    }
}

/// `fields` are separated by spaces. `a.0.b` is a path into the object. `a=7` and `a=text` give the value, `a#` asks for a
/// number, `a$` for a string, and a bare `a` for anything, `null` included.
#[track_caller]
pub(super) fn assert_json_fields(description: &str, json: &str, fields: &str) {
    let object: Value =
        serde_json::from_str(json).unwrap_or_else(|error| panic!("{description}: {error}: {json}"));
    for field in fields.split_whitespace() {
        let (path, wanted) = field.split_at(field.find(['=', '#', '$']).unwrap_or(field.len()));
        let fits =
            object.pointer(&format!("/{}", path.replace('.', "/"))).is_some_and(|found| match wanted {
                "" => true,
                "#" => found.is_number(),
                "$" => found.is_string(),
                _ => *found == serde_json::from_str(&wanted[1..]).unwrap_or(Value::from(&wanted[1..])),
            });
        assert!(fits, "{description}: no {field} in {json}");
    }
}
