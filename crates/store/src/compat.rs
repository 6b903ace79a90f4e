//! Old paths, kept until their users have switched to `Store::fences`, `Store::nodes` and `Store::client_keys`.

use std::ops::Deref;

use crate::nodes::NodeStore;
use crate::quorum::ClientKeys;
use crate::{FenceAllocator, Refusal, Store};

pub const PROVISIONAL_META: &[u8] = b"lockgate:bridge";

impl Deref for Store {
    type Target = ClientKeys;
    fn deref(&self) -> &ClientKeys {
        self.client_keys()
    }
}

impl Deref for ClientKeys {
    type Target = NodeStore;
    fn deref(&self) -> &NodeStore {
        &self.compat
    }
}

impl Deref for NodeStore {
    type Target = FenceAllocator;
    fn deref(&self) -> &FenceAllocator {
        self.runner.fences()
    }
}

impl Deref for Refusal {
    type Target = str;
    fn deref(&self) -> &str {
        self.line()
    }
}
