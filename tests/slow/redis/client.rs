//! Nodes with a Redis listener, and a bare client. The suite `timed` shares this.

use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::TcpStream;

use support::{Cluster, DEADLINE, SingleNode, TIMEOUT, eventually_blocking};

pub(crate) const LISTENING_LOG_PREFIX: &str = "speaks the Redis protocol on 127.0.0.1:";

const LISTEN_FLAGS: [&str; 2] = ["--redis", "127.0.0.1:0"];
/// Without these flags a command has 1.5 s, and its scripts 500 ms.
pub(crate) const LONG_DEADLINE_FLAGS: [&str; 2] = ["--redis-deadline", TIMEOUT];

/// A patient node, and its port.
pub(crate) fn start(more: &[&str]) -> (SingleNode, String) {
    start_with(&[&LONG_DEADLINE_FLAGS, more].concat())
}

pub(crate) fn start_with(flags: &[&str]) -> (SingleNode, String) {
    let alone = SingleNode::start(&[&LISTEN_FLAGS, flags].concat());
    let port = alone.node.wait_for_line(LISTENING_LOG_PREFIX);
    alone.call(&["touch", "ready", "--for", "1s"]).expect_code(1);
    (alone, port)
}

/// Three nodes whose key `n` is 0, and their ports.
pub(crate) async fn start_three(flags: &[&str]) -> (Cluster, [String; 3]) {
    let cluster = Cluster::start(&[&LISTEN_FLAGS, flags].concat()).await;
    cluster.call(&["add", "n", "0"]).expect_code(0);
    let port = |id| Some(cluster.log(id).split_once(LISTENING_LOG_PREFIX)?.1.split_once('\n')?.0.to_owned());
    let ports = [1, 2, 3].map(|id| eventually_blocking("the port", || port(id)));
    for port in &ports {
        eventually_blocking("the port to serve", || connect(port).pipeline("ECHO x") == "$1 x");
    }
    (cluster, ports)
}

/// A client for each port sends `lines`, which increment `n`, until `times` of its replies contain `success`. No
/// increment is lost or doubled. Returns the number of refusals, which a stalled machine may cause.
pub(crate) fn assert_no_increment_is_lost(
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
                let reply = format!(" {}", client.pipeline(lines));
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
    let [done, unknown] = [success, "unknown outcome"].map(|message| replies.matches(message).count());
    let sum: usize = cluster.call(&["get", "n"]).stdout_text().parse().unwrap();
    assert!((done..=done + unknown).contains(&sum), "{sum} of {replies}");
    unknown + replies.matches(" not done: ").count()
}

pub(crate) struct RedisClient<S = TcpStream>(pub(crate) BufReader<S>);

pub(crate) fn connect(port: &str) -> RedisClient {
    let stream = TcpStream::connect(format!("127.0.0.1:{port}")).unwrap();
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    RedisClient(BufReader::new(stream))
}

impl<S: Read + Write> RedisClient<S> {
    /// Sends all lines at once. Their replies, with blanks between their lines.
    pub(crate) fn pipeline(&mut self, lines: &str) -> String {
        self.0.get_mut().write_all(format!("{lines}\r\n").as_bytes()).unwrap();
        lines.lines().map(|_| self.reply()).collect::<Vec<_>>().join(" ")
    }

    /// Sends one command whose arguments may hold any bytes.
    pub(crate) fn call(&mut self, args: &[&str]) -> String {
        let bulks: String = args.iter().map(|word| format!("${}\r\n{word}\r\n", word.len())).collect();
        self.0.get_mut().write_all(format!("*{}\r\n{bulks}", args.len()).as_bytes()).unwrap();
        self.reply()
    }

    /// Empty where the connection has ended.
    pub(crate) fn reply(&mut self) -> String {
        let mut line = String::new();
        let _ended = self.0.read_line(&mut line);
        let mut args = vec![line.trim_end().to_owned()];
        match (line.get(..1), args[0].get(1..).and_then(|count| count.parse::<usize>().ok())) {
            (Some("$"), Some(length)) => {
                let mut bytes = vec![0; length + 2];
                self.0.read_exact(&mut bytes).unwrap();
                args.push(bytes[..length].escape_ascii().to_string());
            }
            (Some("*" | ">"), Some(count)) => args.extend((0..count).map(|_| self.reply())),
            (Some("%"), Some(count)) => args.extend((0..2 * count).map(|_| self.reply())),
            _ => {}
        }
        args.join(" ")
    }

    /// Reads until the server closes the connection, which it must.
    #[track_caller]
    pub(crate) fn read_to_end(mut self) -> String {
        let mut rest = String::new();
        match self.0.read_to_string(&mut rest) {
            Err(error) if error.kind() != ErrorKind::ConnectionReset => panic!("still open: {error}"),
            Ok(_) | Err(_) => rest,
        }
    }

    #[track_caller]
    pub(crate) fn assert_replies_start_with(&mut self, lines: &str, begins: &str) {
        let replies = self.pipeline(lines);
        assert!(replies.starts_with(begins), "{lines:?}: {replies}");
    }
}
