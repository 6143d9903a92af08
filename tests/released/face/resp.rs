//! Plays a script of Redis commands against `raftmap serve --redis`.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;

use support::{Cluster, DEADLINE, Program, TIMEOUT, eventually};
use tempfile::TempDir;

use super::fixtures::v0_4::ALONE;
use super::operate::found;

/// Starts a new node with these flags and the identities in `folder`, and plays `script` on one connection.
///
/// Each line is `COMMAND -> REPLY`, and the last command is `QUIT`. A reply is written as `Connection::reply` renders it, and `…`
/// ends it early. A line without a command is a pushed message.
pub(super) async fn play_redis_script(folder: &Path, flags: &[&str], script: &str) -> (Cluster, TempDir) {
    let data = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink(folder.join("secrets"), data.path().join("secrets")).unwrap();
    let mut cluster = ALONE.cluster(data.path());
    let listen = ["--redis", "127.0.0.1:0", "--redis-deadline", TIMEOUT];
    found(&mut cluster, &Program::current(), &[&listen, flags].concat());

    let stream = TcpStream::connect(logged_address(&cluster, "Redis").await).unwrap();
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    let mut connection = Connection(BufReader::new(stream));
    // Splits at indented lines alone: a reply may hold a line break.
    for line in script.split("\n    ").map(|line| line.trim_matches('\n')).filter(|line| !line.is_empty()) {
        let (command, wanted) = line.split_once("-> ").unwrap();
        let reply = connection.call(command);
        let fits = wanted.strip_suffix('…').map_or(reply == wanted, |start| reply.starts_with(start));
        assert!(fits, "{command}: {reply:?}, not {wanted:?}");
    }
    assert_eq!(connection.0.read(&mut [0]).unwrap(), 0, "QUIT closes the connection");
    (cluster, data)
}

/// Node 1 logs the port that its listener for this protocol got.
pub(super) async fn logged_address(cluster: &Cluster, protocol: &str) -> String {
    let logged = async || {
        let log = cluster.log(1);
        let line = log.split_inclusive('\n').find(|line| line.contains(protocol) && line.ends_with('\n'))?;
        let port = line.split_once("127.0.0.1:")?.1.split(|letter: char| !letter.is_ascii_digit()).next()?;
        Some(format!("127.0.0.1:{port}"))
    };
    eventually(&format!("the {protocol} listener"), logged).await
}

struct Connection(BufReader<TcpStream>);

impl Connection {
    /// Sends the command, if there is one, and reads a reply.
    fn call(&mut self, command: &str) -> String {
        let args =
            Vec::from_iter(command.split_whitespace().map(|word| format!("${}\r\n{word}\r\n", word.len())));
        if !args.is_empty() {
            self.0.get_mut().write_all(format!("*{}\r\n{}", args.len(), args.concat()).as_bytes()).unwrap();
        }
        self.reply()
    }

    /// A bulk string as it is, an aggregate as its type and its elements in brackets, RESP2's nulls as `nil`, and anything else as
    /// its line.
    fn reply(&mut self) -> String {
        let mut line = String::new();
        self.0.read_line(&mut line).unwrap();
        let (kind, rest) = line.trim_end().split_at(1);
        match (kind, rest.parse::<usize>()) {
            ("$" | "*", Err(_)) => "nil".into(),
            ("$", Ok(length)) => {
                let mut bytes = vec![0; length + 2];
                self.0.read_exact(&mut bytes).unwrap();
                String::from_utf8_lossy(&bytes[..length]).into_owned()
            }
            ("*" | ">" | "%", Ok(length)) => {
                let elements = if kind == "%" { 2 * length } else { length };
                format!("{kind}[{}]", Vec::from_iter((0..elements).map(|_| self.reply())).join(" "))
            }
            _ => format!("{kind}{rest}"),
        }
    }
}
