//! Files of each format as people save them, and those that are ambiguous.

use super::*;
use crate::cli::args::files;
use crate::cli::commands::import::duplicates::DuplicateKeyDetector;

/// Opens and reads a file as the command does. Also returns the notes.
pub(super) fn read_pairs(
    name: &str,
    bytes: &[u8],
    options: &ImportOptions,
) -> Result<(Vec<ImportedPair>, Vec<String>), String> {
    let open = || files::decompress_and_decode(io::Cursor::new(bytes.to_vec())).unwrap();
    let given = options.layout.is_given().then_some(ImportFormat::Csv);
    let format = ImportFormat::given_or_detected(given, name.as_ref(), &read_file_head(open())?)?;
    let (mut pairs, mut duplicates) = (Vec::new(), DuplicateKeyDetector::default());
    let end = format
        .read(open(), options, &mut |pair| duplicates.check(format, &pair).map(|()| pairs.push(pair)))?;
    duplicates.check_spilled_keys(format)?;
    pairs.retain(|pair| !duplicates.replaced.contains(&pair.line));
    Ok((pairs, end.notes.into_iter().chain(duplicates.replaced_lines_warning()).collect()))
}

/// The pairs as `key=value`, joined by `|`.
fn read(name: &str, text: impl AsRef<[u8]>, options: &ImportOptions) -> Result<String, String> {
    let describe = |ImportedPair { key, value, ttl, .. }| {
        let ttl = ttl.map(|ttl| format!(" for {ttl:?}")).unwrap_or_default();
        format!("{}={}{ttl}", String::from_utf8_lossy(&key), String::from_utf8_lossy(&value))
    };
    Ok(read_pairs(name, text.as_ref(), options)?.0.into_iter().map(describe).collect::<Vec<_>>().join("|"))
}

fn notes(text: &str) -> String {
    read_pairs("-", text.as_bytes(), &ImportOptions::default()).unwrap().1.join("|")
}

#[track_caller]
fn assert_pairs(text: &str, expected: &str) {
    assert_pairs_of_file("-", text, expected);
}

#[track_caller]
fn assert_pairs_of_file(name: &str, text: &str, expected: &str) {
    for text in [text.to_owned(), format!("\u{feff}{text}"), text.trim_end().to_owned()] {
        assert_eq!(read(name, &text, &ImportOptions::default()).as_deref(), Ok(expected), "{text:?}");
    }
}

#[track_caller]
fn assert_refused(name: &str, text: impl AsRef<[u8]>, message: &str) {
    let why = read(name, text, &ImportOptions::default()).expect_err(message);
    assert!(why.contains(message), "{why}");
}

#[test]
fn csv_files_are_read_in_the_dialects_that_spreadsheets_save() {
    assert_pairs("key,value\na,1\nb,\n", "a=1|b=");
    assert_pairs("Key;Value\r\na;1,5\r\n;\r\n\r\n", "a=1,5");
    assert_pairs("sep=;\nSettings;\n;\n\"value\";\"key\";\n\"z\nx;\"\"y\"\"\";a;\n", "a=z\nx;\"y\"");
    assert_pairs("key\tvalue\tfor_ms\na\t 007\t1500\nb\tx\t\n", "a= 007 for 1.5s|b=x");
    assert_pairs("key, value\na, 1\n", "a=1");
    assert_pairs("key,value\ra,1\rb,2\r", "a=1|b=2");
    assert_pairs("key,value\r\r\na,1\r\r\n", "a=1");
    assert_pairs("key, value\nprompt,\"> \"\nb, \"1,5\"\n", "prompt=> |b=1,5");
    assert_pairs("key\tvalue\ndisk\t5\" wide\njson\t{\"a\":\"b\"}\n", "disk=5\" wide|json={\"a\":\"b\"}");
    assert_pairs("sep=|\nkey|value\n\" \"|\" \"\n", " = ");
}

#[test]
fn a_quoted_cell_that_may_have_swallowed_rows_is_read_only_if_the_format_is_named() {
    let named = ImportOptions { is_format_named: true, ..ImportOptions::default() };
    for text in [
        "key\tvalue\nmotto\t\"Be brief\nb\t2\n\ndisk\t5\"\n",
        "key,value\ra,\"\rb,\"\r",
        "key,value\n\"a,1\nb\",2\n",
    ] {
        assert_refused("a.csv", text, "line 2: starts a quoted cell whose lines look like rows");
        assert_eq!(read_pairs("a.csv", text.as_bytes(), &named).unwrap().0.len(), 1);
    }
    assert_pairs("key,value\na,\"[\n1,\n2]\"\nb,\"1,2\n\"\n", "a=[\n1,\n2]|b=1,2\n");
}

#[test]
fn a_key_with_two_values_is_found_beyond_the_keys_that_memory_holds() {
    let rows = String::from_iter((2..400).map(|line| format!("k{line},{line}\n")));
    assert_refused(
        "a.csv",
        format!("key,value\n{rows}k300,x\n"),
        "line 400: its key has another value in line 300",
    );
    read("a.csv", format!("key,value\n{rows}k300,300\n"), &ImportOptions::default()).unwrap();
}

#[test]
fn extra_csv_columns_are_skipped_with_a_note() {
    assert_pairs("key,value,release\na,1,me\nb,2\n", "a=1|b=2");
    assert_pairs(",key,value\n0,a,1\n", "a=1");
    assert_eq!(notes(",key,value,Owner,\n0,a,1,me,\n"), "columns that are not imported: number 1, `owner`");
    assert_eq!(notes("Settings\nkey,value\n"), "line 1 stands above the header, and is not imported");
    assert_eq!(
        notes("key,value\na,\" 1\"\nb, 2\n"),
        "blanks around a key or value are kept, first in line 3"
    );
    assert!(notes("key,value\nmotto,\"Be brief,\nbe kind,\ngo\"\n").contains("quoted cell in line 2"));
    assert_eq!(notes("sep=;\nkey;value;\n"), "");
}

#[test]
fn column_flags_select_the_key_and_value_columns_of_a_csv_file() {
    let table = |columns: Option<(&str, &str)>, no_header, text| {
        let (key_column, value_column) = columns.map(|(key, value)| (key.into(), value.into())).unzip();
        let layout = csv::CsvLayoutArgs { key_column, value_column, no_header, delimiter: None };
        read("-", text, &ImportOptions { layout, ..ImportOptions::default() }).unwrap_or_else(|why| why)
    };
    assert_eq!(table(Some(("E-Mail", "role")), false, "id;role;e-mail;ttl\n1;admin;a@b;5\n"), "a@b=admin");
    assert_eq!(table(None, true, "a\t1\nb\t2,5\n"), "a=1|b=2,5");
    assert_eq!(table(Some(("3", "1")), true, "1,x,a\n"), "a=1");
    for (found, message) in [
        (table(Some(("1", "2")), false, "a,1\nb,2\n"), "pass --no-header"),
        (table(Some(("a", "b")), true, "a,b\n"), "give its number"),
        (table(None, true, "key,value\na,1\n"), "line 1: is a header"),
        (table(None, true, "a;1,5\n"), "--delimiter"),
        (
            table(None, true, "a,1,5\n"),
            "line 1: has more than two cells: pass --key-column 1 --value-column 2",
        ),
        (table(None, true, "a,1\nb,1,5\n"), "line 2: has a cell outside"),
        (table(None, true, "# old, new\n# sorted\na\tb\n"), "its first row looks like a comment"),
        (table(None, true, "a\tb\n# more\n"), "line 2: looks like a comment"),
        (table(Some(("1", "2")), true, "a,1,5\nb,2\n"), "line 2: has 2 cells"),
    ] {
        assert!(found.contains(message), "{found}");
    }
}

#[test]
fn an_ambiguous_csv_file_is_refused() {
    assert_refused("a.csv", "a,1\nb,2\n", "--no-header");
    assert_refused("-", "name;role\nann;admin\n", "--key-column");
    assert_refused("a.csv", "a,1\nkey,value\n", "line 1: has several cells");
    assert_refused("-", "key,value,TTL\na,1,5\n", "the column `ttl` would be lost");
    for column in ["for-ms", "for_s", "timeout_ms", "keyTtl"] {
        assert_refused("-", format!("key,value,{column}\na,1,5\n"), "would be lost");
    }
    assert_refused("-", "|key|value|\n|---|---|\n|a|1|\n", "line 2: is the rule of a Markdown table");
    assert_refused("-", "key,value,key\n", "two columns");
    assert_refused("-", "key,value\na,1\nb,1,5\n", "line 3: has a cell outside");
    assert_refused("-", "key,value\na\n", "line 2: has no value");
    assert_refused("-", "key,value\na,\"1\nb,2\n", "line 2: a double quote is not closed");
    assert_refused("-", "key,value\na, \"1\"\n", "line 2: has a blank before a quote");
    assert_refused("-", "key  ,value\nab   ,1\n", "line 2: has a blank at the end");
    assert_refused("-", "key\tvalue\nmotto\t\"Hi\" she said\n", "line 2: has text after a closing quote");
    assert_refused("-", "key,value\nconfig,\"{\"a\":\"b\"}\"\n", "line 2: has text after a closing quote");
    assert_refused(
        "-",
        "key,value\na,\"1\nb,2\nc,\"3\"\n",
        "line 2: a double quote is not closed before the next one in line 4",
    );
    assert_refused("-", "key,value\r\n\r\na,\"1\r\n2\"\r\nkey,value\r\n", "line 5: is a header");
    assert_refused("-", "key,value\na,1\n\u{feff}\"Value\",Key\n", "line 3: is a header");
    assert_refused("-", "key,value\na,1\n\u{feff}b,2\n", "line 3: starts with a byte order mark");
    assert_refused("-", "key,value\na,1\rb,2\n", "line 2: has a carriage return");
    assert_refused("-", "key,value\nb\0,\x002\0\n\0", "line 2: has a NUL");
    assert_refused("-", "id,key,value,note\na,1,x\n", "line 2: has 3 cells");
    assert_refused("-", "key,value,\na,1,5\n", "line 2: has a cell outside");
    assert_refused("-", "key,value\na,1\na,2\n", "line 3: `a` has another value in line 2");
    assert_refused("a.csv", "\"title\nkey,value\na,1\"\n", "swallows the header");
    assert_refused("-", format!("key,value\na{}", ",".repeat(20_000)), "line 2: has more than");
    assert_refused("-", b"key,value\ngr\xf6\xdfe,1\n", "line 2: is not UTF-8");
    assert_refused("-", "key,value,for_ms\na,1,1.5\n", "`for_ms` is `1.5`");
}

#[test]
fn env_lines_are_read_as_compose_and_both_dotenv_libraries_read_them() {
    let assert_pairs = |text: &str, expected: &str| assert_pairs_of_file(".env", text, expected);
    assert_pairs("# settings\r\n\r\nA=1\r\nexport B = two # why\r\nC=\r\n", "A=1|B=two|C=");
    assert_pairs(
        "HOST=db  # don't\nOWNER=O'Brien\nPORT=1\nDEPUTY=D'Arcy\n",
        "HOST=db|OWNER=O'Brien|PORT=1|DEPUTY=D'Arcy",
    );
    assert_pairs(
        "A=[\"a\",\"b\"]\nB={\"beta\":true}\nC=CORP\\nancy\n",
        "A=[\"a\",\"b\"]|B={\"beta\":true}|C=CORP\\nancy",
    );
    assert_pairs(
        "log-level=info\nAPP_NAME=My App\nlog.dir='/var/log'\n",
        "log-level=info|APP_NAME=My App|log.dir=/var/log",
    );
    assert_pairs(
        "A='x $y \\n'\nB=\"x \\d\\n\"# c\nC=5$ or $1\nD='#f00'\n",
        "A=x $y \\n|B=x \\d\n|C=5$ or $1|D=#f00",
    );
    assert_pairs("# it's mine\nA=\"one\n\n# two\"\nexport=2\n", "A=one\n\n# two|export=2");
    assert_pairs("COLUMNS=id,key,value\nsep=,\n", "COLUMNS=id,key,value|sep=,");
    assert_pairs("A=1\nB=2\nA=3\n", "B=2|A=3");
    assert_eq!(
        notes("A=1\nA=2\nA=1\n"),
        "line 2 sets `A` again, and replaces line 1; 2 lines in all are replaced"
    );
}

#[test]
fn an_env_line_on_which_dotenv_parsers_disagree_is_refused_with_advice_that_works() {
    // The line, a part of the error message, and the line after following its advice.
    for (line, message, corrected) in [
        ("COLOR=#ff0000", "to keep the `#`, put the value in single quotes", "COLOR='#ff0000'"),
        ("A=it's#1", "to keep the `#`, put the value in double quotes", "A=\"it's#1\""),
        ("A= # none", "KEY='' #", "A='' # none"),
        ("A=x\t# c", "KEY=VALUE #", "A=x # c"),
        ("A=pa$word", "to keep the `$`, put the value in single quotes", "A='pa$word'"),
        ("A=\"pa$$\"", "single quotes", "A='pa$$'"),
        ("A=\"${HOME}/x\"", "CSV or JSON", "A=/srv/x"),
        ("A='${HOME}'", "write what the variable stands for", "A=/srv"),
        ("A=\"say \\\"hi\\\"\"", "use no escapes, and put the value in single quotes", "A='say \"hi\"'"),
        ("A=\"C:\\temp\"", "single quotes", "A='C:\\temp'"),
        ("A='C:\\dir\\'", "without quotes", "A=C:\\dir\\"),
        ("A='\\\\host\\share'", "without quotes", "A=\\\\host\\share"),
        ("A=`date`", "single quotes", "A='`date`'"),
        ("A=\"Hi\" she said", "to keep the quotes, put the value in single quotes", "A='\"Hi\" she said'"),
        ("A=\"open\nB=\"x\"", "close the quote", "A=\"open\"\nB=\"x\""),
        ("A=\"open\nC=3", "a quote is not closed", "A=\"open\"\nC=3"),
        ("A=\"one\r\ntwo\"", "\\r\\n in double quotes", "A=\"one\\r\\ntwo\""),
        ("A=\u{3000}x", "invisible", "A='\u{3000}x'"),
        ("M=a\rN=b", "carriage return", "M=a\nN=b"),
        ("\u{feff}A=1", "byte order mark", "A=1"),
        ("A", "without `=`", "A="),
        ("A: 1", "write KEY=VALUE", "A=1"),
        ("a/b=1", "only ASCII letters", "a.b=1"),
    ] {
        let file = |line| format!("FIRST=1\n{line}\n");
        assert_refused(".env", file(line), "line 2: ");
        assert_refused(".env", file(line), message);
        read(".env", file(corrected), &ImportOptions::default()).expect(corrected);
    }
    assert_refused(".env", b"A=1\n# gr\xf6\xdfe\n", "line 2: is not UTF-8");
    assert_refused(".env", b"\xff\xfeA\0=\0x\0\n\0B\0=\0\x3d\xd8", "line 2: cannot be read: its UTF-16");
}

#[test]
fn a_properties_file_is_read_by_java_rules_and_not_by_dotenv_rules() {
    let found =
        read("a.properties", "! c\ncolor = #f00 # red\nname: \"x\" ${y}\n", &ImportOptions::default());
    assert_eq!(found.as_deref(), Ok("color=#f00 # red|name=\"x\" ${y}"));
    let (pairs, notes) =
        read_pairs("a.properties", b"a\\=b=C\\:\\\\My\\ App\nb=\"x\"\n", &ImportOptions::default()).unwrap();
    assert_eq!((&pairs[0].key[..], &pairs[0].value[..]), (&b"a=b"[..], &b"C:\\My App"[..]));
    assert!(notes[0].contains("first in line 2"), "{notes:?}");
    assert_refused("a.properties", "a=1\ndir=C:\\temp\n", "line 2: has a backslash");
    assert_refused("a.properties", "digits=\\d+\n", "line 1: has a backslash that Java would drop");
    assert_refused("a.properties", "a=\\u00F\n", "without four hexadecimal digits");
    assert_refused("a.properties", "a=\\uD83D\n", "half of a surrogate pair");
}

#[test]
fn properties_are_read_as_java_writes_them_under_any_name() {
    let stored = "#Tue Mar 05 10:00:00 UTC 2024\nurl=db\\://x\nhi=Gr\\u00FC\\u00DFe\\t\\uD83D\\uDE00\\n\n";
    for name in ["-", "app.conf"] {
        assert_eq!(read(name, stored, &ImportOptions::default()).as_deref(), Ok("url=db://x|hi=Grüße\t😀\n"));
    }
    let (pairs, _) = read_pairs("a.properties", b"#f\xfcr\n[x]=1\n", &ImportOptions::default()).unwrap();
    assert_eq!(&pairs[0].key[..], b"[x]");
    assert_eq!(read("a.properties", "[x]=1\n", &ImportOptions::default()).as_deref(), Ok("[x]=1"));
    let typed = "# no \\\nhosts=a,\\\r\n    # b\\\\\nbare\nkey value\nlast=\\";
    let found = read("app.properties.bak", typed, &ImportOptions::default());
    assert_eq!(found.as_deref(), Ok("hosts=a,# b\\|bare=|key=value|last="));
}

#[test]
fn lines_of_a_guessed_format_that_its_neighbours_read_otherwise_are_refused() {
    assert_refused("-", "a=1\nurl=db\\://x\n", "line 2: has a backslash");
    assert_refused("-", "a=1,\\\n  2\n", "line 1: has a backslash");
    assert_refused("app.toml", "city = \"K\\u00f6ln\"\n", "--format env");
    assert_refused("-", "a=1\nb=\"x\"\n", "line 2: has quotes");
    assert_refused("app.conf", "pw=abc #1\n", "line 1: has quotes, a comment");
    assert_refused("-", "a = 1 ; seconds\n", "--format env");
    assert_pairs("a=1\nb = two words\n", "a=1|b=two words");
    assert_eq!(read(".env", "a=db\\://x\n", &ImportOptions::default()).as_deref(), Ok("a=db\\://x"));
}

#[test]
fn key_value_lines_are_read_despite_a_misleading_file_name_or_first_key() {
    for name in ["a.ini", "a.yaml", "a.toml", ".env.properties"] {
        assert_eq!(read(name, "A=1\nb = x\n", &ImportOptions::default()).as_deref(), Ok("A=1|b=x"), "{name}");
    }
    assert_pairs("REDIS00_HOST=db\n", "REDIS00_HOST=db");
}

#[test]
fn an_unsupported_file_is_refused_with_the_list_of_formats() {
    let tar = [&b"a.csv"[..], &[0; 252], b"ustar\0key,value\n"].concat();
    for name in ["-", "a.csv", ".env"] {
        for bytes in [&b"PK\x03\x04\x14\0a.csv\nkey,value\n"[..], b"RAFTSNP\x01\xff", &tar] {
            assert_refused(name, bytes, "is not text; import reads");
        }
    }
    assert_refused("a.properties.asc", "-----BEGIN PGP MESSAGE-----\n\nabc=\n", "is encrypted");
    for (name, text) in [
        ("a.toml", "a = \"C:\\temp\"\n"),
        ("-", "[server]\nport=1\n"),
        ("a.yml.gz", "- A=1\n"),
        ("-", "url: http://a/?b=c\n"),
        ("-", "<?xml version=\"1.0\"?>\n"),
    ] {
        assert_refused(name, text, "is in no known format; import reads");
    }
}

#[test]
fn a_file_in_another_encoding_is_told_so() {
    // Windows-1252, and Shift JIS with a backslash as a character's second byte.
    for value in [&b"Gr\xf6\xdfe"[..], b"\x95\x5c"] {
        assert_refused("a.json", [b"{\n\"a\": \"", value, b"\"}"].concat(), "line 2: is not UTF-8");
    }

    let text = "\u{feff}key,value\na,größe\n";
    let units = || text.encode_utf16().skip(1);
    let wide: [Vec<u8>; 4] = [
        units().flat_map(u16::to_le_bytes).collect(),
        units().flat_map(u16::to_be_bytes).collect(),
        text.chars().flat_map(|char| u32::from(char).to_le_bytes()).collect(),
        text.chars().flat_map(|char| u32::from(char).to_be_bytes()).collect(),
    ];
    for bytes in wide {
        assert_refused("a.csv", bytes, "is UTF-16 without a byte order mark, or UTF-32");
    }
}

#[test]
fn ascii_that_was_appended_to_utf_16_is_refused() {
    for to_bytes in [u16::to_le_bytes, u16::to_be_bytes] {
        let utf_16 = |text: &str| Vec::from_iter(format!("\u{feff}{text}").encode_utf16().flat_map(to_bytes));
        for (name, text, appended) in [
            ("a.csv", "key,value\r\na,1", "b,22\r\n"),
            (".env", "A=1", "B=22"),
            (".env", "A=1", "\nNAME=Jürgen\n"),
            ("a.properties", "a=1\n", "flag1\n"),
        ] {
            assert_refused(name, [&utf_16(text), appended.as_bytes()].concat(), "was appended");
        }

        for text in ["A=上海", "A=さんぼん", "A=ਪੰਜਾਬ", "A=中文丽江\n"] {
            assert_eq!(read(".env", utf_16(text), &ImportOptions::default()).as_deref(), Ok(text.trim_end()));
        }
    }
}

#[test]
fn a_json_list_of_records_is_told_to_become_an_object() {
    for text in [r#"[{"name":"ada","role":"admin"}]"#, r#"["a","b"]"#, r#"[["a","b"]]"#] {
        assert_refused("a.json", text, "convert it to one object");
    }
}

#[test]
fn json_values_are_refused_for_an_export_with_internal_keys() {
    let line = r#"{"key_base64":"//9yYWZ0bWFwwWptYWlsL/9xMg==","value":"job"}"#;
    let options = ImportOptions { json_values: true, partial: true, ..ImportOptions::default() };
    assert!(read("-", line, &options).unwrap_err().ends_with("omit --json-values"));
}

#[test]
fn a_comment_anywhere_in_json_is_named_with_its_line() {
    for (text, line) in [
        ("// a=b\n{\"a\":1}", 1),
        ("\n/* shop, city */ {\"a\":1}", 2),
        ("{\n// shop\n\"a\":1}", 2),
        ("{\"a\":1,\n\"b\":2 // shop\n}", 2),
        ("{\"a\": /* shop */ 1}", 1),
        ("{\"a\":1}\n\n// shop", 3),
    ] {
        for name in ["a.json", "a.jsonc", "-"] {
            assert_refused(name, text, &format!("line {line}: has a comment"));
        }
    }
    assert_pairs("{\"a\":\"http://b/*c*/\"}", "a=http://b/*c*/");
}

#[test]
fn a_json_file_that_is_empty_or_begins_with_a_comment_is_told_so() {
    for comment in ["// shop", "// a=b", "/* shop, city */", "# shop"] {
        assert_refused(
            "a.json",
            format!("{comment}\n{{\"a\":1,\"b\":2}}\n"),
            "a JSON object without comments",
        );
    }
    for name in ["a.json", "-"] {
        assert_refused(name, "\n", "is empty");
        assert_eq!(
            read(name, "", &ImportOptions { partial: true, ..ImportOptions::default() }).as_deref(),
            Ok("")
        );
    }
}

#[test]
fn the_members_of_a_json_object_are_imported_as_pairs() {
    assert_pairs("{\n  \"a\": \"x\\n\",\r\n  \"b\": 1.10, \"c\": true\n}\n", "a=x\n|b=1.10|c=true");
    assert_pairs("{\"header\":\"x\"}\n", "header=x");
    assert_refused("-", r#"{"a":{"b":1}}"#, "the value of `a` is an object");
    assert_refused("-", r#"{"a":"x","b":null}"#, "pair 2: the value of `b` is null");
    assert_refused("-", r#"{"a":"x","a":"y"}"#, "pair 2: `a` has another value in pair 1");
    assert_refused("-", r#"{"a":"x""#, "as a JSON object: EOF");
    assert_pairs(r#"{"version":"1","name":"x"}"#, "version=1|name=x");
    assert_pairs(r#"{"index":"home","pairs":"0"}"#, "index=home|pairs=0");
    assert_pairs("{\n \"key\": \"a\",\n \"name\": \"x\"\n}\n", "key=a|name=x");
    assert_refused("-", "{\n \"key\": \"a\",\n \"value\": \"x\"\n}\n", "--format json");
    assert_refused("-", r#"{"kee":"a","value":"x"}"#, "unknown field `kee`");
}

#[test]
fn exports_of_etcd_and_consul_are_decoded() {
    let etcd = |fields: &str, end: &str| {
        let pair = format!(r#"{{"key":"YQ==","create_revision":2,"mod_revision":3,"version":2{fields}}}"#);
        format!(
            r#"{{"header":{{"cluster_id":14841639068965178418,"revision":3}},"kvs":[{pair}]{end},"count":1}}"#
        )
    };
    assert_pairs(&etcd(r#","value":"eA==""#, ""), "a=x");
    assert_pairs(r#"{"header":{"revision":1}}"#, "");
    assert_pairs("[\n\t{\n\t\t\"key\": \"a\",\n\t\t\"flags\": 0,\n\t\t\"value\": \"eA==\"\n\t}\n]\n", "a=x");
    assert_refused("-", r#"{"header":{"revision":1},"count":5}"#, "it counts 5 pairs, and has 0");
    assert_refused("-", r#"{"header":{"revision":"1"},"count":"5"}"#, "it counts 5 pairs, and has 0");
    assert_refused("-", etcd("", r#","more":true"#), "--partial");
    assert_refused("-", r#"[{"key":"a","value":"eA=="}]"#, "whether its value is base64");
    for text in [etcd(r#","value":"","lease":7587"#, ""), r#"[{"key":"a","flags":42,"value":null}]"#.into()] {
        assert_refused("-", &text, "--lossy");
        assert_eq!(
            read("-", text, &ImportOptions { lossy: true, ..ImportOptions::default() }).as_deref(),
            Ok("a=")
        );
    }
}

#[test]
fn a_named_format_needs_no_field_that_only_tells_etcd_from_consul() {
    let check = |format: ImportFormat, text: &str| {
        let mut pairs = Vec::new();
        let mut collect = |pair: ImportedPair| {
            pairs.push((pair.key, pair.value));
            Ok(())
        };
        format.read(text.as_bytes(), &ImportOptions::default(), &mut collect).unwrap();
        assert_eq!(pairs, [(b"a".to_vec(), b"x".to_vec())], "{text}");
    };
    check(ImportFormat::Consul, r#"[{"key":"a","value":"eA=="}]"#);
    check(ImportFormat::Consul, r#"[{"Key":"a","Value":"eA=="}]"#);
    check(ImportFormat::Etcd, r#"{"kvs":[{"key":"YQ==","value":"eA=="}]}"#);
    check(ImportFormat::Etcd, r#"[{"key":"YQ==","value":"eA=="}]"#);

    assert_pairs(
        r#"[{"LockIndex":0,"Key":"a","Flags":0,"Value":"eA==","CreateIndex":5,"ModifyIndex":7}]"#,
        "a=x",
    );
    assert_refused("-", r#"[{"key":"a","value":"eA=="}]"#, "--format consul");
}

/// etcd's document, and what `jq .kvs` and `jq -c '.kvs[]'` make of it.
fn export_shapes(pairs: [&str; 2]) -> [String; 3] {
    let list = pairs.join(",");
    [
        format!(r#"{{"header":{{"revision":3}},"kvs":[{list}],"count":2}}"#),
        format!("[{list}]"),
        pairs.join("\n"),
    ]
}

#[test]
fn a_keys_only_etcd_export_is_refused_unless_empty_values_are_allowed() {
    let (a, b) = (r#"{"key":"YQ==","mod_revision":2}"#, r#"{"key":"Yg==","mod_revision":3}"#);
    let full = r#"{"key":"Yg==","mod_revision":3,"value":"eA=="}"#;
    let lenient = ImportOptions { partial: true, lossy: true, ..ImportOptions::default() };
    for text in export_shapes([a, b]) {
        assert!(read("-", &text, &lenient).unwrap_err().contains("--keys-only"), "{text}");
        assert_eq!(
            read("-", text, &ImportOptions { empty_values: true, ..lenient.clone() }).as_deref(),
            Ok("a=|b=")
        );
    }
    for text in export_shapes([a, full]) {
        assert_eq!(read("-", text, &lenient).as_deref(), Ok("a=|b=x"));
    }
}

#[test]
fn a_consul_export_with_several_namespaces_is_refused_unless_lossy() {
    let folder = r#"{"key":"a/","flags":0,"value":"","namespace":"team","partition":"eu"}"#;
    let [_, list, _] = export_shapes([folder, &folder.replace("a/", "b/")]);
    assert_pairs(&list, "a/=|b/=");
    let [_, list, lines] = export_shapes([folder, r#"{"key":"b","flags":0,"value":"eA=="}"#]);
    for text in [list, lines] {
        assert_refused("-", &text, "`default/default`, and the first pair in `eu/team`");
        let lenient = ImportOptions { partial: true, lossy: true, ..ImportOptions::default() };
        assert_eq!(read("-", text, &lenient).as_deref(), Ok("a/=|b=x"));
    }
}

#[test]
fn an_oversized_record_is_refused_in_every_import_format() {
    let long = "x".repeat(IMPORT_RECORD_BYTES_MAX + (1 << 20));
    for begins in ["key,value\na,\"", "A=\"", "{\"a\":\"", "{\"key\":\""] {
        assert_refused("-", format!("{begins}{long}"), "longer than");
    }
    assert_refused("-", format!("{{\"key\":\"a\",\"value\":\"\"}}\n{long}"), "line 2: is longer than");
}
