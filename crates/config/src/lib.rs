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
mod settings;
mod suggest;
mod syntax;
pub mod text_file;
mod tree;
pub mod units;
pub mod url;
mod values;

pub use dump::{dump, dump_defaults};
pub use files::{read_acl, read_acl_source};
pub(crate) use keys::{ReloadPolicy, SettingSpec};
pub use live::{ConfigChanges, LiveConfig, changes};
pub use load::sources::{CONNECT_VARIABLE, CliFlags, ConfigSources};
pub use load::{LoadedConfig, load, load_partial};
pub use lockgate_core::locks::victim::VictimPolicy as VictimConfig;
pub use networks::Networks;
pub use settings::{
    AclConfig, AuditConfig, Config, HealthConfig, KEYS, LimitsConfig, LinksConfig, ListenerTlsConfig, LogConfig,
    NodesConfig, RULE_KEYS, RuleConfig, ScriptConfig, UpstreamTlsConfig, UserLimitsConfig,
};

pub use tree::{ConfigProblem, Origin};
pub use units::{ByteSize, Percent};
pub use values::{
    AclLines, AuditFailurePolicy, ClientAuth, ClientUserField, DeadlockModeConfig, FileMode, LogFormat, LogLevel, Mode,
    UnavailablePolicy, UpstreamAuth,
};
