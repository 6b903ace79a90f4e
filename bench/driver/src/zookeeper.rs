//! ZooKeeper's lock recipe, in Curator's layout. The lease is the session timeout.

use std::time::Duration;

use anyhow::Result;
use zookeeper_client::{Acls, Client, CreateMode, Error, LockOptions, LockPrefix};

use crate::LockClient;

pub struct Session(Client);

fn folder(key: u32) -> String {
    format!("/lock-{key}")
}

impl LockClient for Session {
    type Guard = String;

    async fn connect(addresses: &[String], lease_ms: u64) -> Result<Self> {
        let connector = Client::connector().with_session_timeout(Duration::from_millis(lease_ms));
        Ok(Session(connector.connect(&addresses.join(",")).await?))
    }

    async fn acquire(&mut self, key: u32) -> Result<String> {
        let folder = folder(key);
        let parent = CreateMode::Persistent.with_acls(Acls::anyone_all());
        let options = LockOptions::new(Acls::anyone_all()).with_ancestor_options(parent)?;
        // Dropping it would release the lock in the background, where the release could not be timed.
        let lock = self.0.lock(LockPrefix::new_curator(&folder, "lock-")?, b"", options).await?;
        Ok(std::mem::ManuallyDrop::new(lock).lock_path().to_owned())
    }

    async fn release(&mut self, _: u32, path: String) -> Result<()> {
        Ok(self.0.delete(&path, None).await?)
    }

    async fn is_free(&mut self, key: u32) -> Result<bool> {
        match self.0.list_children(&folder(key)).await {
            Err(Error::NoNode) => Ok(true),
            children => Ok(children?.is_empty()),
        }
    }
}
