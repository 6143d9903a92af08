//! A page-view counter. Three processes, each with a member of the map inside; none of them is special.
//!
//! Start it three times, each in a terminal of its own:
//!
//! ```text
//! cargo run --example embedded -- 1
//! cargo run --example embedded -- 2
//! cargo run --example embedded -- 3
//! ```
//!
//! Two are enough to begin. Then type at any of them:
//!
//! ```text
//! view /home       counts one view of the page
//! count /home      how many there were
//! pages            all pages with their counts
//! who              which process leads
//! ```
//!
//! Kill one with `kill -9` and go on at the others: no view is lost, and none counts twice. Start it again
//! with the same command: it catches up from its directory, `data/embedded/<id>`. End of input (ctrl-D) stops
//! a process in order.

#![allow(clippy::print_stdout, reason = "it talks to whoever typed")]

use std::collections::BTreeMap;
use std::error::Error as AnyError;
use std::io::BufRead;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use raftmap::results::{Compared, Scan};
use raftmap::{Error, Node, NodeConfig, Versioned};
use tokio::sync::mpsc;

/// How long the program retries a write of unknown outcome before it reports that to the user.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);
/// Counters are the keys below this prefix.
const VIEWS: &str = "views";

#[tokio::main]
async fn main() -> Result<(), Box<dyn AnyError>> {
    let id = std::env::args().nth(1).and_then(|id| id.parse().ok()).filter(|id| (1..=3).contains(id));
    let id: u64 = id.ok_or("usage: cargo run --example embedded -- 1 (or 2, or 3)")?;
    let node = Node::start(member_config(id)?).await?;
    println!("node {id} runs; waiting for a majority");
    while node.wait_ready(Duration::from_secs(5)).await.is_err() {
        println!("still waiting: start another one");
    }
    println!("ready: view PAGE, count PAGE, pages, who");

    let mut lines = stdin_lines();
    loop {
        tokio::select! {
            line = lines.recv() => match line {
                Some(line) => run_command(&node, line.trim()).await,
                None => break,
            },
            // A node stops by itself rather than put data at risk; so must the application.
            Some(fault) = node.stopped() => return Err(fault.into()),
        }
    }
    node.shutdown().await?;
    Ok(())
}

/// With `peers` a majority bootstraps by itself, which suits one machine. On several machines set `identity`, and use
/// `NodeOptions::join` with `admin::init`: see docs/embedding.md.
fn member_config(id: u64) -> Result<NodeConfig, Box<dyn AnyError>> {
    let address = |id: u64| -> Result<SocketAddr, Box<dyn AnyError>> {
        Ok((Ipv4Addr::LOCALHOST, 7100 + u16::try_from(id)?).into())
    };
    let mut config = NodeConfig::new(id, format!("data/embedded/{id}"), address(id)?);
    config.peers =
        (1..=3).map(|id| Ok((id, address(id)?))).collect::<Result<BTreeMap<_, _>, Box<dyn AnyError>>>()?;
    Ok(config)
}

/// Standard input, line by line, without blocking the runtime.
fn stdin_lines() -> mpsc::Receiver<String> {
    let (sender, receiver) = mpsc::channel(16);
    std::thread::spawn(move || {
        for line in std::io::stdin().lock().lines().map_while(Result::ok) {
            if sender.blocking_send(line).is_err() {
                return;
            }
        }
    });
    receiver
}

/// One command. A failed call is reported and changes nothing else: the next one may succeed.
async fn run_command(node: &Node, line: &str) {
    let answer = match line.split_once(' ').unwrap_or((line, "")) {
        ("view", page) if !page.is_empty() => count_view(node, page).await,
        ("count", page) if !page.is_empty() => read_count(node, page).await,
        ("pages", "") => list_pages(node).await,
        ("who", "") => {
            Ok(node.leader().map_or("there is no leader".into(), |leader| format!("node {leader} leads")))
        }
        ("", "") => return,
        _ => Ok("view PAGE, count PAGE, pages, who".into()),
    };
    match answer {
        Ok(words) => println!("{words}"),
        Err(Error::Unknown(_)) => println!("unknown: it may have counted or may still; `count` will tell"),
        Err(Error::SessionExpired) => println!("unknown: look whether it counted"),
        Err(error) => println!("not done: {error}"),
    }
}

/// Counts one view: reads the counter and swaps it for one more, until no other write came in between.
async fn count_view(node: &Node, page: &str) -> raftmap::Result<String> {
    let key = format!("{VIEWS}{page}");
    loop {
        let found = node.get(&key).await?;
        let views = parse_count(found.as_ref()) + 1;
        let version = found.map_or(0, |found| found.version);
        match resolve_unknown(node.compare_and_put(&key, version, views.to_string()).await).await? {
            Compared::Swapped { .. } => return Ok(format!("{page}: {views}")),
            Compared::Mismatch { .. } => {}
        }
    }
}

/// A write whose outcome is unknown is retried with its sequence number, so it counts once. To send the
/// swap again as a new request would find its own first attempt in the way and count twice.
async fn resolve_unknown(result: raftmap::Result<Compared>) -> raftmap::Result<Compared> {
    match result {
        Err(Error::Unknown(pending)) => {
            println!("no answer yet, asking again");
            pending.resolve(RESOLVE_TIMEOUT).await?.compared()
        }
        settled => settled,
    }
}

async fn read_count(node: &Node, page: &str) -> raftmap::Result<String> {
    let found = node.get(format!("{VIEWS}{page}")).await?;
    Ok(format!("{page}: {}", parse_count(found.as_ref())))
}

async fn list_pages(node: &Node) -> raftmap::Result<String> {
    let mut words = Vec::new();
    let mut rest = Some(Scan::prefix(VIEWS));
    while let Some(scan) = rest {
        let page = node.scan(scan.clone()).await?;
        for pair in &page.pairs {
            let name = String::from_utf8_lossy(pair.key.get(VIEWS.len()..).unwrap_or_default()).into_owned();
            words.push(format!("{name}: {}", String::from_utf8_lossy(&pair.value)));
        }
        rest = scan.next(&page);
    }
    Ok(words.join("\n"))
}

fn parse_count(found: Option<&Versioned>) -> u64 {
    found.and_then(|found| std::str::from_utf8(&found.value).ok()?.parse().ok()).unwrap_or(0)
}
