//! The last release's client as a program. `tests/released/build` compiles it against that release's library.
//!
//! ```text
//! client IDENTITY KEY SERVER…        runs until standard input ends, then prints how many numbers it appended
//! ```

mod workload;
mod writes;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let [identity, key, servers @ ..] = &std::env::args().skip(1).collect::<Vec<_>>()[..] else {
        return Err("client IDENTITY KEY SERVER…".into());
    };
    let servers = servers.iter().map(|server| server.parse()).collect::<Result<Vec<_>, _>>()?;
    let options = raftmap::ConnectOptions { identity: Some(identity.into()) };
    let (ended, end) = tokio::sync::oneshot::channel();
    // Not a blocking task: the runtime would wait for it, and a failed workload would not end the process.
    std::thread::spawn(|| ended.send(std::io::copy(&mut std::io::stdin(), &mut std::io::sink())));
    println!("{}", workload::run(raftmap::Clerk::connect(&servers, &options)?, key.clone(), end).await?);
    Ok(())
}
