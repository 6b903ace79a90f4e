//! Compares configurations on SIGHUP: some changes apply immediately, and the others need a restart.

use super::Config;
use super::keys::{Applies, KEYS};

/// The keys in which two configurations differ.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ConfigChanges {
    /// Changed keys that apply immediately.
    pub applied_now: Vec<&'static str>,
    /// Changed keys that need a restart.
    pub need_restart: Vec<&'static str>,
}

pub fn changes(running: &Config, reloaded: &Config) -> ConfigChanges {
    let mut changes = ConfigChanges::default();
    if running.lock_keys != reloaded.lock_keys {
        changes.applied_now.push("lock_keys");
    }
    if running.acl.limits != reloaded.acl.limits {
        changes.applied_now.push("acl.limits");
    }
    if running.lock_scripts != reloaded.lock_scripts {
        changes.applied_now.push("lock_scripts");
    }
    for key in KEYS.iter().filter(|key| !(key.is_equal)(running, reloaded)) {
        match key.applies {
            Applies::AtRunTime | Applies::WithReload => changes.applied_now.push(key.name),
            Applies::AtStart => changes.need_restart.push(key.name),
            Applies::Later => {}
        }
    }
    changes
}
