//! A user store with a unique index and consistent pages, without async and without a server.
//!
//! `cargo run --example users`

#![allow(clippy::print_stdout, reason = "an example prints")]

use raftmap::blocking::{Map, TypedSnapshot};
use raftmap::typed::TypedError;

#[derive(Debug, serde::Serialize, serde::Deserialize)]
struct User {
    name: String,
    email: String,
}

/// Creates or updates a user. Returns false if another user has the address.
fn save(map: &Map, id: u64, user: &User) -> Result<bool, TypedError> {
    let (users, by_email) = (map.typed::<u64, User>("users"), map.typed::<String, u64>("emails"));
    map.transact(|t| {
        let (users, by_email) = (users.during(t), by_email.during(t));
        if by_email.get(&user.email)?.is_some_and(|owner| owner != id) {
            return Ok(false);
        }
        if let Some(old) = users.get(&id)? {
            by_email.delete(&old.email);
        }
        by_email.put(&user.email, &id)?;
        users.put(&id, user).map(|()| true)
    })
}

/// Two users from the id `first` on. All pages of one snapshot show the same state.
fn page(users: &TypedSnapshot<u64, User>, first: u64) -> Result<Vec<(u64, User)>, TypedError> {
    users.range(first..).take(2).collect()
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let map = Map::open(dir.path())?;
    let user = |name: &str, email: &str| User { name: name.into(), email: format!("{email}@example.org") };
    for (id, (name, email)) in (1..).zip([("Ada", "ada"), ("Bob", "bob"), ("Adam", "ada"), ("Cy", "cy")]) {
        println!("{name} saved: {}", save(&map, id, &user(name, email))?);
    }

    let users = map.typed("users").snapshot()?;
    println!("first page: {:?}", page(&users, 0)?);
    save(&map, 5, &user("Di", "di"))?; // not in the snapshot
    println!("second page: {:?}", page(&users, 3)?);
    println!("{} users", users.count(..)?);
    Ok(())
}
