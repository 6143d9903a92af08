//! Names the files that people give to `import` although it does not read them, and says how to convert each.

const SPREADSHEET: &str = "is a spreadsheet: save its sheet as CSV UTF-8";
const BINARY: &str =
    "is binary, or text in UTF-32 or in UTF-16 without a byte order mark: save text as UTF-8";
const YAML: &str = "is YAML: convert it to a JSON object, as with `yq -o json`";
const TOML: &str =
    "is TOML or INI: convert it to a JSON object; --format env reads KEY=VALUE lines without sections";

/// An offset, the bytes that a kind of file has there, and the message. The first match counts.
const SIGNATURES: &[(usize, &[u8], &str)] = &[
    (0, b"RAFTSNP\x01", "is a backup: `raftmap export --from` converts it to JSON lines"),
    (
        0,
        b"RAFTMAP\x01",
        "is a part of a node's log: `raftmap export --from` converts the data directory to JSON lines",
    ),
    (0, b"\xd0\xcf\x11\xe0", "is an .xls spreadsheet or another Office file: save its sheet as CSV UTF-8"),
    (0, b"PK\x03\x04", "is a zip archive: unpack it, and import the file inside"),
    (0, b"7z\xbc\xaf", "is a 7z archive: unpack it, and import the file inside"),
    (257, b"ustar\0", "is a tar archive: unpack it, and import the file inside"),
    (257, b"ustar  \0", "is a tar archive: unpack it, and import the file inside"),
    (0, b"\x1f\x8b", "is gzipped twice: pipe it through `zcat`"),
    (4, b"1AY&SY", "is compressed with bzip2: pipe it through `bzcat`"),
    (0, b"\xfd7zXZ\0", "is compressed with xz: pipe it through `xzcat`"),
    (0, b"\x28\xb5\x2f\xfd", "is compressed with zstd: pipe it through `zstdcat`"),
    (0, b"age-encryption.org/", "is encrypted with age: decrypt it"),
    (0, b"-----BEGIN AGE ", "is encrypted with age: decrypt it"),
    (0, b"-----BEGIN PGP MESSAGE", "is encrypted with PGP: decrypt it"),
    (0, b"Salted__", "is encrypted with OpenSSL: decrypt it"),
    (0, b"SQLite format 3\0", "is an SQLite database: export a table with `sqlite3 -csv -header`"),
    (0, b"REDIS00", "is a Redis dump: load it into Redis, and export its strings as CSV or JSON"),
    (
        16,
        b"\xed\xda\x0c\xed",
        "is a snapshot of etcd: restore it, and import `etcdctl get --prefix '' -w json`",
    ),
    (0, b"\"ClusterID\" :", "is what `etcdctl -w fields` prints: use `-w json`"),
];

/// Why no format can read a file that starts with `head`, whatever its name.
pub(super) fn by_content(head: &[u8]) -> Option<&'static str> {
    let has = |part: &[u8]| head.windows(part.len()).any(|window| window == part);
    if head.starts_with(b"PK\x03\x04")
        && (has(b"xl/workbook") || has(b"xl/worksheets") || has(b"opendocument.spreadsheet"))
    {
        return Some(SPREADSHEET);
    }
    let matches = |offset: usize, bytes| head.get(offset..).is_some_and(|rest| rest.starts_with(bytes));
    let known = SIGNATURES.iter().find(|(offset, bytes, _)| matches(*offset, *bytes));
    let has_codes = head.iter().take_while(|byte| **byte != b'\n').any(|byte| *byte < b'\t');
    // An error without a length is a character that `head` cuts off.
    let is_binary = has_codes && std::str::from_utf8(head).is_err_and(|error| error.error_len().is_some());
    let is_wide = head.iter().take(4).any(|byte| *byte == 0);
    known.map(|(_, _, message)| *message).or((is_binary || is_wide).then_some(BINARY))
}

/// The same for a file whose name, in lower case, promises a format with another grammar.
pub(super) fn by_name(name: &str) -> Option<&'static str> {
    match name.rsplit_once('.')?.1 {
        "yaml" | "yml" => Some(YAML),
        "toml" | "ini" => Some(TOML),
        _ => None,
    }
}

/// The same by the first line that is neither empty nor a comment.
pub(super) fn by_first_line(line: &str) -> Option<&'static str> {
    let is_name = |text: &str| {
        text.starts_with(char::is_alphabetic)
            && text.chars().all(|char| char.is_alphanumeric() || "_.-/ ".contains(char))
    };
    let section = line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    let mapping = line.split_once(": ").map(|(key, _)| key).or(line.strip_suffix(':'));
    if section.is_some_and(|name| is_name(name.trim_matches(['[', ']']))) {
        Some(TOML)
    } else if line == "---" || mapping.is_some_and(is_name) {
        Some(YAML)
    } else {
        line.starts_with('<').then_some("is XML or HTML: convert it to CSV or to a JSON object")
    }
}
