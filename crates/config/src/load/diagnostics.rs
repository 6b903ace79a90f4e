//! Collects errors, warnings and the source location of each setting while the configuration is loaded.

use std::collections::HashMap;

use crate::{ConfigProblem, SettingOrigin};

#[derive(Default)]
pub(super) struct Diagnostics {
    /// The file position, variable or flag that set each setting. Settings left at their default are absent.
    pub origins: HashMap<&'static str, SettingOrigin>,
    /// The source location of each `lock_keys` rule.
    pub lock_rule_origins: Vec<SettingOrigin>,
    /// Options of the upstream URL that have no effect.
    pub ignored_url_options: Vec<&'static str>,
    pub problems: Vec<ConfigProblem>,
    pub warnings: Vec<String>,
}

impl Diagnostics {
    /// Records an error in the setting `key`, together with the place where the user set it.
    pub fn add_error(&mut self, key: &str, message: impl Into<String>) {
        self.problems.push(ConfigProblem::new(self.origins.get(key), key, message.into()));
    }

    pub fn add_error_at(&mut self, origin: &SettingOrigin, key: &str, message: impl Into<String>) {
        self.problems.push(ConfigProblem::new(Some(origin), key, message.into()));
    }

    /// Records an error that concerns a whole file or environment variable rather than one setting.
    pub fn add_source_error(&mut self, origin: SettingOrigin, message: String) {
        self.problems.push(ConfigProblem { origin, key: None, message });
    }
}
