//! Finds the tests that are compiled only for Linux. On another system the test runner would not even list them, so tidy
//! reports each as skipped.

use super::rules::{Source, is_within};
use super::scan::Token;

/// Returns the tests, and the modules and files of tests, that only Linux has.
pub(crate) fn find_linux_only_tests(source: &Source) -> Vec<String> {
    let mut found = Vec::new();
    let mut rest = &source.tokens[..];
    while !rest.is_empty() {
        let (attributes, item) = split_attributes(rest);
        rest = item.get(1..).unwrap_or_default();
        let Some(condition) = attributes.iter().find(|attribute| requires_linux(attribute)) else { continue };

        let is_of_tests = is_within(&source.path, "tests")
            || source.path.contains("/tests")
            || condition.iter().any(|token| token.text == "test");
        let is_test = attributes.iter().any(|attribute| is_test_attribute(attribute));
        let mut words = item.iter().map(|token| token.text.as_str());
        let keyword = words.find(|word| ["fn", "mod", ";", "{"].contains(word));
        let name = words.next().unwrap_or_default();

        if condition[1].text == "!" && is_of_tests {
            found.push(source.path.clone());
        } else if is_test || (keyword == Some("mod") && is_of_tests) {
            found.push(format!("{}::{name}", source.path));
        }
    }
    found
}

/// Splits `tokens` into the attributes with which they begin, and the rest.
fn split_attributes(mut tokens: &[Token]) -> (Vec<&[Token]>, &[Token]) {
    let mut attributes = Vec::new();
    while tokens.first().is_some_and(|token| !token.literal && token.text == "#") {
        let Some(end) = tokens.iter().position(|token| !token.literal && token.text == "]") else { break };
        let (attribute, rest) = tokens.split_at(end + 1);
        attributes.push(attribute);
        tokens = rest;
    }
    (attributes, tokens)
}

fn requires_linux(attribute: &[Token]) -> bool {
    let has = |text: &str| attribute.iter().any(|token| token.text == text);
    has("cfg") && has("linux") && !has("not")
}

fn is_test_attribute(attribute: &[Token]) -> bool {
    let path = attribute.iter().take_while(|token| token.text != "(" && token.text != "]");
    path.last().is_some_and(|token| token.text == "test")
}

#[test]
fn planted_tests_for_linux_are_found_in_each_form() {
    let find = |path, code: &str| {
        find_linux_only_tests(&Source::new(path, &code.replace("LINUX", "target_os = \"linux\"")))
    };
    assert_eq!(find("src/a.rs", "#[cfg(LINUX)] #[test] fn one() {}"), ["src/a.rs::one"]);
    assert_eq!(find("src/a.rs", "#[tokio::test(x)] #[cfg(LINUX)] async fn two() {}"), ["src/a.rs::two"]);
    assert_eq!(find("src/a.rs", "#[cfg(all(test, LINUX))] mod tests;"), ["src/a.rs::tests"]);
    assert_eq!(find("tests/main.rs", "#[cfg(LINUX)] pub(crate) mod b;"), ["tests/main.rs::b"]);
    assert_eq!(find("tests/b.rs", "#![cfg(LINUX)] #[test] fn one() {}"), ["tests/b.rs"]);

    let others =
        "#[cfg(LINUX)] mod a; #[cfg(LINUX)] fn b() {} #[test] fn c() {} #[cfg(not(LINUX))] #[test] fn d() {}";
    assert_eq!(find("src/a.rs", others), [""; 0]);
}
