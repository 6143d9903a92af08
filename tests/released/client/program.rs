//! The [worker] as a program, which `tests/released/build` compiles against the last release's library. It prints `open`, and then
//! answers each line of its standard input with one line.

mod features;
mod load;
mod worker;

fn main() {
    if let Err(error) = serve() {
        eprintln!("{}", raftmap::chain(&*error));
        std::process::exit(1);
    }
}

fn serve() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let args = Vec::from_iter(std::env::args().skip(1));
    let mut worker = worker::Worker::open(&Vec::from_iter(args.iter().map(String::as_str)))?;
    println!("open");

    for order in std::io::stdin().lines() {
        println!("{}", worker.obey(&order?)?);
    }
    Ok(())
}
