//! The smallest program with a durable write. Only its build is measured.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let database = redb::Database::create("data")?;
    let transaction = database.begin_write()?;
    transaction.open_table(redb::TableDefinition::<&str, &str>::new("map"))?.insert("key", "value")?;
    Ok(transaction.commit()?)
}
