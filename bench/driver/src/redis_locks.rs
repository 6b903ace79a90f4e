//! The clients that speak the Redis protocol.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::future::{join_all, try_join_all};
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, Script, cmd};

use crate::LockClient;

const WAIT_MS: u64 = 120_000;
/// A refused `SET NX` is retried after 10 ms on average. redis-py waits 100 ms, and most Redlock libraries 200 ms.
const RETRY_MS: std::ops::RangeInclusive<u64> = 5..=15;
const COMPARE_AND_DELETE: &str =
    "if redis.call('get',KEYS[1]) == ARGV[1] then return redis.call('del',KEYS[1]) else return 0 end";

async fn open(address: &String) -> Result<MultiplexedConnection> {
    let config = AsyncConnectionConfig::new().set_response_timeout(None).set_connection_timeout(None);
    Ok(redis::Client::open(format!("redis://{address}"))?.get_multiplexed_async_connection_with_config(&config).await?)
}

/// Gives the nodes to new clients in turn.
fn next_node(addresses: &[String]) -> Result<&String> {
    static CLIENTS: AtomicUsize = AtomicUsize::new(0);
    addresses.iter().cycle().nth(CLIENTS.fetch_add(1, Ordering::Relaxed)).context("no address")
}

fn key_name(key: u32) -> String {
    format!("lock:{key}")
}

fn new_token() -> String {
    format!("{:032x}", fastrand::u128(..))
}

pub struct Lockgate {
    connection: MultiplexedConnection,
    owner: String,
    lease_ms: u64,
}

impl Lockgate {
    async fn request(&mut self, key: u32, wait_ms: u64) -> Result<Option<u64>> {
        let mut command = cmd("LOCK.ACQUIRE");
        command.arg(key_name(key)).arg(&self.owner).arg("TTL").arg(self.lease_ms).arg("WAIT").arg(wait_ms);
        Ok(command.query_async(&mut self.connection).await?)
    }
}

impl LockClient for Lockgate {
    type Guard = ();

    async fn connect(addresses: &[String], lease_ms: u64) -> Result<Self> {
        Ok(Lockgate { connection: open(next_node(addresses)?).await?, owner: new_token(), lease_ms })
    }

    async fn acquire(&mut self, key: u32) -> Result<()> {
        self.request(key, WAIT_MS).await?.map(drop).context("the wait has ended without the lock")
    }

    async fn release(&mut self, key: u32, (): ()) -> Result<()> {
        let reply: i64 =
            cmd("LOCK.RELEASE").arg(key_name(key)).arg(&self.owner).query_async(&mut self.connection).await?;
        ensure!(reply == 1, "the release returned {reply}");
        Ok(())
    }

    async fn is_free(&mut self, key: u32) -> Result<bool> {
        Ok(self.request(key, 0).await?.is_some())
    }
}

/// The usual Redis lock: through one of the addresses, or as Redlock on all of them.
pub struct SetNx<const IS_REDLOCK: bool> {
    masters: Vec<MultiplexedConnection>,
    release_script: Script,
    lease_ms: u64,
}

impl<const IS_REDLOCK: bool> SetNx<IS_REDLOCK> {
    async fn attempt(&mut self, key: u32, token: &str) -> Result<bool> {
        let mut command = cmd("SET");
        command.arg(key_name(key)).arg(token).arg("NX").arg("PX").arg(self.lease_ms);
        let replies = join_all(self.masters.iter_mut().map(|master| command.query_async::<bool>(master))).await;
        let votes = replies.iter().filter(|reply| matches!(reply, Ok(true))).count();
        let majority = replies.len() / 2 + 1;
        ensure!(replies.iter().flatten().count() >= majority, "no majority has answered: {replies:?}");
        if (1..majority).contains(&votes) {
            self.delete(key, token).await;
        }
        Ok(votes >= majority)
    }

    /// Returns on how many masters the key was deleted.
    async fn delete(&mut self, key: u32, token: &str) -> usize {
        let mut call = self.release_script.key(key_name(key));
        call.arg(token);
        join_all(self.masters.iter_mut().map(|master| call.invoke_async::<usize>(master))).await.iter().flatten().sum()
    }
}

impl<const IS_REDLOCK: bool> LockClient for SetNx<IS_REDLOCK> {
    type Guard = String;

    async fn connect(addresses: &[String], lease_ms: u64) -> Result<Self> {
        let addresses = if IS_REDLOCK { addresses } else { std::slice::from_ref(next_node(addresses)?) };
        let masters = try_join_all(addresses.iter().map(open)).await?;
        Ok(SetNx { masters, release_script: Script::new(COMPARE_AND_DELETE), lease_ms })
    }

    async fn acquire(&mut self, key: u32) -> Result<String> {
        let token = new_token();
        while !self.attempt(key, &token).await? {
            tokio::time::sleep(Duration::from_millis(fastrand::u64(RETRY_MS))).await;
        }
        Ok(token)
    }

    async fn release(&mut self, key: u32, token: String) -> Result<()> {
        ensure!(self.delete(key, &token).await > self.masters.len() / 2, "the lock was lost");
        Ok(())
    }

    async fn is_free(&mut self, key: u32) -> Result<bool> {
        self.attempt(key, &new_token()).await
    }
}
