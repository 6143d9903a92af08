//! Nodes with a Redis listener, and a bare client. The suite `timed` shares this.

use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::TcpStream;

use support::{Alone, Cluster, DEADLINE, TIMEOUT, eventually_blocking};

pub(crate) const SPEAKS: &str = "speaks the Redis protocol on 127.0.0.1:";

const LISTEN: [&str; 2] = ["--redis", "127.0.0.1:0"];
/// Without these flags a command has 1.5 s, and its scripts 500 ms.
pub(crate) const PATIENT: [&str; 2] = ["--redis-deadline", TIMEOUT];

/// A patient node, and its port.
pub(crate) fn start(more: &[&str]) -> (Alone, String) {
    start_with(&[&PATIENT, more].concat())
}

pub(crate) fn start_with(flags: &[&str]) -> (Alone, String) {
    let alone = Alone::start(&[&LISTEN, flags].concat());
    let port = alone.node.says(SPEAKS);
    alone.call(&["touch", "ready", "--for", "1s"]).code(1);
    (alone, port)
}

/// Three nodes whose key `n` is 0, and their ports.
pub(crate) async fn start_three(flags: &[&str]) -> (Cluster, [String; 3]) {
    let cluster = Cluster::start(&[&LISTEN, flags].concat()).await;
    cluster.call(&["add", "n", "0"]).code(0);
    let port = |id| Some(cluster.log(id).split_once(SPEAKS)?.1.split_once('\n')?.0.to_owned());
    let ports = [1, 2, 3].map(|id| eventually_blocking("the port", || port(id)));
    (cluster, ports)
}

/// A client for each port sends `lines`, which increment `n`, until `times` of its replies contain `success`. No
/// increment is lost or doubled. Returns the number of refusals, which a stalled machine may cause.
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

    /// Sends one command whose arguments may hold any bytes.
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

    /// Reads until the server closes the connection, which it must.
    #[track_caller]
    pub(crate) fn rest(mut self) -> String {
        let mut rest = String::new();
        match self.0.read_to_string(&mut rest) {
            Err(error) if error.kind() != ErrorKind::ConnectionReset => panic!("still open: {error}"),
            Ok(_) | Err(_) => rest,
        }
    }

    #[track_caller]
    pub(crate) fn check(&mut self, lines: &str, begins: &str) {
        let replies = self.ask(lines);
        assert!(replies.starts_with(begins), "{lines:?}: {replies}");
    }
}
