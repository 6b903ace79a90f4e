//! Collects errors, warnings and the source location of each setting while the configuration is loaded.

use std::collections::HashMap;

use crate::{ConfigProblem, Origin};

#[derive(Default)]
pub(super) struct Diagnostics {
    /// The file position, variable or flag that set each setting. Settings left at their default are absent.
    pub origins: HashMap<&'static str, Origin>,
    /// The source location of each `lock_keys` rule.
    pub rule_origins: Vec<Origin>,
    /// Options of the upstream URL that have no effect.
    pub ignored_options: Vec<&'static str>,
    pub problems: Vec<ConfigProblem>,
    pub warnings: Vec<String>,
}

impl Diagnostics {
    /// Records an error in the setting `key`, together with the place where the user set it.
    pub fn reject(&mut self, key: &str, message: impl Into<String>) {
        self.problems.push(ConfigProblem::new(self.origins.get(key), key, message.into()));
    }

    pub fn reject_at(&mut self, origin: &Origin, key: &str, message: impl Into<String>) {
        self.problems.push(ConfigProblem::new(Some(origin), key, message.into()));
    }

    /// Records an error that concerns a whole file or environment variable rather than one setting.
    pub fn reject_source(&mut self, origin: Origin, message: String) {
        self.problems.push(ConfigProblem { origin, key: None, message });
    }
}
