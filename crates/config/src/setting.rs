//! Parses and formats configuration values: the [`Setting`] trait, implemented for each value type.

use std::path::PathBuf;
use std::time::Duration;

use super::tree::{TreeNode, TreeValue, parse_variable};
use super::units::{UnitError, format_duration, format_size, parse_size, read_duration};
use super::{
    AclLines, AuditFailurePolicy, ByteSize, ClientAuth, ClientUserField, DeadlockModeConfig, FileMode, LogFormat,
    LogLevel, Mode, Networks, Percent, ScriptReplyConfig, ScriptSha1, Secret, UnavailablePolicy, UpstreamAuth,
    VictimConfig,
};
use crate::url::webhook::Webhook;
use crate::url::{Address, Upstream};
use lockgate_core::domain::{PriorityLevel, ReplicaRequirement};
use lockgate_core::text::{escape, escape_json};
use lockgate_resp::commands::lock_scripts::{LockScriptReply, parse_sha1};

/// A type that a configuration key can have.
pub(super) trait Setting: Sized + PartialEq {
    /// Parses a value. The error says what is wrong and what to write instead, as in "is a list; use …".
    fn read(value: &TreeValue) -> Result<Self, String>;
    /// Formats the value as TOML, with secrets masked.
    fn show(&self) -> String;
}

fn invalid_value(value: &TreeValue, expected: &str) -> String {
    match value {
        TreeValue::Text(text) if text.is_empty() => format!("is empty; use {expected}"),
        TreeValue::Text(text) => format!("invalid value '{text}'; use {expected}"),
        TreeValue::Integer(number) => format!("invalid value {number}; use {expected}"),
        other => format!("is {}; use {expected}", other.kind()),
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

fn invalid_quantity(value: &TreeValue, error: UnitError, expected: &str) -> String {
    match error {
        UnitError::Syntax => invalid_value(value, expected),
        cause => format!("invalid value '{}': {cause}; use {expected}", number_or_text(value).unwrap_or_default()),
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
macro_rules! keyword_setting {
    ($kind:ident: $($word:literal => $variant:ident),+) => {
        impl Setting for $kind {
            fn read(value: &TreeValue) -> Result<Self, String> {
                read_keyword(value, &[$($word),+]).map(|index| [$($kind::$variant),+][index])
            }
            fn show(&self) -> String {
                quoted(match self { $($kind::$variant => $word),+ })
            }
        }
    };
}

/// The index of `value` in `keywords`.
fn read_keyword(value: &TreeValue, keywords: &[&str]) -> Result<usize, String> {
    let matches = |word: &&str| matches!(value, TreeValue::Text(text) if text.trim().eq_ignore_ascii_case(word));
    keywords.iter().position(matches).ok_or_else(|| {
        let (last, others) = keywords.split_last().unwrap_or((&"", &[]));
        invalid_value(value, &format!("\"{}\" or \"{last}\"", others.join("\", \"")))
    })
}

keyword_setting!(Mode: "on" => On, "shadow" => Shadow, "off" => Off);
keyword_setting!(DeadlockModeConfig: "detect" => Detect, "prevent" => Prevent, "off" => Off);
keyword_setting!(VictimConfig:
    "lowest_priority" => LowestPriority, "youngest" => Youngest, "fewest_locks" => FewestLocks, "requester" => Requester);
keyword_setting!(UnavailablePolicy: "close" => Close, "error" => Error);
keyword_setting!(ClientAuth: "required" => Required, "optional" => Optional);
keyword_setting!(ClientUserField: "none" => None, "cn" => Cn, "san" => San);
keyword_setting!(UpstreamAuth: "service" => Service, "passthrough" => Passthrough);
keyword_setting!(AuditFailurePolicy: "refuse" => Refuse, "drop" => Drop);
keyword_setting!(LogFormat: "text" => Text, "json" => Json);
keyword_setting!(LogLevel: "error" => Error, "warn" => Warn, "info" => Info, "debug" => Debug, "trace" => Trace, "off" => Off);

impl Setting for Option<PriorityLevel> {
    fn read(value: &TreeValue) -> Result<Self, String> {
        let name = match value {
            TreeValue::Text(text) if text.is_empty() => return Ok(None),
            TreeValue::Text(text) => text.trim().to_owned(),
            TreeValue::Integer(number) => number.to_string(),
            _ => String::new(),
        };
        let level = PriorityLevel::parse(name.as_bytes());
        level.map(Some).ok_or_else(|| invalid_value(value, "\"low\", \"normal\", \"high\" or \"critical\""))
    }
    fn show(&self) -> String {
        quoted(self.map_or("", PriorityLevel::name))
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

impl Setting for ScriptSha1 {
    fn read(value: &TreeValue) -> Result<Self, String> {
        let sha1 = String::read(value).ok().and_then(|text| parse_sha1(text.trim().as_bytes()));
        sha1.map(ScriptSha1).ok_or_else(|| invalid_value(value, "the 40 hexadecimal digits of a SHA1"))
    }
    fn show(&self) -> String {
        quoted(&self.0.iter().map(|byte| format!("{byte:02x}")).collect::<String>())
    }
}

impl Setting for ScriptReplyConfig {
    fn read(value: &TreeValue) -> Result<Self, String> {
        let reply = match value {
            TreeValue::Integer(number) => Some(LockScriptReply::Integer(*number)),
            TreeValue::Text(text) if text.trim().eq_ignore_ascii_case("ok") => Some(LockScriptReply::Ok),
            TreeValue::Text(text) if text.trim().eq_ignore_ascii_case("nil") => Some(LockScriptReply::Nil),
            TreeValue::Text(text) => text.parse().ok().map(LockScriptReply::Integer),
            _ => None,
        };
        reply.map(ScriptReplyConfig).ok_or_else(|| invalid_value(value, "\"OK\", \"nil\" or a number"))
    }
    fn show(&self) -> String {
        match self.0 {
            LockScriptReply::Ok => quoted("OK"),
            LockScriptReply::Nil => quoted("nil"),
            LockScriptReply::Integer(number) => number.to_string(),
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
            _ => Err(invalid_value(value, "true or false")),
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
        percent.ok_or_else(|| invalid_value(value, "a percentage from \"1%\" to \"100%\""))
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
                read.map_err(|expected| format!("invalid webhook URL; use {expected}"))
            }
            _ => Err(invalid_value(value, "a URL such as \"http://127.0.0.1:9000/alerts\"")),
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
        number.ok_or_else(|| invalid_value(value, "a non-negative integer"))
    }
    fn show(&self) -> String {
        self.to_string()
    }
}

impl Setting for u32 {
    fn read(value: &TreeValue) -> Result<Self, String> {
        u32::try_from(usize::read(value)?).map_err(|_| invalid_value(value, "a smaller number"))
    }
    fn show(&self) -> String {
        self.to_string()
    }
}

impl Setting for ReplicaRequirement {
    fn read(value: &TreeValue) -> Result<Self, String> {
        match value {
            TreeValue::Text(text) if text.trim().eq_ignore_ascii_case("majority") => Ok(ReplicaRequirement::Majority),
            value => {
                match u32::read(value).map_err(|_| invalid_value(value, "a number of replicas, or \"majority\""))? {
                    0 => Ok(ReplicaRequirement::NotRequired),
                    count => Ok(ReplicaRequirement::AtLeast(count)),
                }
            }
        }
    }
    fn show(&self) -> String {
        match self {
            ReplicaRequirement::NotRequired => "0".to_owned(),
            ReplicaRequirement::AtLeast(count) => count.to_string(),
            ReplicaRequirement::Majority => quoted("majority"),
        }
    }
}

impl Setting for Duration {
    fn read(value: &TreeValue) -> Result<Self, String> {
        let expected = "a duration such as \"250ms\", \"5s\", \"1h30m\" or \"0s\"";
        let text = number_or_text(value).ok_or_else(|| invalid_value(value, expected))?;
        read_duration(&text).map_err(|error| match (error, text.trim()) {
            (UnitError::NoUnit, number) => format!("{number} has no unit; use \"{number}s\" or \"{number}ms\""),
            _ => invalid_quantity(value, error, expected),
        })
    }
    fn show(&self) -> String {
        quoted(&format_duration(*self))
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
        let expected = "a size such as \"64kb\", \"256mb\" or \"1gb\"";
        let text = number_or_text(value).ok_or_else(|| invalid_value(value, expected))?;
        let bytes = parse_size(&text).and_then(|bytes| usize::try_from(bytes).map_err(|_| UnitError::TooLarge));
        bytes.map(ByteSize).map_err(|error| invalid_quantity(value, error, expected))
    }
    fn show(&self) -> String {
        quoted(&format_size(self.0 as u64))
    }
}

impl Setting for String {
    fn read(value: &TreeValue) -> Result<Self, String> {
        match value {
            TreeValue::Text(text) => Ok(text.clone()),
            _ => Err(invalid_value(value, "a string in double quotes")),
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
        let expected = "permissions in octal such as \"0660\"";
        match value {
            TreeValue::Text(text) if text.is_empty() => Ok(None),
            TreeValue::Text(text) => match u32::from_str_radix(text.trim(), 8) {
                Ok(mode) if mode <= 0o777 && !text.contains('+') => Ok(Some(FileMode(mode))),
                _ => Err(invalid_value(value, expected)),
            },
            _ => Err(invalid_value(value, expected)),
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
            _ => Err(invalid_value(value, "a path in double quotes")),
        }
    }
    fn show(&self) -> String {
        quoted(&self.as_ref().map(|path| path.display().to_string()).unwrap_or_default())
    }
}

impl Setting for Vec<String> {
    fn read(value: &TreeValue) -> Result<Self, String> {
        let expected = "a list of strings such as [\"a\", \"b\"]";
        match value {
            // An environment variable holds the list as TOML text.
            TreeValue::Text(text) if text.trim_start().starts_with('[') => match parse_variable("", text) {
                Ok(TreeNode { value: value @ TreeValue::List(_), .. }) => Self::read(&value),
                Ok(_) => Err(invalid_value(value, expected)),
                Err(problem) => Err(problem.message),
            },
            TreeValue::Text(text) if is_pem(text) => Err(PEM_INSTEAD_OF_PATH.to_owned()),
            TreeValue::List(items) => items
                .iter()
                .map(|item| match &item.value {
                    TreeValue::Text(text) if is_pem(text) => Err(PEM_INSTEAD_OF_PATH.to_owned()),
                    TreeValue::Text(text) => Ok(text.clone()),
                    other => Err(format!("contains {}; use {expected}", other.kind())),
                })
                .collect(),
            _ => Err(invalid_value(value, expected)),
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
        AclLines::from_value(value).ok_or_else(|| {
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
        self.to_strings().show()
    }
}

impl Setting for Address {
    fn read(value: &TreeValue) -> Result<Self, String> {
        match value {
            TreeValue::Text(text) if text.is_empty() => Err(invalid_value(value, "host:port or unix:///path")),
            TreeValue::Text(text) => Address::parse(text).map_err(|error| match text.contains(['@', '=']) {
                // The text is not quoted, because it may be a URL with a password.
                true => error.to_string(),
                false => format!("'{text}' {error}"),
            }),
            _ => Err(invalid_value(value, "an address such as \"127.0.0.1:7379\"")),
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
            _ => Err(invalid_value(value, "a URL such as \"redis://10.0.0.5:6379\", or \"embedded\"")),
        }
    }
    fn show(&self) -> String {
        quoted(&self.to_string())
    }
}

/// Parses a value and checks that it is within the inclusive range.
pub(super) fn read_in_range<T: Setting + PartialOrd>(value: &TreeValue, min: T, max: T) -> Result<T, String> {
    let read = T::read(value)?;
    if read < min || read > max {
        let (read, min, max) = (read.show(), min.show(), max.show());
        return Err(format!("{read} is out of range; use {min} to {max}"));
    }
    Ok(read)
}
