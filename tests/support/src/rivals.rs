//! Writes that conflict with a transaction, made from its body, which may not use the map itself.

use raftmap::Clerk;

/// Awaits the `write` of a clone of `map` in a task of its own.
pub async fn in_other_task<F>(map: &Clerk, write: impl FnOnce(Clerk) -> F) -> F::Output
where
    F: Future<Output: Send> + Send + 'static,
{
    tokio::spawn(write(map.clone())).await.unwrap()
}

pub fn on_other_thread<T: Send>(write: impl FnOnce() -> T + Send) -> T {
    // A thread that is exiting cannot park, as the end of the scope might.
    std::thread::scope(|scope| scope.spawn(write).join().unwrap())
}
