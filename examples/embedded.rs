//! A page-view counter. Three processes, each with a member of the map inside; none of them is special.
//!
//! Make the cluster's secret, and start the program three times, each in a terminal of its own:
//!
//! ```text
//! cargo run -- cert new-cluster --out secret
//! cargo run --example embedded -- 1 --init
//! cargo run --example embedded -- 2
//! cargo run --example embedded -- 3
//! ```
//!
//! `--init` begins the cluster, and is needed only the first time. Then type at any of them:
//!
//! ```text
//! view /home       counts one view of the page
//! count /home      how many there were
//! pages            all pages with their counts
//! who              which process leads
//! ```
//!
//! Kill one with `kill -9` and go on at the others: no view is lost, and none counts twice. Start it again
//! with its id: it catches up from its directory, `data/embedded/<id>`. End of input (ctrl-D) stops
//! a process in order.

#![allow(clippy::print_stdout, reason = "it talks to whoever typed")]

use std::io::BufRead;
use std::time::Duration;

use raftmap::{Keys, Node};
use tokio::sync::mpsc;

const MEMBERS: [(u64, &str); 3] = [(1, "localhost:7101"), (2, "localhost:7102"), (3, "localhost:7103")];
/// How long the first start waits for the two other terminals.
const INIT_TIMEOUT: Duration = Duration::from_secs(600);
/// Counters are the keys below this prefix.
const VIEWS: &str = "views";

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let id = std::env::args().nth(1).and_then(|id| id.parse().ok());
    let id = id.ok_or("usage: cargo run --example embedded -- ID [--init], where ID is 1, 2 or 3")?;
    let node = Node::start_member(format!("data/embedded/{id}"), id, MEMBERS, "secret").await?;
    println!("node {id} runs");
    if std::env::args().any(|arg| arg == "--init") {
        node.init_cluster(INIT_TIMEOUT).await?;
    }
    while let Err(why) = node.wait_serving(Duration::from_secs(5)).await {
        println!("still waiting: {why}");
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
            Some(reason) = node.stop_reason() => return Err(reason.into()),
        }
    }
    node.shutdown().await?;
    Ok(())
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
        Err(error) if error.is_in_doubt() => println!("unknown: it may have counted; `count` will tell"),
        Err(error) => println!("not done: {error}"),
    }
}

/// `add` counts exactly once, however often the client has to send it.
async fn count_view(node: &Node, page: &str) -> raftmap::Result<String> {
    let views = node.within(VIEWS).add(page, 1).await?;
    Ok(format!("{page}: {views}"))
}

async fn read_count(node: &Node, page: &str) -> raftmap::Result<String> {
    let found = node.within(VIEWS).get(page).await?;
    let views = found.map_or("0".into(), |found| found.value);
    Ok(format!("{page}: {}", String::from_utf8_lossy(&views)))
}

async fn list_pages(node: &Node) -> raftmap::Result<String> {
    let mut lines = Vec::new();
    let mut pairs = node.within(VIEWS).pairs(Keys::all());
    while let Some(pair) = pairs.next().await.transpose()? {
        lines.push(format!(
            "{}: {}",
            String::from_utf8_lossy(&pair.key),
            String::from_utf8_lossy(&pair.value)
        ));
    }
    Ok(lines.join("\n"))
}
