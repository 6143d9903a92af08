//! Round trips of random maps through each format, in each style of saving it.

use std::collections::BTreeMap;
use std::io::Read;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use raftmap::storage::random::Lcg;
use serde_json::{Value, json};

use super::tests::read_pairs;
use super::*;

const ROUND_TRIP_SEEDS: u64 = 300;
/// The characters that are special in some format, and some plain text.
const RANDOM_TEXT_PIECES: &[&str] = &[
    "a", "B", "n", "t", "0", "ö", "€", "😀", " ", "  ", "\t", "\n", "\r", "\r\n", "\"", "'", "`", "\\", "#",
    " #", "$", "${", "}", "{", "[", "=", ":", ",", ";", "|", "/", "-", "export ", "key", "\u{a0}",
    "\u{2028}",
];

type Map = BTreeMap<String, String>;

fn random_text(random: &mut Lcg) -> String {
    (0..random.below(7)).map(|_| random.pick(RANDOM_TEXT_PIECES)).collect()
}

/// Some value is not empty, as etcd's format needs.
fn random_map(random: &mut Lcg) -> Map {
    let mut map: Map = (0..random.below(8))
        .map(|at| (format!("{}{at}", random_text(random)), random_text(random)))
        .collect();
    map.insert("z".into(), "last".into());
    map
}

/// A file, and the map that it is meant to hold.
struct GeneratedImportFile {
    name: &'static str,
    text: String,
    options: ImportOptions,
    map: Map,
}

fn generated_file(name: &'static str, text: String, map: Map) -> GeneratedImportFile {
    GeneratedImportFile { name, text, options: ImportOptions::default(), map }
}

fn random_json_lines_file(random: &mut Lcg) -> GeneratedImportFile {
    let map = random_map(random);
    let lines = map.iter().map(|(key, value)| {
        pairs::pair_to_json(key.as_bytes(), value.as_bytes(), 7, None, std::time::UNIX_EPOCH)
    });
    let lines: Vec<String> =
        lines.chain([pairs::export_trailer_json(map.len() as u64, 9)]).map(|line| line.to_string()).collect();
    generated_file("-", lines.join(random.pick(&["\n", "\r\n", "\n\n"])), map)
}

fn json_document_file(random: &mut Lcg, document: Value, map: Map) -> GeneratedImportFile {
    generated_file(
        "-",
        if random.below(2) == 0 { format!("{document}") } else { format!("{document:#}\n") },
        map,
    )
}

fn random_json_object_file(random: &mut Lcg) -> GeneratedImportFile {
    let map = random_map(random);
    json_document_file(random, json!(map), map)
}

fn random_etcd_file(random: &mut Lcg) -> GeneratedImportFile {
    let map = random_map(random);
    let pair = |(key, value): (&String, &String)| match value.as_str() {
        "" => json!({ "key": STANDARD.encode(key), "mod_revision": 2 }),
        value => json!({ "key": STANDARD.encode(key), "mod_revision": 2, "value": STANDARD.encode(value) }),
    };
    let pairs: Vec<Value> = map.iter().map(pair).collect();
    json_document_file(random, json!({ "header": { "revision": 2 }, "kvs": pairs, "count": map.len() }), map)
}

fn random_consul_file(random: &mut Lcg) -> GeneratedImportFile {
    let map = random_map(random);
    let namespace = random.pick(&[None, Some("team")]);
    let pair = |(key, value)| json!({ "key": key, "flags": 0, "value": STANDARD.encode(value), "namespace": namespace });
    json_document_file(random, map.iter().map(pair).collect(), map)
}

fn random_csv_file(random: &mut Lcg) -> GeneratedImportFile {
    let map = random_map(random);
    let delimiter = random.pick(&[",", ";", "\t", "|"]);
    let line_end = random.pick(&["\n", "\r\n", "\r"]);
    let quotes_all = random.below(3) == 0;
    let cell = |text: &str| {
        let needs_quotes = text.contains(delimiter) || text.contains(['"', '\r', '\n']);
        if quotes_all || needs_quotes {
            format!("\"{}\"", text.replace('"', "\"\""))
        } else {
            text.to_owned()
        }
    };
    // Indexes into: key, value, a row's number, a comment.
    let order: &[usize] = random.pick(&[&[0, 1][..], &[1, 0], &[2, 0, 1], &[0, 1, 3], &[3, 1, 2, 0]]);
    let row = |cells: [&str; 4]| order.iter().map(|at| cell(cells[*at])).collect::<Vec<_>>().join(delimiter);
    let number = |wanted| order.iter().position(|at| *at == wanted).map(|at| (at + 1).to_string());
    let mut rows = Vec::new();
    let mut layout = csv::CsvLayoutArgs::default();
    if random.below(4) == 0 {
        rows.push(format!("sep={delimiter}"));
    }
    match random.below(3) {
        0 => rows.push(row(["Key", "VALUE", "", "comment"])),
        1 => {
            rows.push(row(["name", "größe", "id", "key"]));
            layout.key_column = Some("Name".into());
            layout.value_column = Some("größe".into());
        }
        _ => {
            layout.key_column = number(0);
            layout.value_column = number(1);
            layout.no_header = true;
            layout.delimiter = delimiter.bytes().next();
        }
    }
    for (at, (key, value)) in map.iter().enumerate() {
        rows.push(row([key, value, &at.to_string(), &random_text(random)]));
        rows.extend((random.below(8) == 0).then(String::new));
    }
    let text = rows.join(line_end) + random.pick(&["", line_end]);
    GeneratedImportFile {
        name: "a.csv",
        text,
        options: ImportOptions { layout, is_format_named: true, ..ImportOptions::default() },
        map,
    }
}

/// Leaves out a value that has no spelling on which the three readers agree.
fn random_dotenv_file(random: &mut Lcg) -> GeneratedImportFile {
    let mut map = Map::new();
    let mut text = String::new();
    let line_end = random.pick(&["\n", "\r\n"]);
    for at in 0..10 {
        let key = format!("{}{at}", random.pick(&["K", "log-", "a.b_", "export"]));
        let value = random_text(random);
        let has = |parts: &[&str]| parts.iter().any(|part| value.contains(part));
        let is_bare = !has(&["#", "$", "\n", "\r", "\u{2028}"]) && !value.starts_with(['"', '\'', '`']);
        let spellings = [
            (is_bare && !value.is_empty() && value.trim() == value).then(|| value.clone()),
            (!has(&["'", "\\\\", "${", "\r"]) && !value.ends_with('\\')).then(|| format!("'{value}'")),
            (!has(&["\"", "\\", "$"])).then(|| {
                format!("\"{}\"", value.replace('\r', "\\r").replace('\n', random.pick(&["\n", "\\n"])))
            }),
        ];
        let spellings: Vec<&String> = spellings.iter().flatten().collect();
        if !spellings.is_empty() {
            let before = random.pick(&["", "export ", "  ", "# it's\n", "\n"]);
            let equals = random.pick(&["=", " = "]);
            let spelling = random.pick(&spellings);
            let after = random.pick(&["", " ", " # don't", "  # \"$x"]);
            text += &format!("{before}{key}{equals}{spelling}{after}{line_end}");
            map.insert(key, value);
        }
    }
    generated_file(".env", text, map)
}

fn random_properties_file(random: &mut Lcg) -> GeneratedImportFile {
    let value =
        |random: &mut Lcg| random_text(random).replace(['\\', '\r', '\n'], "").trim_start().to_owned();
    let map: Map = (0..8).map(|at| (format!("db/url.{at}"), value(random))).collect();
    let line = |(key, value)| {
        format!("{key}{}{value}{}", random.pick(&["=", " = ", ": "]), random.pick(&["\n", "\r\n! c\n"]))
    };
    generated_file("a.properties", map.iter().map(line).collect(), map)
}

/// As an editor, PowerShell or `gzip` leaves it.
fn apply_random_encoding_and_gzip(random: &mut Lcg, text: &str) -> Vec<u8> {
    let marked = format!("\u{feff}{text}");
    let bytes: Vec<u8> = match random.below(6) {
        0 => marked.into(),
        1 => marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        2 => marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        _ => text.into(),
    };
    if random.below(10) > 0 {
        return bytes;
    }
    let mut packed = Vec::new();
    flate2::read::GzEncoder::new(&bytes[..], flate2::Compression::fast()).read_to_end(&mut packed).unwrap();
    packed
}

#[test]
fn random_maps_round_trip_through_each_import_format() {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let seeds = number("RAFTMAP_SEED")
        .map_or(0..number("RAFTMAP_SEEDS").unwrap_or(ROUND_TRIP_SEEDS), |seed| seed..seed + 1);
    assert!(!seeds.is_empty(), "no seed, no test");
    for seed in seeds {
        let mut random = Lcg(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        for write in [
            random_json_lines_file,
            random_json_object_file,
            random_etcd_file,
            random_consul_file,
            random_csv_file,
            random_dotenv_file,
            random_properties_file,
        ] {
            let GeneratedImportFile { name, text, options, map } = write(&mut random);
            let text_of = |bytes| String::from_utf8(bytes).unwrap();
            let bytes = apply_random_encoding_and_gzip(&mut random, &text);
            let found = std::panic::catch_unwind(|| {
                let (pairs, _) = read_pairs(name, &bytes, &options)?;
                Ok::<Vec<_>, String>(
                    pairs.into_iter().map(|pair| (text_of(pair.key), text_of(pair.value))).collect(),
                )
            });
            let mut found = found.unwrap_or_else(|_| Err("a panic".into()));
            for pairs in found.iter_mut() {
                pairs.sort();
            }
            assert_eq!(
                found,
                Ok(map.into_iter().collect()),
                "{text:?}\nseed {seed}: RAFTMAP_SEED={seed} cargo test --bin raftmap random_maps_round_trip"
            );
        }
    }
}
