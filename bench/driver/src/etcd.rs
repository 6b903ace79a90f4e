//! etcd's lock service, with one lease for each client.

use std::time::Duration;

use anyhow::Result;
use etcd_client::{Client, GetOptions, LockOptions};

use crate::LockClient;

pub struct Session {
    client: Client,
    lease: i64,
}

impl LockClient for Session {
    type Guard = Vec<u8>;

    async fn connect(addresses: &[String], lease_ms: u64) -> Result<Self> {
        let mut client = Client::connect(addresses, None).await?;
        let lease = client.lease_grant(i64::try_from(lease_ms / 1000)?, None).await?.id();
        let (mut keeper, mut replies) = client.lease_keep_alive(lease).await?;
        tokio::task::spawn_local(async move {
            while keeper.keep_alive().await.is_ok() && replies.message().await.is_ok() {
                tokio::time::sleep(Duration::from_millis(lease_ms / 3)).await;
            }
        });
        Ok(Session { client, lease })
    }

    async fn acquire(&mut self, key: u32) -> Result<Vec<u8>> {
        let options = LockOptions::new().with_lease(self.lease);
        Ok(self.client.lock(format!("lock:{key}"), Some(options)).await?.key().to_vec())
    }

    async fn release(&mut self, _: u32, entry: Vec<u8>) -> Result<()> {
        self.client.unlock(entry).await?;
        Ok(())
    }

    async fn is_free(&mut self, key: u32) -> Result<bool> {
        let options = GetOptions::new().with_prefix().with_count_only();
        Ok(self.client.get(format!("lock:{key}/"), Some(options)).await?.count() == 0)
    }
}
