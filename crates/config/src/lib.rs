//! The configuration. Flags override the environment, which overrides the TOML file. Everything is validated before startup.
//!
//! [`Config`] is the validated result. To add a setting, declare it in `settings.rs`: parsing, `config dump`, reloading, its
//! environment variable and suggestions for misspelt keys follow from that.

mod dump;
mod files;
mod keys;
mod live;
mod load;
mod networks;
pub mod owner_pointer;
mod password_source;
mod settings;
mod suggest;
mod syntax;
pub mod text_file;
mod tree;
pub mod units;
pub mod url;
mod values;

pub use dump::{dump_config, dump_defaults};
pub use files::{read_normalized_acl, read_raw_acl_file};
pub(crate) use keys::{ReloadPolicy, SettingSpec};
pub use live::{ConfigChanges, LiveConfig, SetError, diff_configs};
pub use load::sources::{CONNECT_URL_ENV_VAR, CliFlags, ConfigSources};
pub use load::{LoadedConfig, load, load_despite_errors, load_for_subcommand};
pub use lockgate_core::locks::victim::VictimPolicy as VictimConfig;
pub use networks::IpNetworkSet;
pub use password_source::{PasswordError, PasswordSource};
pub use settings::{
    AclConfig, AuditConfig, Config, FailoverConfig, GUARDED_MAX_TTL, HealthConfig, HistoryConfig, KEYS,
    LOCK_RULE_SETTINGS, LimitsConfig, LinksConfig, ListenerTlsConfig, LogConfig, NodesConfig, RuleConfig, ScriptConfig,
    TerraformConfig, UpstreamTlsConfig, UserLimitsConfig,
};

pub use tree::{ConfigProblem, SettingOrigin};
pub use units::{ByteSize, Percent, WaitLimit};
pub use values::{
    AclLines, AuditFailurePolicy, CertUserField, ClientCertPolicy, CommandLine, DeadlockModeConfig, FileMode,
    LogFormat, LogLevel, Mode, NodeSecrets, RuleReclaim, UnavailablePolicy, UpstreamAuth,
};
