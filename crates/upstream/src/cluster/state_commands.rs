//! The commands with which a client has set up its connection on all masters, such as `HIMPORT PREPARE`. A master keeps their effect
//! with the link, so each new link of that client repeats them. No I/O.

use std::cell::{Ref, RefCell};

use crate::links::upstream_info::UpstreamInfo;
use lockgate_acl::RequestPolicy;
use lockgate_resp::commands::ConnectionEffect;

const STATE_COMMANDS_MAX_BYTES: usize = 1 << 20;

/// Whether `argv` goes to all masters, and changes nothing but the state of the connection there.
pub(super) fn is_state_command(known: &UpstreamInfo, argv: &[&[u8]]) -> bool {
    let entry = argv.first().and_then(|name| known.table.find(name));
    entry.is_some_and(|entry| entry.effect == ConnectionEffect::PermanentState)
        && known.acl_catalog.find_command(argv).is_some_and(|command| {
            command.affects_only_connection
                && command.tips.request == Some(RequestPolicy::AllMasters)
                && command.accepts_arg_count(argv.len())
        })
}

/// In the order in which they last ran.
#[derive(Default)]
pub(super) struct StateCommands(RefCell<Vec<Vec<u8>>>);

impl StateCommands {
    /// Returns `false` if there is no room for `command`, so that a new link would lack its effect.
    #[must_use]
    pub(super) fn add(&self, command: &[u8]) -> bool {
        let mut commands = self.0.borrow_mut();
        commands.retain(|earlier| earlier != command);
        commands.push(command.to_vec());
        commands.iter().map(Vec::len).sum::<usize>() <= STATE_COMMANDS_MAX_BYTES
    }

    pub(super) fn clear(&self) {
        self.0.borrow_mut().clear();
    }

    pub(super) fn commands(&self) -> Ref<'_, Vec<Vec<u8>>> {
        self.0.borrow()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_command_counts_once_and_last() {
        let state = StateCommands::default();
        for command in ["prepare", "discard", "prepare"] {
            assert!(state.add(command.as_bytes()));
        }
        assert_eq!(*state.commands(), [b"discard", b"prepare"]);
        assert!(!state.add(&vec![0; STATE_COMMANDS_MAX_BYTES]));
    }
}
