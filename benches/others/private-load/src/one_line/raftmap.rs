//! The smallest program with a durable write. Only its build is measured.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    raftmap::blocking::Map::open("data")?.put("key", "value")?;
    Ok(())
}
