//! The clients of the measurements in which the caller kills a process.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use serde_json::json;

use crate::{LockClient, read_line, split_addresses};

/// A key that no load uses.
const HELD_KEY: u32 = u32::MAX;
const NEW_LOCK_INTERVAL: Duration = Duration::from_millis(5);
/// A proxy learns of a failover a moment after the servers.
const DISCOVERY_TIME: Duration = Duration::from_secs(5);

pub async fn hold<C: LockClient>(addresses: &[String], lease_ms: u64) -> Result<()> {
    let mut client = C::connect(addresses, lease_ms).await?;
    println!("connected");
    let _guard = client.acquire(HELD_KEY).await?;
    println!("granted");
    std::future::pending().await
}

pub async fn survive<C: LockClient>(addresses: &[String], lease_ms: u64) -> Result<()> {
    let mut holder = C::connect(addresses, lease_ms).await?;
    let mut held = Vec::new();
    println!("connected");
    let acquire = async {
        for key in 0..=u32::MAX {
            // Calls fail during the failover. Only those that were answered count.
            held.extend(holder.acquire(key).await.ok().map(|guard| (key, guard)));
            tokio::time::sleep(NEW_LOCK_INTERVAL).await;
        }
    };
    let line = tokio::select! {
        line = read_line() => Some(line?),
        () = acquire => None,
    };
    let mut rival = C::connect(&split_addresses(&line.context("no addresses were given")?), lease_ms).await?;
    let mut lost = 0;
    let failed_over_at = Instant::now();
    for (key, _) in &held {
        lost += loop {
            match rival.is_free(*key).await {
                Err(_) if failed_over_at.elapsed() < DISCOVERY_TIME => tokio::time::sleep(NEW_LOCK_INTERVAL).await,
                is_free => break usize::from(is_free?),
            }
        };
    }
    println!("{}", json!({"held": held.len(), "lost": lost}));
    Ok(())
}
