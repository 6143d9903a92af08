//! A user store with two secondary indexes and consistent pages, without async and without a server.
//!
//! An index is a typed map of its own, which changes in the same transaction as the users. A unique index takes the indexed value
//! to an id. Any other index has both in its key, and is read by the key's first part.
//!
//! `cargo run --example users`

#![allow(clippy::print_stdout, reason = "an example prints")]

use raftmap::blocking::{Attempt, Map, TypedMap, TypedSnapshot};
use raftmap::typed::TypedError;

/// One user. No two have the same email address.
#[derive(Debug, serde::Serialize, serde::Deserialize)]
pub struct User {
    name: String,
    email: String,
    city: String,
}

impl User {
    /// A user with an address at example.org.
    pub fn new(name: &str, mailbox: &str, city: &str) -> Self {
        Self { name: name.into(), email: format!("{mailbox}@example.org"), city: city.into() }
    }
}

/// The users by id, and their indexes.
pub struct Store {
    map: Map,
    users: TypedMap<u64, User>,
    by_email: TypedMap<String, u64>,
    by_city: TypedMap<(String, u64), ()>,
}

impl Store {
    /// The store in `map`.
    pub fn new(map: Map) -> Self {
        Self { users: map.typed("users"), by_email: map.typed("emails"), by_city: map.typed("cities"), map }
    }

    /// Creates or updates a user. Returns false if another user has the address.
    pub fn save(&self, id: u64, user: &User) -> Result<bool, TypedError> {
        self.map.transact(|t| {
            if self.by_email.during(t).get(&user.email)?.is_some_and(|owner| owner != id) {
                return Ok(false);
            }
            self.remove_during(t, id)?;
            self.users.during(t).put(&id, user)?;
            self.by_email.during(t).put(&user.email, &id)?;
            self.by_city.during(t).put(&(user.city.clone(), id), &())?;
            Ok(true)
        })
    }

    /// Removes a user, if there is one with this id.
    pub fn remove(&self, id: u64) -> Result<(), TypedError> {
        self.map.transact(|t| self.remove_during(t, id))
    }

    /// Only the stored user tells which entries the indexes have. If it changes meanwhile, the transaction runs again.
    fn remove_during(&self, t: &Attempt, id: u64) -> Result<(), TypedError> {
        if let Some(old) = self.users.during(t).get(&id)? {
            self.users.during(t).delete(&id);
            self.by_email.during(t).delete(&old.email);
            self.by_city.during(t).delete(&(old.city, id));
        }
        Ok(())
    }

    /// The names of a city's users. Both maps are read in one snapshot, so no user moves between the two reads.
    pub fn names_in(&self, city: &str) -> Result<Vec<String>, TypedError> {
        let snapshot = self.map.snapshot()?;
        let mut names = Vec::new();
        for entry in self.by_city.at(&snapshot).within(&city.into()).range(..) {
            let (id, ()) = entry?;
            names.extend(self.users.at(&snapshot).get(&id)?.map(|user| user.name));
        }
        Ok(names)
    }
}

/// Two users from the id `first` on. All pages of one snapshot show the same state.
fn page(users: &TypedSnapshot<u64, User>, first: u64) -> Result<Vec<(u64, User)>, TypedError> {
    users.range(first..).take(2).collect()
}

fn main() -> raftmap::Result<()> {
    let dir = tempfile::tempdir()?;
    let store = Store::new(Map::open(dir.path())?);
    let people =
        [("Ada", "ada", "York"), ("Bob", "bob", "Bath"), ("Adam", "ada", "York"), ("Cy", "cy", "York")];
    for (id, (name, mailbox, city)) in (1..).zip(people) {
        println!("{name} saved: {}", store.save(id, &User::new(name, mailbox, city))?);
    }

    let users = store.users.snapshot()?;
    println!("first page: {:?}", page(&users, 0)?);
    store.save(5, &User::new("Di", "di", "Yorktown"))?; // not in the snapshot
    println!("second page: {:?}", page(&users, 3)?);
    println!("{} users", users.count(..)?);

    store.save(2, &User::new("Bob", "bob", "York"))?;
    store.remove(1)?;
    println!("in York: {:?}, in Bath: {:?}", store.names_in("York")?, store.names_in("Bath")?);
    Ok(())
}
