//! Who holds a lock. `reader` reads the key, in any type that a library uses, and `lookup` asks the nodes which client that is.

mod gone_clients;
mod lookup;
mod reader;

pub use lookup::{HolderLookup, HolderQuery, HolderReport};
pub use reader::{CollectionLock, LockAccess, LockReader, LockState};
