//! What loading has found besides the values: where they were set, and what is wrong with them.

use std::collections::HashMap;

use crate::{ConfigProblem, Origin};

#[derive(Default)]
pub(super) struct Diagnostics {
    /// The origin of each key that was set explicitly.
    pub origins: HashMap<&'static str, Origin>,
    /// The source location of each `lock_keys` rule.
    pub rule_origins: Vec<Origin>,
    /// Options of the upstream URL that have no effect.
    pub ignored_options: Vec<&'static str>,
    pub problems: Vec<ConfigProblem>,
    pub warnings: Vec<String>,
}

impl Diagnostics {
    /// Adds a problem, located where `key` was set.
    pub fn reject(&mut self, key: &str, message: impl Into<String>) {
        self.problems.push(ConfigProblem::new(self.origins.get(key), key, message.into()));
    }

    pub fn reject_at(&mut self, origin: &Origin, key: &str, message: impl Into<String>) {
        self.problems.push(ConfigProblem::new(Some(origin), key, message.into()));
    }

    /// Adds a problem with a whole file or variable.
    pub fn reject_source(&mut self, origin: Origin, message: String) {
        self.problems.push(ConfigProblem { origin, key: None, message });
    }
}
