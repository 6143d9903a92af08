//! Recognizes files that people give to `raftmap import` although it cannot read them, and says how to convert each.
//!
//! Without this, a spreadsheet or a YAML file would get a confusing parse error, or be misread as pairs. Format
//! detection (`formats`) asks in three ways:
//!
//! - [`import_advice_by_content`] looks for signatures in the *head*, the first bytes of the file. Its verdict holds
//!   even if the user names a format.
//! - [`advice_by_extension`] and [`advice_by_first_line`] recognize other text formats. They are consulted only if the
//!   format must be detected.
//!
//! Each returns *advice*, a phrase that is printed after the file's name, or `None` if it does not recognize the file.

use raftmap::net::identity::find_private_key;
use raftmap::storage::PathKind;

const SPREADSHEET_IMPORT_ADVICE: &str = "is a spreadsheet: save its sheet as CSV UTF-8";
const BINARY_IMPORT_ADVICE: &str =
    "is binary, or text in UTF-32 or in UTF-16 without a byte order mark: save text as UTF-8";
const YAML_IMPORT_ADVICE: &str = "is YAML: convert it to a JSON object, as with `yq -o json`";
const TOML_IMPORT_ADVICE: &str =
    "is TOML or INI: convert it to a JSON object; --format env reads KEY=VALUE lines without sections";

/// The first bytes of some unsupported files, each with its advice. [`PathKind`] recognizes the files that other
/// subcommands may be given too.
const UNSUPPORTED_FILE_SIGNATURES: &[(&[u8], &str)] = &[
    (b"\xd0\xcf\x11\xe0", "is an .xls spreadsheet or another Office file: save its sheet as CSV UTF-8"),
    (b"SQLite format 3\0", "is an SQLite database: export a table with `sqlite3 -csv -header`"),
    (b"REDIS00", "is a Redis dump: load it into Redis, and export its strings as CSV or JSON"),
    (b"\"ClusterID\" :", "is what `etcdctl -w fields` prints: use `-w json`"),
];

/// Returns the advice for a file of a `kind` that the storage library recognizes, such as a backup or an archive.
fn advice_by_kind(kind: &PathKind) -> Option<String> {
    let advice = match kind {
        PathKind::Backup => "`raftmap export --from` converts it to JSON lines",
        PathKind::PartOfDirectory => "`raftmap export --from` converts the data directory to JSON lines",
        PathKind::Gzip => return Some("is gzipped twice: pipe it through `zcat`".into()),
        PathKind::Archive(_) | PathKind::Compressed(_) | PathKind::Encrypted(_) => kind.advice(),
        PathKind::EtcdSnapshot => "restore it, and import `etcdctl get --prefix '' -w json`",
        _ => return None,
    };
    Some(format!("is {kind}: {advice}"))
}

/// Returns whether the file is a private key, as opposed to a file of pairs in which some value is one. The format
/// readers would take the lines of a key for names, and reveal them in their errors.
fn is_key_file(head: &[u8]) -> bool {
    let text = String::from_utf8_lossy(head);
    let text = text.trim_start_matches(|next: char| next.is_whitespace() || "\"'".contains(next));
    let Some(start) = find_private_key(text) else { return false };

    // The key is either in PEM, or bare base64 at the very start.
    text.starts_with("-----BEGIN") || (start == 0 && !is_assignment(text))
}

/// Returns whether the first word of `text` has a value after an equals sign. That tells an assignment from base64,
/// which has equals signs only at its end.
fn is_assignment(text: &str) -> bool {
    let first_word = text.split([' ', '\r', '\n', '\\']).next().unwrap_or_default();
    first_word.trim_end_matches(['=', '"', '\'']).contains('=')
}

/// Returns the advice for a file that starts with `head`, if its content shows that no format can read it.
pub(super) fn import_advice_by_content(head: &[u8]) -> Option<String> {
    let has = |part: &[u8]| head.windows(part.len()).any(|window| window == part);

    // The spreadsheets of Excel and OpenDocument are ZIP archives, which differ from others in the names of their
    // files.
    if head.starts_with(b"PK\x03\x04")
        && (has(b"xl/workbook") || has(b"xl/worksheets") || has(b"opendocument.spreadsheet"))
    {
        return Some(SPREADSHEET_IMPORT_ADVICE.into());
    }

    if is_key_file(head) {
        return Some(
            "is a private key, not a file of pairs: `raftmap put` stores a file as one value".into(),
        );
    }

    let mut signatures = UNSUPPORTED_FILE_SIGNATURES.iter();
    if let Some((_, advice)) = signatures.find(|(signature, _)| head.starts_with(signature)) {
        return Some((*advice).into());
    }
    if let Some(advice) = advice_by_kind(&PathKind::detect_from_first_bytes(head)) {
        return Some(advice);
    }

    is_binary_or_wide_text(head).then(|| BINARY_IMPORT_ADVICE.into())
}

/// Returns whether a file that starts with `head` is binary, or text in UTF-16 or UTF-32.
fn is_binary_or_wide_text(head: &[u8]) -> bool {
    let has_control_codes = head.iter().take_while(|byte| **byte != b'\n').any(|byte| *byte < b'\t');
    // A UTF-8 error without a length is only a character that the end of `head` cuts off.
    let is_binary =
        has_control_codes && std::str::from_utf8(head).is_err_and(|error| error.error_len().is_some());

    // Wide encodings pad each ASCII character with zero bytes.
    let is_wide = head.iter().take(4).any(|byte| *byte == 0);
    is_binary || is_wide
}

/// Returns the advice for a file whose `name`, in lower case, has the extension of an unsupported text format.
pub(super) fn advice_by_extension(name: &str) -> Option<&'static str> {
    match name.rsplit_once('.')?.1 {
        "yaml" | "yml" => Some(YAML_IMPORT_ADVICE),
        "toml" | "ini" => Some(TOML_IMPORT_ADVICE),
        _ => None,
    }
}

/// Returns the advice for a file whose first `line` that is neither empty nor a comment looks like TOML, INI, YAML or
/// XML.
pub(super) fn advice_by_first_line(line: &str) -> Option<&'static str> {
    let is_name = |text: &str| {
        text.starts_with(char::is_alphabetic)
            && text.chars().all(|char| char.is_alphanumeric() || "_.-/ ".contains(char))
    };

    // `[section]` begins TOML or INI, and `key: value` or `key:` begins YAML.
    let section = line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    let mapping = line.split_once(": ").map(|(key, _)| key).or(line.strip_suffix(':'));
    if section.is_some_and(|name| is_name(name.trim_matches(['[', ']']))) {
        Some(TOML_IMPORT_ADVICE)
    } else if line == "---" || mapping.is_some_and(is_name) {
        Some(YAML_IMPORT_ADVICE)
    } else {
        line.starts_with('<').then_some("is XML or HTML: convert it to CSV or to a JSON object")
    }
}
