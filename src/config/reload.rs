//! Compares configurations on SIGHUP: some changes apply immediately, and the others need a restart.

use super::Config;
use super::keys::{Applies, KEYS};

/// The keys in which two configurations differ.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// Changed keys that apply immediately.
    pub at_run_time: Vec<&'static str>,
    /// Changed keys that need a restart.
    pub after_restart: Vec<&'static str>,
}

/// Compares the running configuration with a reloaded one.
pub fn changes(running: &Config, wanted: &Config) -> Changes {
    let mut changes = Changes::default();
    if running.lock_keys != wanted.lock_keys {
        changes.at_run_time.push("lock_keys");
    }
    if running.acl.limits != wanted.acl.limits {
        changes.at_run_time.push("acl.limits");
    }
    if running.lock_scripts != wanted.lock_scripts {
        changes.at_run_time.push("lock_scripts");
    }
    for key in KEYS.iter().filter(|key| !(key.same)(running, wanted)) {
        match key.applies {
            Applies::AtRunTime | Applies::WithReload => changes.at_run_time.push(key.name),
            Applies::AtStart => changes.after_restart.push(key.name),
            Applies::Later => {}
        }
    }
    changes
}
