//! The smallest program with a durable write. Only its build is measured.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let database = fjall::Database::builder("data").open()?;
    let map = database.keyspace("map", fjall::KeyspaceCreateOptions::default)?;
    let mut batch = database.batch().durability(Some(fjall::PersistMode::SyncData));
    batch.insert(&map, "key", "value");
    Ok(batch.commit()?)
}
