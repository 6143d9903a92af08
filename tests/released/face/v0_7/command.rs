//! The flag that 0.7.0's command has beyond those of 0.6.0.

use super::commands::{ExpectedCall, start_node_and_run_calls};
use super::fixtures::v0_7;

/// Files that the calls read.
const FILES: &[(&str, &str)] = &[("object.json", r#"{"j/list":[1,null]}"#), ("text.env", "number=7\n")];

const CALLS: &[ExpectedCall] = &[
    ("import object.json", 2, "error$ exit_code=2"),
    ("import object.json --json-values", 0, "put=1"),
    ("get j/list", 0, r#"value="[1,null]""#),
    ("import text.env --json-values", 0, "put=1"),
    ("get number", 0, r#"value="\"7\"""#),
];

#[tokio::test(flavor = "multi_thread")]
async fn an_import_stores_values_as_json() {
    let folder = v0_7::unpack();
    start_node_and_run_calls(folder.path(), FILES, CALLS).await;
}
