//! Takes and releases a free lock in a loop, and prints the median time in µs. `bench/run package` runs it.
//!
//! Its arguments are `lockgate` or `rslock`, the URL of a node, and the number of locks.

use std::error::Error;
use std::time::{Duration, Instant};

use lockgate_client::Locks;
use rslock::LockManager;

const TTL: Duration = Duration::from_secs(30);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [library, url, count] = &arguments[..] else { return Err("usage: free_lock LIBRARY URL COUNT".into()) };
    let client = redis::Client::open(url.as_str())?;
    let locks = Locks::new(&client);
    let manager = LockManager::from_clients(vec![client]);
    let mut times = Vec::new();
    for number in 0..count.parse::<u32>()? {
        let key = format!("lock:{library}:{number}");
        let started_at = Instant::now();
        match library.as_str() {
            "lockgate" => locks.acquire(key).ttl(TTL).await?.release().await?,
            "rslock" => manager.unlock(&manager.lock(key.as_bytes(), TTL).await?).await,
            _ => return Err("the library must be lockgate or rslock".into()),
        }
        times.push(started_at.elapsed());
    }
    times.sort();
    println!("{}", times.get(times.len() / 2).ok_or("the count must be at least 1")?.as_secs_f64() * 1e6);
    Ok(())
}
