//! The path of a lock call. `admission` decides whether it may run; `acquire`, `acquire_all`, `set_nx` and `batch` are its entry points;
//! `waiter` takes it through its queue in `shards`; `grants` confirms and records the result. `release` and `update` act on held locks.

pub mod acquire;
pub mod acquire_all;
pub mod admission;
pub mod batch;
pub mod grants;
pub mod ids;
pub mod plain;
pub mod queue_driver;
pub mod release;
pub mod set_nx;
pub mod set_nx_request;
pub mod shards;
pub mod stop_waiting;
pub mod update;
pub mod waiter;
