//! The flags and environment variables from which the configuration is loaded.

use std::collections::HashMap;
use std::path::PathBuf;

/// Names the configuration file if `--config` is not given.
pub(super) const CONFIG_FILE_ENV_VAR: &str = "LOCKGATE_CONFIG";
/// The environment variable that holds the URL of the Lockgate to which subcommands connect.
pub const CONNECT_URL_ENV_VAR: &str = "LOCKGATE_CONNECT";

/// The command line flags that affect the configuration. `None` means that the flag was not given.
#[derive(Clone, Debug, Default)]
pub struct CliFlags {
    pub config: Option<PathBuf>,
    pub listen: Option<String>,
    pub admin: Option<String>,
    pub upstream: Option<String>,
    pub default_db: Option<String>,
    /// The patterns of `--fair`.
    pub fair: Vec<String>,
}

#[derive(Clone, Debug, Default)]
pub struct ConfigSources {
    pub flags: CliFlags,
    /// The whole environment, because `${VAR}` may name any variable.
    pub environment: HashMap<String, String>,
    /// The variables whose values are not valid UTF-8. They are missing from `environment`.
    pub non_utf8_variables: Vec<String>,
}

impl ConfigSources {
    /// Combines the flags with this process's environment.
    pub fn with_process_env(flags: CliFlags) -> Self {
        let mut sources = ConfigSources { flags, ..ConfigSources::default() };
        for (name, value) in std::env::vars_os() {
            let name = name.to_string_lossy().into_owned();
            match value.into_string() {
                Ok(value) => _ = sources.environment.insert(name, value),
                Err(_) => sources.non_utf8_variables.push(name),
            }
        }
        sources
    }

    /// Reads an environment variable. An empty one counts as unset, because Compose files often leave variables empty.
    pub fn env_var(&self, name: &str) -> Option<&str> {
        self.environment.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }
}
