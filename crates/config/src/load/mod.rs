//! Merges the file, the environment and the flags into a validated [`Config`], or returns every problem with its location and fix.

mod diagnostics;
pub(crate) mod reader;
mod rule_index;
mod rules;
pub(crate) mod sources;
pub(crate) mod validate;
mod warnings;

use std::collections::HashMap;
use std::path::PathBuf;

use self::diagnostics::Diagnostics;
use self::sources::{CONFIG_FILE_ENV_VAR, ConfigSources};
use crate::{Config, ConfigProblem, SettingOrigin};

/// A validated configuration, with the origins of its values and any warnings.
#[derive(Clone, Debug)]
pub struct LoadedConfig {
    pub config: Config,
    /// The configuration file that was read, if any.
    pub file: Option<PathBuf>,
    /// The file position, variable or flag that set each setting. Settings left at their default are absent.
    pub origins: HashMap<&'static str, SettingOrigin>,
    /// Warnings about settings that are valid but probably unintended.
    pub warnings: Vec<String>,
}

impl LoadedConfig {
    /// Builds an error about the setting `key`, together with the place where the user set it.
    pub fn problem_for_key(&self, key: &str, message: String) -> ConfigProblem {
        ConfigProblem::new(self.origins.get(key), key, message)
    }
}

/// Loads and validates the configuration. Reports all problems, not only the first.
pub fn load(sources: &ConfigSources) -> Result<LoadedConfig, Vec<ConfigProblem>> {
    let (loaded, problems) = load_despite_errors(sources);
    if problems.is_empty() { Ok(loaded) } else { Err(problems) }
}

/// Like [`load`], for a subcommand. It starts no client in any database, so it does not need `default_db`.
pub fn load_for_subcommand(sources: &ConfigSources) -> Result<LoadedConfig, Vec<ConfigProblem>> {
    let (loaded, problems) = load_with_check(sources, |_, _| {});
    if problems.is_empty() { Ok(loaded) } else { Err(problems) }
}

/// Like [`load`], but also returns the configuration if it has errors. Invalid settings keep their defaults.
pub fn load_despite_errors(sources: &ConfigSources) -> (LoadedConfig, Vec<ConfigProblem>) {
    load_with_check(sources, validate::check_default_db)
}

fn load_with_check(
    sources: &ConfigSources,
    check: fn(&Config, &mut Diagnostics),
) -> (LoadedConfig, Vec<ConfigProblem>) {
    let file = sources.flags.config.clone().or_else(|| sources.env_var(CONFIG_FILE_ENV_VAR).map(PathBuf::from));
    let (mut config, mut diagnostics) = reader::read_all_sources(file.as_deref(), sources);
    validate::validate(&mut config, &mut diagnostics);
    check(&config, &mut diagnostics);
    warnings::add_warnings(&config, &mut diagnostics);
    let Diagnostics { origins, problems, warnings, .. } = diagnostics;
    (LoadedConfig { config, file, origins, warnings }, problems)
}
