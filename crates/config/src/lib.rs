//! The configuration. Flags override the environment, which overrides the TOML file. Everything is validated before startup.
//!
//! [`Config`] is the validated result. The table in `keys` drives parsing, `config dump`, environment variable names and suggestions for
//! misspelt keys.

mod dump;
mod files;
mod keys;
mod live;
mod load;
mod networks;
mod reload;
mod sections;
mod setting;
mod suggest;
pub mod text_file;
pub mod tree;
pub mod units;
pub mod url;

pub use dump::{dump, dump_defaults};
pub use files::{read_acl, read_acl_source};
pub use keys::{Applies, KEYS, Key, RULE_KEYS, USER_LIMIT_KEYS};
pub use live::LiveConfig;
pub use load::sources::{CONNECT_VARIABLE, CliFlags, ConfigSources};
pub use load::{LoadedConfig, load, load_partial};
pub use networks::Networks;
pub use reload::{ConfigChanges, changes};
pub use sections::Config;
pub use sections::acl::{AclConfig, AclLines, UpstreamAuth, UserLimitsConfig};
pub use sections::connections::{FileMode, LimitsConfig, LinksConfig, NodesConfig, UnavailablePolicy};
pub use sections::locks::{
    DeadlockModeConfig, DeadlockSection, Mode, RuleConfig, ScriptConfig, ScriptReplyConfig, ScriptSha1, VictimConfig,
};
pub use sections::monitoring::{
    AuditConfig, AuditFailurePolicy, EventsConfig, HealthConfig, LogConfig, LogFormat, LogLevel,
};
pub use sections::tls::{ClientAuth, ClientUserField, ListenerTlsConfig, UpstreamTlsConfig};
pub use tree::{ConfigProblem, Origin};
pub use units::{ByteSize, Percent};
pub use url::Secret;
