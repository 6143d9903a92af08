//! A map that is opened by its path alone has no socket. In a process of its own, because other tests open sockets.

#![cfg(target_os = "linux")]

use std::collections::BTreeSet;
use std::error::Error;
use std::path::PathBuf;
use std::time::Duration;

/// As in the crate `support`, on which this package cannot depend.
const DEADLINE: Duration = Duration::from_secs(60);

/// The inodes of this process's TCP and UDP sockets.
fn socket_inodes() -> Result<BTreeSet<String>, Box<dyn Error>> {
    let files: Vec<PathBuf> =
        std::fs::read_dir("/proc/self/fd")?.flatten().flat_map(|file| file.path().read_link()).collect();
    let tables = ["tcp", "tcp6", "udp", "udp6"]
        .map(|table| std::fs::read_to_string(format!("/proc/self/net/{table}")));
    let inodes = tables
        .iter()
        .flatten()
        .flat_map(|table| table.lines())
        .filter_map(|line| line.split_whitespace().nth(9));
    Ok(inodes.filter(|inode| files.contains(&format!("socket:[{inode}]").into())).map(Into::into).collect())
}

#[test]
fn a_private_map_opens_no_socket() -> Result<(), Box<dyn Error>> {
    let (dir, inherited) = (tempfile::tempdir()?, socket_inodes()?);
    let map = raftmap::blocking::Map::open(dir.path())?.with_deadline(DEADLINE);
    map.put("key", "value")?;
    map.members()?;
    assert_eq!(socket_inodes()?, inherited);
    map.close()?;

    let config = raftmap::NodeConfig::new(1, dir.path(), ([127, 0, 0, 1], 0).into());
    let listening = raftmap::blocking::Map::start(config)?.with_deadline(DEADLINE);
    assert_eq!(listening.get("key")?.ok_or("lost")?.value, "value");
    assert_ne!(socket_inodes()?, inherited);
    Ok(())
}
