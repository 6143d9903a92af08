//! JSON documents with two indexes. Each line of the file has a name, the two indexed fields and the document, between tabs.

use std::path::Path;

use fjall::CompressionType;
use fjall::config::CompressionPolicy;

use crate::pairs::Result;
use crate::{Figures, open};

fn pairs(text: &str) -> impl Iterator<Item = (String, &str)> {
    let fields = text.lines().filter_map(|line| <[&str; 4]>::try_from(Vec::from_iter(line.split('\t'))).ok());
    fields.flat_map(|[name, first, second, document]| {
        [
            (format!("d/{name}"), document),
            (format!("i/{first}/{name}"), ""),
            (format!("j/{second}/{name}"), ""),
        ]
    })
}

/// Only tables count, since each engine's log has a bound of its own.
pub fn store(dir: &Path, file: &str) -> Result<Figures> {
    let map = open(dir, 64)?;
    map.load(pairs(&std::fs::read_to_string(file)?))?;
    map.compact()?;
    map.close()?;
    let mut bytes = 0;
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with("table-") {
            bytes += entry.metadata()?.len();
        }
    }
    Ok(vec![("disk_mb", bytes as f64 / 1e6)])
}

pub fn store_in_fjall(dir: &Path, file: &str) -> Result<Figures> {
    let database = fjall::Database::builder(dir).open()?;
    let lz4 = CompressionPolicy::all(CompressionType::Lz4);
    let options = || fjall::KeyspaceCreateOptions::default().data_block_compression_policy(lz4);
    let map = database.keyspace("map", options)?;
    pairs(&std::fs::read_to_string(file)?).try_for_each(|(key, value)| map.insert(key, value))?;
    map.rotate_memtable_and_wait()?;
    map.major_compact()?;
    Ok(vec![("disk_mb", map.disk_space() as f64 / 1e6)])
}
