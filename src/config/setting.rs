//! Parses and formats configuration values: the [`Setting`] trait, implemented for each value type.

use std::path::PathBuf;
use std::time::Duration;

use super::tree::{TreeNode, TreeValue, parse_variable};
use super::units::{UnitError, parse_size, read_duration, show_duration, show_size};
use super::{
    AclLines, ByteSize, ClientAuth, ClientUser, DeadlockConfig, Digest, FileMode, LogFormat, LogLevel, Mode, Networks,
    OnFailure, Percent, Saying, Secret, UpstreamAuth, VictimConfig, WhenAway,
};
use crate::commands::lock_scripts::{ScriptSays, digest_of};
use crate::domain::{Level, Replicas};
use crate::text::{escape, escape_json};
use crate::url::webhook::Webhook;
use crate::url::{Address, Upstream};

/// A type that a configuration key can have.
pub(super) trait Setting: Sized + PartialEq {
    /// Parses a value. The error says what is wrong and what to write instead, as in "is a list; use …".
    fn read(value: &TreeValue) -> Result<Self, String>;
    /// Formats the value as TOML, with secrets masked.
    fn show(&self) -> String;
}

fn not_a(value: &TreeValue, write: &str) -> String {
    match value {
        TreeValue::Text(text) if text.is_empty() => format!("is empty; use {write}"),
        TreeValue::Text(text) => format!("invalid value '{text}'; use {write}"),
        TreeValue::Integer(number) => format!("invalid value {number}; use {write}"),
        other => format!("is {}; use {write}", other.kind()),
    }
}

const PEM_INSTEAD_OF_PATH: &str = "is the content of a PEM file; save it to a file, and give that file's path";

/// Whether `text` is PEM, plain or in base64.
fn is_pem(text: &str) -> bool {
    text.contains("-----BEGIN ") || text.starts_with("LS0tLS1CRUdJT")
}

fn number_or_text(value: &TreeValue) -> Option<String> {
    match value {
        TreeValue::Text(text) => Some(text.clone()),
        TreeValue::Integer(number) => Some(number.to_string()),
        _ => None,
    }
}

fn invalid_quantity(value: &TreeValue, error: UnitError, write: &str) -> String {
    match error {
        UnitError::Syntax => not_a(value, write),
        cause => format!("invalid value '{}': {cause}; use {write}", number_or_text(value).unwrap_or_default()),
    }
}

fn quoted(text: &str) -> String {
    if escape(text) == text {
        return toml::Value::String(text.to_owned()).to_string();
    }
    // A JSON string is also a TOML string. The TOML writer leaves C1 and bidirectional controls as they are.
    escape_json(&serde_json::Value::from(text).to_string())
}

/// Implements [`Setting`] for an enum whose values are case-insensitive keywords.
macro_rules! words {
    ($kind:ty, $write:literal, $($word:literal => $variant:expr),+) => {
        impl Setting for $kind {
            fn read(value: &TreeValue) -> Result<Self, String> {
                let TreeValue::Text(text) = value else { return Err(not_a(value, $write)) };
                match text.trim().to_ascii_lowercase().as_str() {
                    $($word => Ok($variant),)+
                    _ => Err(not_a(value, $write)),
                }
            }
            fn show(&self) -> String {
                $(if *self == $variant { return concat!('"', $word, '"').to_owned(); })+
                String::new()
            }
        }
    };
}

words!(Mode, "\"on\", \"shadow\" or \"off\"", "on" => Mode::On, "shadow" => Mode::Shadow, "off" => Mode::Off);
words!(DeadlockConfig, "\"detect\", \"prevent\" or \"off\"",
    "detect" => DeadlockConfig::Detect, "prevent" => DeadlockConfig::Prevent, "off" => DeadlockConfig::Off);
words!(VictimConfig, "\"lowest_priority\", \"youngest\", \"fewest_locks\" or \"requester\"",
    "lowest_priority" => VictimConfig::LowestPriority, "youngest" => VictimConfig::Youngest,
    "fewest_locks" => VictimConfig::FewestLocks, "requester" => VictimConfig::Requester);
words!(WhenAway, "\"close\" or \"error\"", "close" => WhenAway::Close, "error" => WhenAway::Error);
words!(ClientAuth, "\"required\" or \"optional\"",
    "required" => ClientAuth::Required, "optional" => ClientAuth::Optional);
words!(ClientUser, "\"none\", \"cn\" or \"san\"",
    "none" => ClientUser::None, "cn" => ClientUser::Cn, "san" => ClientUser::San);
words!(UpstreamAuth, "\"service\" or \"passthrough\"",
    "service" => UpstreamAuth::Service, "passthrough" => UpstreamAuth::Passthrough);
words!(OnFailure, "\"refuse\" or \"drop\"", "refuse" => OnFailure::Refuse, "drop" => OnFailure::Drop);
words!(LogFormat, "\"text\" or \"json\"", "text" => LogFormat::Text, "json" => LogFormat::Json);
words!(LogLevel, "\"error\", \"warn\", \"info\", \"debug\", \"trace\" or \"off\"",
    "off" => LogLevel::Off, "error" => LogLevel::Error, "warn" => LogLevel::Warn, "info" => LogLevel::Info,
    "debug" => LogLevel::Debug, "trace" => LogLevel::Trace);

impl Setting for Option<Level> {
    fn read(value: &TreeValue) -> Result<Self, String> {
        let word = match value {
            TreeValue::Text(text) if text.is_empty() => return Ok(None),
            TreeValue::Text(text) => text.trim().to_owned(),
            TreeValue::Integer(number) => number.to_string(),
            _ => String::new(),
        };
        let level = Level::parse(word.as_bytes());
        level.map(Some).ok_or_else(|| not_a(value, "\"low\", \"normal\", \"high\" or \"critical\""))
    }
    fn show(&self) -> String {
        quoted(self.map_or("", Level::name))
    }
}

impl Setting for Option<Address> {
    fn read(value: &TreeValue) -> Result<Self, String> {
        match value {
            TreeValue::Text(text) if text.trim().eq_ignore_ascii_case("off") => Ok(None),
            value => Address::read(value).map(Some),
        }
    }
    fn show(&self) -> String {
        self.as_ref().map_or_else(|| quoted("off"), Address::show)
    }
}

impl Setting for Digest {
    fn read(value: &TreeValue) -> Result<Self, String> {
        let TreeValue::Text(text) = value else { return Err(not_a(value, "the 40 hexadecimal digits of a SHA1")) };
        digest_of(text.trim().as_bytes()).map(Digest).ok_or_else(|| not_a(value, "the 40 hexadecimal digits of a SHA1"))
    }
    fn show(&self) -> String {
        quoted(&self.0.iter().map(|byte| format!("{byte:02x}")).collect::<String>())
    }
}

impl Setting for Saying {
    fn read(value: &TreeValue) -> Result<Self, String> {
        let says = match value {
            TreeValue::Integer(number) => Some(ScriptSays::Integer(*number)),
            TreeValue::Text(text) if text.trim().eq_ignore_ascii_case("ok") => Some(ScriptSays::Ok),
            TreeValue::Text(text) if text.trim().eq_ignore_ascii_case("nil") => Some(ScriptSays::Nil),
            TreeValue::Text(text) => text.parse().ok().map(ScriptSays::Integer),
            _ => None,
        };
        says.map(Saying).ok_or_else(|| not_a(value, "\"OK\", \"nil\" or a number"))
    }
    fn show(&self) -> String {
        match self.0 {
            ScriptSays::Ok => quoted("OK"),
            ScriptSays::Nil => quoted("nil"),
            ScriptSays::Integer(number) => number.to_string(),
        }
    }
}

/// Errors never quote the value.
impl Setting for Option<Secret> {
    fn read(value: &TreeValue) -> Result<Self, String> {
        match value {
            TreeValue::Text(text) => Ok(Some(Secret(text.clone())).filter(|secret| !secret.0.is_empty())),
            other => Err(format!("is {}; use a string", other.kind())),
        }
    }
    fn show(&self) -> String {
        quoted(if self.is_some() { "***" } else { "" })
    }
}

impl Setting for bool {
    fn read(value: &TreeValue) -> Result<Self, String> {
        match value {
            TreeValue::Bool(flag) => Ok(*flag),
            TreeValue::Text(text) if text.trim().eq_ignore_ascii_case("true") => Ok(true),
            TreeValue::Text(text) if text.trim().eq_ignore_ascii_case("false") => Ok(false),
            _ => Err(not_a(value, "true or false")),
        }
    }
    fn show(&self) -> String {
        self.to_string()
    }
}

impl Setting for Percent {
    fn read(value: &TreeValue) -> Result<Self, String> {
        let number = match value {
            TreeValue::Text(text) => text.trim().strip_suffix('%').and_then(|number| number.trim_end().parse().ok()),
            _ => None,
        };
        let percent = number.filter(|number| (1..=100).contains(number)).map(Percent);
        percent.ok_or_else(|| not_a(value, "a percentage from \"1%\" to \"100%\""))
    }
    fn show(&self) -> String {
        quoted(&format!("{}%", self.0))
    }
}

/// An empty string means `None`. The URL is masked, because it may contain credentials or a token.
impl Setting for Option<Webhook> {
    fn read(value: &TreeValue) -> Result<Self, String> {
        match value {
            TreeValue::Text(text) if text.is_empty() => Ok(None),
            TreeValue::Text(text) => {
                let read = Webhook::parse(text).map(Some);
                read.map_err(|write| format!("invalid webhook URL; use {write}"))
            }
            _ => Err(not_a(value, "a URL such as \"http://127.0.0.1:9000/alerts\"")),
        }
    }
    fn show(&self) -> String {
        quoted(if self.is_some() { "***" } else { "" })
    }
}

/// Also accepts strings, because values from the environment and from `${VAR}` are strings.
impl Setting for usize {
    fn read(value: &TreeValue) -> Result<Self, String> {
        let number = match value {
            TreeValue::Integer(number) => usize::try_from(*number).ok(),
            TreeValue::Text(text) => text.trim().parse().ok(),
            _ => None,
        };
        number.ok_or_else(|| not_a(value, "a non-negative integer"))
    }
    fn show(&self) -> String {
        self.to_string()
    }
}

impl Setting for u32 {
    fn read(value: &TreeValue) -> Result<Self, String> {
        u32::try_from(usize::read(value)?).map_err(|_| not_a(value, "a smaller number"))
    }
    fn show(&self) -> String {
        self.to_string()
    }
}

impl Setting for Replicas {
    fn read(value: &TreeValue) -> Result<Self, String> {
        match value {
            TreeValue::Text(text) if text.trim().eq_ignore_ascii_case("majority") => Ok(Replicas::Majority),
            value => match u32::read(value).map_err(|_| not_a(value, "a number of replicas, or \"majority\""))? {
                0 => Ok(Replicas::NotAsked),
                count => Ok(Replicas::AtLeast(count)),
            },
        }
    }
    fn show(&self) -> String {
        match self {
            Replicas::NotAsked => "0".to_owned(),
            Replicas::AtLeast(count) => count.to_string(),
            Replicas::Majority => quoted("majority"),
        }
    }
}

impl Setting for Duration {
    fn read(value: &TreeValue) -> Result<Self, String> {
        let write = "a duration such as \"250ms\", \"5s\", \"1h30m\" or \"0s\"";
        let text = number_or_text(value).ok_or_else(|| not_a(value, write))?;
        read_duration(&text).map_err(|error| match (error, text.trim()) {
            (UnitError::NoUnit, number) => format!("{number} has no unit; use \"{number}s\" or \"{number}ms\""),
            _ => invalid_quantity(value, error, write),
        })
    }
    fn show(&self) -> String {
        quoted(&show_duration(*self))
    }
}

/// "0s" means `None`.
impl Setting for Option<Duration> {
    fn read(value: &TreeValue) -> Result<Self, String> {
        Ok(Some(Duration::read(value)?).filter(|duration| !duration.is_zero()))
    }
    fn show(&self) -> String {
        self.unwrap_or_default().show()
    }
}

impl Setting for ByteSize {
    fn read(value: &TreeValue) -> Result<Self, String> {
        let write = "a size such as \"64kb\", \"256mb\" or \"1gb\"";
        let text = number_or_text(value).ok_or_else(|| not_a(value, write))?;
        let bytes = parse_size(&text).and_then(|bytes| usize::try_from(bytes).map_err(|_| UnitError::TooLarge));
        bytes.map(ByteSize).map_err(|error| invalid_quantity(value, error, write))
    }
    fn show(&self) -> String {
        quoted(&show_size(self.0 as u64))
    }
}

impl Setting for String {
    fn read(value: &TreeValue) -> Result<Self, String> {
        match value {
            TreeValue::Text(text) => Ok(text.clone()),
            _ => Err(not_a(value, "a string in double quotes")),
        }
    }
    fn show(&self) -> String {
        quoted(self)
    }
}

/// An empty string means `None`.
impl Setting for Option<String> {
    fn read(value: &TreeValue) -> Result<Self, String> {
        Ok(Some(String::read(value)?).filter(|text| !text.is_empty()))
    }
    fn show(&self) -> String {
        quoted(self.as_deref().unwrap_or_default())
    }
}

impl Setting for Option<FileMode> {
    fn read(value: &TreeValue) -> Result<Self, String> {
        let write = "permissions in octal such as \"0660\"";
        match value {
            TreeValue::Text(text) if text.is_empty() => Ok(None),
            TreeValue::Text(text) => match u32::from_str_radix(text.trim(), 8) {
                Ok(mode) if mode <= 0o777 && !text.contains('+') => Ok(Some(FileMode(mode))),
                _ => Err(not_a(value, write)),
            },
            _ => Err(not_a(value, write)),
        }
    }
    fn show(&self) -> String {
        self.map_or_else(|| "\"\"".to_owned(), |FileMode(mode)| format!("\"{mode:04o}\""))
    }
}

impl Setting for Option<PathBuf> {
    fn read(value: &TreeValue) -> Result<Self, String> {
        match value {
            // Errors quote paths, and this may be a private key.
            TreeValue::Text(text) if is_pem(text) => Err(PEM_INSTEAD_OF_PATH.to_owned()),
            TreeValue::Text(text) if text.contains('\0') => {
                Err("contains a zero byte, which is not allowed in a path".to_owned())
            }
            TreeValue::Text(text) => Ok(Some(PathBuf::from(text)).filter(|path| !path.as_os_str().is_empty())),
            _ => Err(not_a(value, "a path in double quotes")),
        }
    }
    fn show(&self) -> String {
        quoted(&self.as_ref().map(|path| path.display().to_string()).unwrap_or_default())
    }
}

impl Setting for Vec<String> {
    fn read(value: &TreeValue) -> Result<Self, String> {
        let write = "a list of strings such as [\"a\", \"b\"]";
        match value {
            // An environment variable holds the list as TOML text.
            TreeValue::Text(text) if text.trim_start().starts_with('[') => match parse_variable("", text) {
                Ok(TreeNode { value: value @ TreeValue::List(_), .. }) => Self::read(&value),
                Ok(_) => Err(not_a(value, write)),
                Err(problem) => Err(problem.says),
            },
            TreeValue::Text(text) if is_pem(text) => Err(PEM_INSTEAD_OF_PATH.to_owned()),
            TreeValue::List(items) => items
                .iter()
                .map(|item| match &item.value {
                    TreeValue::Text(text) if is_pem(text) => Err(PEM_INSTEAD_OF_PATH.to_owned()),
                    TreeValue::Text(text) => Ok(text.clone()),
                    other => Err(format!("contains {}; use {write}", other.kind())),
                })
                .collect(),
            _ => Err(not_a(value, write)),
        }
    }
    fn show(&self) -> String {
        let items: Vec<String> = self.iter().map(|item| quoted(item)).collect();
        format!("[{}]", items.join(", "))
    }
}

/// The ACL syntax is validated later, once the whole configuration is loaded.
impl Setting for AclLines {
    fn read(value: &TreeValue) -> Result<Self, String> {
        AclLines::of(value).ok_or_else(|| {
            "invalid value; use a list of lines such as [\"user app on >${APP_PASSWORD} ~app:* +@read\"]".to_owned()
        })
    }
    fn show(&self) -> String {
        self.masked().show()
    }
}

impl Setting for Networks {
    fn read(value: &TreeValue) -> Result<Self, String> {
        Networks::parse(&Vec::<String>::read(value)?)
    }
    fn show(&self) -> String {
        self.words().show()
    }
}

impl Setting for Address {
    fn read(value: &TreeValue) -> Result<Self, String> {
        match value {
            TreeValue::Text(text) if text.is_empty() => Err(not_a(value, "host:port or unix:///path")),
            TreeValue::Text(text) => Address::parse(text).map_err(|error| match text.contains(['@', '=']) {
                // The text is not quoted, because it may be a URL with a password.
                true => error.to_string(),
                false => format!("'{text}' {error}"),
            }),
            _ => Err(not_a(value, "an address such as \"127.0.0.1:7379\"")),
        }
    }
    fn show(&self) -> String {
        quoted(&self.to_string())
    }
}

impl Setting for Upstream {
    fn read(value: &TreeValue) -> Result<Self, String> {
        match value {
            // The URL is not quoted, because it may contain a password.
            TreeValue::Text(url) => Upstream::parse(url).map_err(|error| format!("the URL {error}")),
            _ => Err(not_a(value, "a URL such as \"redis://10.0.0.5:6379\", or \"embedded\"")),
        }
    }
    fn show(&self) -> String {
        quoted(&self.to_string())
    }
}

/// Parses a value and checks that it is within the inclusive range.
pub(super) fn within<T: Setting + PartialOrd>(value: &TreeValue, least: T, most: T) -> Result<T, String> {
    let read = T::read(value)?;
    if read < least || read > most {
        let (read, least, most) = (read.show(), least.show(), most.show());
        return Err(format!("{read} is out of range; use {least} to {most}"));
    }
    Ok(read)
}
