//! Nodes with a Redis listener, and a bare client. The suite `timed` shares this.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;

use tempfile::TempDir;

use support::{Alone, Cluster, DEADLINE, Running, eventually_blocking, free_address, raftmap};

pub(crate) const SPEAKS: &str = "speaks the Redis protocol on 127.0.0.1:";

/// A directory whose syncs take no time, where the system has one.
pub(crate) fn in_memory() -> TempDir {
    tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap()
}

/// Small log segments, because a container has little shared memory.
const FLAGS: [&str; 4] = ["--redis", "127.0.0.1:0", "--max-raft-state", "8MiB"];

/// A node, and its port.
pub(crate) fn start(more: &[&str]) -> (Alone, String) {
    let (dir, address) = (in_memory(), free_address().to_string());
    let mut serve = raftmap(&["serve", "--id", "1", "--listen", &address, "--dir", "data"]);
    let node = Running::start(serve.args(FLAGS).args(more).current_dir(&dir));
    let (port, alone) = (node.says(SPEAKS), Alone { node, address, dir });
    alone.call(&["touch", "ready", "--for", "1s"]).code(1);
    (alone, port)
}

/// Three nodes whose key `n` is 0, their ports, and their data.
pub(crate) async fn start_three() -> (Cluster, [String; 3], [TempDir; 3]) {
    let (mut cluster, data) = (Cluster::prepare(3, &FLAGS), [(); 3].map(|()| in_memory()));
    (1..).zip(&data).for_each(|(id, dir)| std::os::unix::fs::symlink(dir, cluster.node_dir(id)).unwrap());
    cluster.spawn_all().await;
    cluster.call(&["add", "n", "0"]).code(0);
    let port = |id| Some(cluster.log(id).split_once(SPEAKS)?.1.split_once('\n')?.0.to_owned());
    let ports = [1, 2, 3].map(|id| eventually_blocking("the port", || port(id)));
    (cluster, ports, data)
}

/// A client for each port sends `lines`, which increment `n`, until `times` of its replies contain `success`. No
/// increment is lost or doubled. Returns the number of refusals, which contention for the key may cause.
pub(crate) fn all_count(
    cluster: &Cluster,
    ports: &[String],
    lines: &str,
    success: &str,
    times: usize,
) -> usize {
    let increment = |port: &str| {
        let (mut client, mut replies) = (connect(port), String::new());
        while replies.matches(success).count() < times {
            eventually_blocking("an increment", || {
                let reply = format!(" {}", client.ask(lines));
                replies += &reply;
                if reply.contains(success) { Ok(()) } else { Err(reply) }
            });
        }
        replies
    };
    let replies: String = std::thread::scope(|scope| {
        let clients = Vec::from_iter(ports.iter().map(|port| scope.spawn(|| increment(port))));
        clients.into_iter().map(|client| client.join().unwrap()).collect()
    });
    let [done, unknown] = [success, "unknown outcome"].map(|words| replies.matches(words).count());
    let sum: usize = cluster.call(&["get", "n"]).text().parse().unwrap();
    assert!((done..=done + unknown).contains(&sum), "{sum} of {replies}");
    unknown + replies.matches("-TRYAGAIN").count()
}

pub(crate) struct Client<S = TcpStream>(pub(crate) BufReader<S>);

pub(crate) fn connect(port: &str) -> Client {
    let stream = TcpStream::connect(format!("127.0.0.1:{port}")).unwrap();
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    Client(BufReader::new(stream))
}

impl<S: Read + Write> Client<S> {
    /// Sends all lines at once. Their replies, with blanks between their lines.
    pub(crate) fn ask(&mut self, lines: &str) -> String {
        self.0.get_mut().write_all(format!("{lines}\r\n").as_bytes()).unwrap();
        lines.lines().map(|_| self.reply()).collect::<Vec<_>>().join(" ")
    }

    /// Sends one command whose words may hold anything.
    pub(crate) fn call(&mut self, words: &[&str]) -> String {
        let bulks: String = words.iter().map(|word| format!("${}\r\n{word}\r\n", word.len())).collect();
        self.0.get_mut().write_all(format!("*{}\r\n{bulks}", words.len()).as_bytes()).unwrap();
        self.reply()
    }

    /// Empty where the connection has ended.
    pub(crate) fn reply(&mut self) -> String {
        let mut line = String::new();
        let _ended = self.0.read_line(&mut line);
        let mut words = vec![line.trim_end().to_owned()];
        match (line.get(..1), words[0].get(1..).and_then(|count| count.parse::<usize>().ok())) {
            (Some("$"), Some(length)) => {
                let mut bytes = vec![0; length + 2];
                self.0.read_exact(&mut bytes).unwrap();
                words.push(bytes[..length].escape_ascii().to_string());
            }
            (Some("*" | ">"), Some(count)) => words.extend((0..count).map(|_| self.reply())),
            (Some("%"), Some(count)) => words.extend((0..2 * count).map(|_| self.reply())),
            _ => {}
        }
        words.join(" ")
    }

    #[track_caller]
    pub(crate) fn check(&mut self, lines: &str, begins: &str) {
        let replies = self.ask(lines);
        assert!(replies.starts_with(begins), "{lines:?}: {replies}");
    }
}
