//! `lockgate locks end-guard`.

use redis::Value;

use super::bulk_force::confirm;
use super::node::NodeLocks;
use crate::cli::health::NodeHealth;
use crate::cli::output::{CliResult, print};

const NO_GUARD: &str = "there is no restart guard\n";

pub(super) fn end_guard(node: &mut NodeLocks<'_>, is_confirmed: bool) -> CliResult {
    if !is_confirmed {
        let Some(guard) = NodeHealth::parse(&node.call(&[b"LOCK.HEALTH"])?).and_then(|health| health.guard) else {
            return print(NO_GUARD);
        };
        let question = format!(
            "{guard}\nIf a holder of such a lock still works, the lock can get a second one. End the restart guard?"
        );
        confirm(&question, "the restart guard goes on")?;
    }
    print(if node.call(&[b"LOCK.ENDGUARD"])? == Value::Int(0) { NO_GUARD } else { "the restart guard has ended\n" })
}
