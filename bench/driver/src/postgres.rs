//! PostgreSQL's session-level advisory locks, through prepared statements. They have no lease.

use anyhow::{Result, ensure};
use tokio_postgres::{Client, NoTls, Statement};

use crate::LockClient;

pub struct AdvisoryLocks {
    client: Client,
    lock: Statement,
    unlock: Statement,
}

impl LockClient for AdvisoryLocks {
    type Guard = ();

    async fn connect(addresses: &[String], _: u64) -> Result<Self> {
        let (client, connection) =
            tokio_postgres::connect(&format!("postgresql://bench@{}/postgres", addresses[0]), NoTls).await?;
        tokio::task::spawn_local(connection);
        let lock = client.prepare("SELECT pg_advisory_lock($1)").await?;
        let unlock = client.prepare("SELECT pg_advisory_unlock($1)").await?;
        Ok(AdvisoryLocks { client, lock, unlock })
    }

    async fn acquire(&mut self, key: u32) -> Result<()> {
        self.client.execute(&self.lock, &[&i64::from(key)]).await?;
        Ok(())
    }

    async fn release(&mut self, key: u32, (): ()) -> Result<()> {
        ensure!(self.client.query_one(&self.unlock, &[&i64::from(key)]).await?.get::<_, bool>(0), "the lock was lost");
        Ok(())
    }

    async fn is_free(&mut self, key: u32) -> Result<bool> {
        Ok(self.client.query_one("SELECT pg_try_advisory_lock($1)", &[&i64::from(key)]).await?.get(0))
    }
}
