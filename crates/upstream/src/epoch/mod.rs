//! A master's *epoch* is a period in which it cannot have lost writes. Lock scripts are sent only to an epoch that this node has opened,
//! which it does after all nodes have restored their leases there.

mod gate;
mod identity;
mod signal;
mod slots;
mod start_waits;
mod write_epoch;

pub use gate::{AdmissionError, Epoch, EpochGate};
pub use identity::{MasterIdentity, ReplicationHistory};
pub use signal::SignalListener;
pub use slots::{Poll, SlotGate, SlotState, SlotTable, Version};
pub use start_waits::{StartWait, StartWaits};
pub use write_epoch::WriteEpoch;
