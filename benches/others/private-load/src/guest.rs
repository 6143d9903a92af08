//! A guest of a shared map, whose host is an idle child process.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use raftmap::OpenOptions;
use raftmap::blocking::Map;

use crate::{Engine, Key, Result};

pub struct Guest {
    map: Map,
    /// It ends when its input is closed.
    _host: Child,
}

/// The child's part.
pub fn host(dir: &Path) -> Result<()> {
    let _map = Map::open_with(dir, OpenOptions::new().shared())?;
    println!("ready");
    std::io::stdin().read_line(&mut String::new())?;
    Ok(())
}

impl Engine for Guest {
    fn open(dir: &Path) -> Result<Self> {
        let mut command = Command::new(std::env::current_exe()?);
        let mut host =
            command.arg("host").arg(dir).arg("idle").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        BufReader::new(host.stdout.take().ok_or("no output")?)
            .lines()
            .next()
            .ok_or("the host has ended")??;
        Ok(Self { map: Map::open_with(dir, OpenOptions::new().shared().guest())?, _host: host })
    }

    fn put(&self, key: &Key, value: &[u8]) -> Result<()> {
        Engine::put(&self.map, key, value)
    }

    fn load(&self, keys: impl Iterator<Item = Key>, value: &[u8]) -> Result<()> {
        Engine::load(&self.map, keys, value)
    }

    fn get(&self, key: &Key) -> Result<usize> {
        Engine::get(&self.map, key)
    }

    fn scan(&self, from: &Key, limit: usize) -> Result<usize> {
        Engine::scan(&self.map, from, limit)
    }

    fn count_ten(&self, from: &Key) -> Result<usize> {
        self.map.count_ten(from)
    }
}
