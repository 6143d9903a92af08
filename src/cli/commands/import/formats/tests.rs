//! Files of each format as people save them, and those that are ambiguous.

use super::*;

/// The pairs as `key=value`, joined by `|`.
fn read(name: &str, text: &[u8], allowed: Allowed) -> Result<String, String> {
    let (format, input) = Format::guess(name.as_ref(), text).unwrap();
    let mut pairs = Vec::new();
    format.read(input, allowed, &mut |Pair { key, value, ttl, .. }| {
        let ttl = ttl.map(|ttl| format!(" for {ttl:?}")).unwrap_or_default();
        pairs.push(format!("{}={}{ttl}", String::from_utf8_lossy(&key), String::from_utf8_lossy(&value)));
        Ok(())
    })?;
    Ok(pairs.join("|"))
}

#[track_caller]
fn check(text: &str, expected: &str) {
    for text in [text.to_owned(), format!("\u{feff}{text}"), text.trim_end().to_owned()] {
        assert_eq!(read("-", text.as_bytes(), Allowed::default()).as_deref(), Ok(expected), "{text:?}");
    }
}

#[track_caller]
fn refuse(name: &str, text: impl AsRef<[u8]>, words: &str) {
    let why = read(name, text.as_ref(), Allowed::default()).expect_err(words);
    assert!(why.contains(words), "{why}");
}

#[test]
fn tables_are_read_as_spreadsheets_save_them() {
    check("key,value\na,1\nb,\n", "a=1|b=");
    check("Key;Value\r\na;1,5\r\n;\r\n\r\n", "a=1,5");
    check("sep=;\nSettings;\n;\n\"value\";\"key\";\n\"x;\"\"y\"\"\nz\";a;\n", "a=x;\"y\"\nz");
    check("key\tvalue\tfor_ms\na\t 007\t1500\nb\tx\t\n", "a= 007 for 1.5s|b=x");
    check("key, value\na, 1\n", "a=1");
    check("key,value\ra,1\rb,2\r", "a=1|b=2");
}

#[test]
fn a_table_that_is_ambiguous_is_refused() {
    refuse("a.csv", "a,1\nb,2\n", "has no header");
    refuse("a.csv", "a,1\nkey,value\n", "line 1: has several cells");
    refuse("-", "key,value,owner\na,1,me\n", "the column `owner` would be lost");
    refuse("-", "key,value,key\n", "two columns");
    refuse("-", "key,value\na,1\nb,1,5\n", "line 3: has a cell outside");
    refuse("-", "key,value\na\n", "line 2: has no value");
    refuse("-", "key,value\na,\"1\nb,2\n", "line 2: a double quote is not closed");
    refuse("-", "key, value\na, \"1\"\n", "a blank before a quote");
    refuse("-", b"key,value\ngr\xf6\xdfe,1\n", "line 2: is not UTF-8");
    refuse("-", "key,value,for_ms\na,1,1.5\n", "`for_ms` is `1.5`");
}

#[test]
fn env_files_are_read_as_a_shell_would() {
    check("# settings\r\n\r\nA=1\r\nexport B = two # why\r\nC=\r\n", "A=1|B=two|C=");
    check("A='x $y \\n'\nB=\"x \\$y\\n\"\nC=a#b=c\n", "A=x $y \\n|B=x $y\n|C=a#b=c");
    check("# it's mine\nA=\"one\r\n\r\ntwo\"\r\nB=2\n", "A=one\n\ntwo|B=2");
}

#[test]
fn an_assignment_that_tools_read_differently_is_refused() {
    refuse("-", "A=1\nB=pa$word\n", "line 2: has a `$`");
    refuse("-", "A=\"${HOME}/x\"\n", "line 1: has a `$`");
    refuse("-", "A=two words\n", "line 1: is not a KEY=VALUE");
    refuse("-", "A=C:\\dir\n", "line 1: is not a KEY=VALUE");
    refuse("-", "A=1\nB=\"open\nC=3\n", "line 2: a quote is not closed");
    refuse("-", "M=a\rN=b\r", "line 1: has a carriage return");
    refuse(".env", "just words\n", "line 1: is not a KEY=VALUE");
}

#[test]
fn an_object_gives_its_members() {
    check("{\n  \"a\": \"x\\n\",\r\n  \"b\": 1.10, \"c\": true\n}\n", "a=x\n|b=1.10|c=true");
    check("{\"header\":\"x\"}\n", "header=x");
    refuse("-", r#"{"a":{"b":1}}"#, "the value of `a` is an object");
    refuse("-", r#"{"a":"x","b":null}"#, "pair 2: the value of `b` is null");
    refuse("-", r#"{"a":"x""#, "as a JSON object: EOF");
    check(r#"{"version":"1","name":"x"}"#, "version=1|name=x");
    check(r#"{"index":"home","pairs":"0"}"#, "index=home|pairs=0");
    check("{\n \"key\": \"a\",\n \"name\": \"x\"\n}\n", "key=a|name=x");
    refuse("-", "{\n \"key\": \"a\",\n \"value\": \"x\"\n}\n", "--format json");
    refuse("-", r#"{"kee":"a","value":"x"}"#, "unknown field `kee`");
}

#[test]
fn exports_of_etcd_and_consul_are_decoded() {
    let etcd = |fields: &str, end: &str| {
        let pair = format!(r#"{{"key":"YQ==","create_revision":2,"mod_revision":3,"version":2{fields}}}"#);
        format!(
            r#"{{"header":{{"cluster_id":14841639068965178418,"revision":3}},"kvs":[{pair}]{end},"count":1}}"#
        )
    };
    check(&etcd(r#","value":"eA==""#, ""), "a=x");
    check(&etcd("", ""), "a=");
    check(r#"{"header":{"revision":1}}"#, "");
    check("[\n\t{\n\t\t\"key\": \"a\",\n\t\t\"flags\": 0,\n\t\t\"value\": \"eA==\"\n\t}\n]\n", "a=x");
    refuse("-", r#"{"header":{"revision":1},"count":5}"#, "it counts 5 pairs, and has 0");
    refuse("-", etcd("", r#","more":true"#), "--partial");
    refuse("-", r#"[{"key":"a","value":"eA=="}]"#, "whether its value is base64");
    for text in [etcd(r#","lease":7587"#, ""), r#"[{"key":"a","flags":42,"value":null}]"#.into()] {
        refuse("-", &text, "--lossy");
        assert_eq!(read("-", text.as_bytes(), Allowed { lossy: true, partial: false }).as_deref(), Ok("a="));
    }
}

#[test]
fn no_format_holds_more_than_one_pair_in_memory() {
    let long = "x".repeat(RECORD_BYTES_MAX + (1 << 20));
    for begins in ["key,value\na,\"", "A=\"", "{\"a\":\"", "{\"key\":\""] {
        refuse("-", format!("{begins}{long}"), "longer than");
    }
    refuse("-", format!("{{\"key\":\"a\",\"value\":\"\"}}\n{long}"), "line 2: is longer than");
}
