//! Parses and formats the value of each type of setting.

use std::path::PathBuf;
use std::time::Duration;

use crate::networks::{InvalidNetwork, IpNetworkSet};
use crate::tree::{RawValue, SettingOrigin, TreeError, parse_inline_toml};
use crate::units::{ByteSize, Percent, UnitParseError, format_duration, format_size, parse_size, try_parse_duration};
use crate::url::webhook::{Webhook, WebhookUrlError};
use crate::url::{Address, AddressError, Secret, Upstream, UrlError};
use crate::values::NodeSecrets;
use crate::values::{
    AclLines, AuditFailurePolicy, CertUserField, ClientCertPolicy, DeadlockModeConfig, FileMode, LogFormat, LogLevel,
    Mode, RuleReclaim, ScriptReplyConfig, ScriptSha1, UnavailablePolicy, UpstreamAuth,
};
use lockgate_core::domain::{PriorityLevel, ReplicaRequirement};
use lockgate_core::locks::victim::VictimPolicy;
use lockgate_core::text::{escape, escape_json};
use lockgate_resp::commands::lock_scripts::{LockScriptReply, parse_sha1};

/// Says what is wrong with a setting's value and what to write instead. The text follows the setting's name.
#[derive(Debug, thiserror::Error)]
pub enum ValueError {
    #[error("is {found}; use {expected}")]
    WrongType { found: &'static str, expected: String },
    #[error("contains {found}; use {expected}")]
    WrongItemType { found: &'static str, expected: &'static str },
    #[error("is {found}; write {header} on a line and {content} below")]
    NotTables { found: &'static str, header: &'static str, content: &'static str },
    #[error("invalid value {shown}; use {expected}")]
    Invalid { shown: String, expected: String },
    #[error("{value} is out of range; use {min} to {max}")]
    OutOfRange { value: String, min: String, max: String },
    #[error("invalid value '{text}': {cause}; use {expected}")]
    Unit { text: String, cause: UnitParseError, expected: &'static str },
    #[error("{0} has no unit; use \"{0}s\" or \"{0}ms\"")]
    NoUnit(String),
    #[error("is the content of a PEM file; save it to a file, and give that file's path")]
    InlinePem,
    #[error("contains a zero byte, which is not allowed in a path")]
    ZeroByteInPath,
    #[error("invalid value; use a list of lines such as [\"user app on >${{APP_PASSWORD}} ~app:* +@read\"]")]
    AclLines,
    #[error(transparent)]
    Network(#[from] InvalidNetwork),
    #[error("'{0}' {1}")]
    Address(String, AddressError),
    /// This variant and the next two omit the value, because it may contain a password.
    #[error(transparent)]
    SecretAddress(AddressError),
    #[error("the URL {0}")]
    Upstream(#[from] UrlError),
    #[error("invalid webhook URL; {0}")]
    Webhook(#[from] WebhookUrlError),
    #[error(transparent)]
    Toml(#[from] TreeError),
}

impl ValueError {
    fn wrong_type(value: &RawValue, expected: &str) -> ValueError {
        ValueError::WrongType { found: value.type_name(), expected: expected.to_owned() }
    }
}

/// A type that a configuration key can have.
pub(super) trait SettingValue: Sized + PartialEq {
    fn from_toml(value: &RawValue) -> Result<Self, ValueError>;
    /// Formats the value as TOML, with secrets masked.
    fn to_toml(&self) -> String;
}

/// Fails unless `min <= value <= max`.
pub(super) fn check_range<T: SettingValue + PartialOrd>(value: &T, min: T, max: T) -> Result<(), ValueError> {
    if *value < min || *value > max {
        return Err(ValueError::OutOfRange { value: value.to_toml(), min: min.to_toml(), max: max.to_toml() });
    }
    Ok(())
}

fn invalid_value(value: &RawValue, expected: &str) -> ValueError {
    let expected = expected.to_owned();
    match value {
        RawValue::Text(text) if text.is_empty() => ValueError::WrongType { found: "empty", expected },
        RawValue::Text(text) => ValueError::Invalid { shown: format!("'{text}'"), expected },
        RawValue::Integer(number) => ValueError::Invalid { shown: number.to_string(), expected },
        other => ValueError::wrong_type(other, &expected),
    }
}

fn invalid_unit(value: &RawValue, error: UnitParseError, expected: &'static str) -> ValueError {
    match (error, scalar_as_text(value)) {
        (UnitParseError::Syntax, _) | (_, None) => invalid_value(value, expected),
        (cause, Some(text)) => ValueError::Unit { text, cause, expected },
    }
}

fn expect_text<'a>(value: &'a RawValue, expected: &str) -> Result<&'a str, ValueError> {
    value.as_text().ok_or_else(|| invalid_value(value, expected))
}

/// Returns an integer or a string as text. Numbers from environment variables and `${VAR}` arrive as strings.
fn scalar_as_text(value: &RawValue) -> Option<String> {
    match value {
        RawValue::Text(text) => Some(text.clone()),
        RawValue::Integer(number) => Some(number.to_string()),
        _ => None,
    }
}

fn equals_keyword(value: &RawValue, keyword: &str) -> bool {
    value.as_text().is_some_and(|text| text.trim().eq_ignore_ascii_case(keyword))
}

/// Rejects PEM content (plain or base64) given instead of a file path. Otherwise an error about the path could print a private key.
fn reject_inline_pem(text: &str) -> Result<&str, ValueError> {
    if text.contains("-----BEGIN ") || text.starts_with("LS0tLS1CRUdJT") {
        return Err(ValueError::InlinePem);
    }
    Ok(text)
}

/// Parses a string that holds a TOML list, as an environment variable does. Other values are returned unchanged.
fn parse_stringified_list(value: &RawValue) -> Result<RawValue, ValueError> {
    match value.as_text() {
        Some(text) if text.trim_start().starts_with('[') => Ok(parse_inline_toml(text, &SettingOrigin::Default)?.value),
        _ => Ok(value.clone()),
    }
}

fn toml_quoted(text: &str) -> String {
    if escape(text) == text {
        return toml::Value::String(text.to_owned()).to_string();
    }
    // Escapes as JSON, which is also valid TOML, because the TOML writer does not escape C1 and bidirectional control characters.
    escape_json(&serde_json::Value::from(text).to_string())
}

/// Implements [`SettingValue`] for an enum whose values are case-insensitive keywords. Errors list them in the given order.
macro_rules! keyword_setting {
    ($kind:ident: $($word:literal => $variant:ident),+) => {
        impl $kind {
            /// The value's name in the configuration.
            pub fn name(self) -> &'static str {
                match self { $($kind::$variant => $word),+ }
            }
        }

        impl SettingValue for $kind {
            fn from_toml(value: &RawValue) -> Result<Self, ValueError> {
                keyword_index(value, &[$($word),+]).map(|index| [$($kind::$variant),+][index])
            }
            fn to_toml(&self) -> String {
                toml_quoted(self.name())
            }
        }
    };
}

/// The index of `value` in `keywords`.
fn keyword_index(value: &RawValue, keywords: &[&str]) -> Result<usize, ValueError> {
    keywords.iter().position(|keyword| equals_keyword(value, keyword)).ok_or_else(|| {
        let (last, others) = keywords.split_last().unwrap_or((&"", &[]));
        invalid_value(value, &format!("\"{}\" or \"{last}\"", others.join("\", \"")))
    })
}

keyword_setting!(Mode: "on" => On, "shadow" => Shadow, "off" => Off);
keyword_setting!(DeadlockModeConfig: "detect" => Detect, "prevent" => Prevent, "off" => Off);
keyword_setting!(RuleReclaim: "expiring" => Expiring, "all" => All, "none" => None);
keyword_setting!(UnavailablePolicy: "close" => Close, "error" => Error);
keyword_setting!(ClientCertPolicy: "required" => Required, "optional" => Optional);
keyword_setting!(CertUserField: "none" => None, "cn" => Cn, "san" => San);
keyword_setting!(UpstreamAuth: "service" => Service, "passthrough" => Passthrough);
keyword_setting!(AuditFailurePolicy: "refuse" => Refuse, "drop" => Drop);
keyword_setting!(LogFormat: "text" => Text, "json" => Json);
keyword_setting!(LogLevel: "error" => Error, "warn" => Warn, "info" => Info, "debug" => Debug, "trace" => Trace, "off" => Off);

impl SettingValue for VictimPolicy {
    fn from_toml(value: &RawValue) -> Result<Self, ValueError> {
        let all = [Self::LowestPriority, Self::Youngest, Self::FewestLocks, Self::Requester];
        Ok(all[keyword_index(value, &all.map(Self::name))?])
    }
    fn to_toml(&self) -> String {
        toml_quoted(self.name())
    }
}

impl SettingValue for Option<PriorityLevel> {
    fn from_toml(value: &RawValue) -> Result<Self, ValueError> {
        let level = scalar_as_text(value).and_then(|name| PriorityLevel::parse(name.trim().as_bytes()));
        if level.is_none() && value.as_text() != Some("") {
            return Err(invalid_value(value, "\"low\", \"normal\", \"high\" or \"critical\""));
        }
        Ok(level)
    }
    fn to_toml(&self) -> String {
        toml_quoted(self.map_or("", PriorityLevel::name))
    }
}

impl SettingValue for ScriptSha1 {
    fn from_toml(value: &RawValue) -> Result<Self, ValueError> {
        let sha1 = value.as_text().and_then(|text| parse_sha1(text.trim().as_bytes()));
        sha1.map(ScriptSha1).ok_or_else(|| invalid_value(value, "the 40 hexadecimal digits of a SHA1"))
    }
    fn to_toml(&self) -> String {
        toml_quoted(&self.0.iter().map(|byte| format!("{byte:02x}")).collect::<String>())
    }
}

impl SettingValue for ScriptReplyConfig {
    fn from_toml(value: &RawValue) -> Result<Self, ValueError> {
        let reply = match value {
            _ if equals_keyword(value, "ok") => Some(LockScriptReply::Ok),
            _ if equals_keyword(value, "nil") => Some(LockScriptReply::Nil),
            _ => scalar_as_text(value).and_then(|text| text.parse().ok()).map(LockScriptReply::Integer),
        };
        reply.map(ScriptReplyConfig).ok_or_else(|| invalid_value(value, "\"OK\", \"nil\" or a number"))
    }
    fn to_toml(&self) -> String {
        match self.0 {
            LockScriptReply::Ok => toml_quoted("OK"),
            LockScriptReply::Nil => toml_quoted("nil"),
            LockScriptReply::Integer(number) => number.to_string(),
        }
    }
}

/// Error messages never include the secret.
impl SettingValue for Option<Secret> {
    fn from_toml(value: &RawValue) -> Result<Self, ValueError> {
        let text = value.as_text().ok_or_else(|| ValueError::wrong_type(value, "a string"))?;
        Ok((!text.is_empty()).then(|| Secret(text.to_owned())))
    }
    fn to_toml(&self) -> String {
        toml_quoted(if self.is_some() { "***" } else { "" })
    }
}

impl SettingValue for NodeSecrets {
    fn from_toml(value: &RawValue) -> Result<Self, ValueError> {
        let secrets_of = |list: &RawValue| match list {
            RawValue::List(items) => items.iter().map(|item| Some(Secret(item.value.as_text()?.to_owned()))).collect(),
            _ => None,
        };
        // A secret may begin with `[` too.
        let listed = parse_stringified_list(value).ok().and_then(|list| secrets_of(&list));
        let single = || value.as_text().map(|text| Vec::from_iter((!text.is_empty()).then(|| Secret(text.to_owned()))));
        listed
            .or_else(single)
            .map(NodeSecrets)
            .ok_or_else(|| ValueError::wrong_type(value, "a string, or a list of strings"))
    }
    fn to_toml(&self) -> String {
        let mask = |secret: &Secret| if secret.0.is_empty() { String::new() } else { "***".to_owned() };
        match &self.0[..] {
            [] => toml_quoted(""),
            [secret] => toml_quoted(&mask(secret)),
            secrets => secrets.iter().map(mask).collect::<Vec<_>>().to_toml(),
        }
    }
}

impl SettingValue for bool {
    fn from_toml(value: &RawValue) -> Result<Self, ValueError> {
        match value {
            RawValue::Bool(flag) => Ok(*flag),
            _ if equals_keyword(value, "true") => Ok(true),
            _ if equals_keyword(value, "false") => Ok(false),
            _ => Err(invalid_value(value, "true or false")),
        }
    }
    fn to_toml(&self) -> String {
        self.to_string()
    }
}

impl SettingValue for Option<RuleReclaim> {
    fn from_toml(value: &RawValue) -> Result<Self, ValueError> {
        if value.as_text() == Some("") { Ok(None) } else { RuleReclaim::from_toml(value).map(Some) }
    }
    fn to_toml(&self) -> String {
        toml_quoted(self.map_or("", RuleReclaim::name))
    }
}

impl SettingValue for Option<bool> {
    fn from_toml(value: &RawValue) -> Result<Self, ValueError> {
        if value.as_text() == Some("") { Ok(None) } else { bool::from_toml(value).map(Some) }
    }
    fn to_toml(&self) -> String {
        self.map_or_else(|| toml_quoted(""), |flag| flag.to_toml())
    }
}

impl SettingValue for Percent {
    fn from_toml(value: &RawValue) -> Result<Self, ValueError> {
        let number = value.as_text().and_then(|text| text.trim().strip_suffix('%')?.trim_end().parse().ok());
        let percent = number.filter(|number| (1..=100).contains(number)).map(Percent);
        percent.ok_or_else(|| invalid_value(value, "a percentage from \"1%\" to \"100%\""))
    }
    fn to_toml(&self) -> String {
        toml_quoted(&format!("{}%", self.0))
    }
}

/// The URL is masked, because it may contain credentials or a token.
impl SettingValue for Option<Webhook> {
    fn from_toml(value: &RawValue) -> Result<Self, ValueError> {
        match expect_text(value, "a URL such as \"http://127.0.0.1:9000/alerts\"")? {
            "" => Ok(None),
            url => Ok(Some(Webhook::parse(url)?)),
        }
    }
    fn to_toml(&self) -> String {
        toml_quoted(if self.is_some() { "***" } else { "" })
    }
}

impl SettingValue for usize {
    fn from_toml(value: &RawValue) -> Result<Self, ValueError> {
        let number = scalar_as_text(value).and_then(|text| text.trim().parse().ok());
        number.ok_or_else(|| invalid_value(value, "a non-negative integer"))
    }
    fn to_toml(&self) -> String {
        self.to_string()
    }
}

impl SettingValue for u32 {
    fn from_toml(value: &RawValue) -> Result<Self, ValueError> {
        u32::try_from(usize::from_toml(value)?).map_err(|_| invalid_value(value, "a smaller number"))
    }
    fn to_toml(&self) -> String {
        self.to_string()
    }
}

impl SettingValue for Option<u32> {
    fn from_toml(value: &RawValue) -> Result<Self, ValueError> {
        if value.as_text() == Some("") { Ok(None) } else { u32::from_toml(value).map(Some) }
    }
    fn to_toml(&self) -> String {
        self.map_or_else(|| toml_quoted(""), |number| number.to_toml())
    }
}

impl SettingValue for ReplicaRequirement {
    fn from_toml(value: &RawValue) -> Result<Self, ValueError> {
        match u32::from_toml(value) {
            Ok(0) => Ok(ReplicaRequirement::NotRequired),
            Ok(count) => Ok(ReplicaRequirement::AtLeast(count)),
            Err(_) if equals_keyword(value, "majority") => Ok(ReplicaRequirement::Majority),
            Err(_) => Err(invalid_value(value, "a number of replicas, or \"majority\"")),
        }
    }
    fn to_toml(&self) -> String {
        match self {
            ReplicaRequirement::NotRequired => "0".to_owned(),
            ReplicaRequirement::AtLeast(count) => count.to_string(),
            ReplicaRequirement::Majority => toml_quoted("majority"),
        }
    }
}

impl SettingValue for Duration {
    fn from_toml(value: &RawValue) -> Result<Self, ValueError> {
        let expected = "a duration such as \"250ms\", \"5s\", \"1h30m\" or \"0s\"";
        let text = scalar_as_text(value).ok_or_else(|| invalid_value(value, expected))?;
        try_parse_duration(&text).map_err(|error| match (error, text.trim()) {
            (UnitParseError::NoUnit, number) => ValueError::NoUnit(number.to_owned()),
            _ => invalid_unit(value, error, expected),
        })
    }
    fn to_toml(&self) -> String {
        toml_quoted(&format_duration(*self))
    }
}

impl SettingValue for Option<Duration> {
    fn from_toml(value: &RawValue) -> Result<Self, ValueError> {
        Ok(Some(Duration::from_toml(value)?).filter(|duration| !duration.is_zero()))
    }
    fn to_toml(&self) -> String {
        self.unwrap_or_default().to_toml()
    }
}

impl SettingValue for crate::WaitLimit {
    fn from_toml(value: &RawValue) -> Result<Self, ValueError> {
        let is_unlimited = value.as_text().is_some_and(str::is_empty);
        (!is_unlimited).then(|| Duration::from_toml(value)).transpose().map(Self)
    }
    fn to_toml(&self) -> String {
        self.0.map(format_duration).to_toml()
    }
}

impl SettingValue for ByteSize {
    fn from_toml(value: &RawValue) -> Result<Self, ValueError> {
        let expected = "a size such as \"64kb\", \"256mb\" or \"1gb\"";
        let text = scalar_as_text(value).ok_or_else(|| invalid_value(value, expected))?;
        let bytes = parse_size(&text).and_then(|bytes| usize::try_from(bytes).map_err(|_| UnitParseError::TooLarge));
        bytes.map(ByteSize).map_err(|error| invalid_unit(value, error, expected))
    }
    fn to_toml(&self) -> String {
        toml_quoted(&format_size(self.0 as u64))
    }
}

impl SettingValue for String {
    fn from_toml(value: &RawValue) -> Result<Self, ValueError> {
        expect_text(value, "a string in double quotes").map(str::to_owned)
    }
    fn to_toml(&self) -> String {
        toml_quoted(self)
    }
}

impl SettingValue for Option<String> {
    fn from_toml(value: &RawValue) -> Result<Self, ValueError> {
        Ok(Some(String::from_toml(value)?).filter(|text| !text.is_empty()))
    }
    fn to_toml(&self) -> String {
        toml_quoted(self.as_deref().unwrap_or_default())
    }
}

impl SettingValue for Option<FileMode> {
    fn from_toml(value: &RawValue) -> Result<Self, ValueError> {
        let expected = "permissions in octal such as \"0660\"";
        let text = expect_text(value, expected)?;
        match u32::from_str_radix(text.trim(), 8) {
            _ if text.is_empty() => Ok(None),
            Ok(mode) if mode <= 0o777 && !text.contains('+') => Ok(Some(FileMode(mode))),
            _ => Err(invalid_value(value, expected)),
        }
    }
    fn to_toml(&self) -> String {
        self.map(|FileMode(mode)| format!("{mode:04o}")).to_toml()
    }
}

impl SettingValue for Option<PathBuf> {
    fn from_toml(value: &RawValue) -> Result<Self, ValueError> {
        match reject_inline_pem(expect_text(value, "a path in double quotes")?)? {
            "" => Ok(None),
            path if path.contains('\0') => Err(ValueError::ZeroByteInPath),
            path => Ok(Some(path.into())),
        }
    }
    fn to_toml(&self) -> String {
        self.as_ref().map(|path| path.display().to_string()).to_toml()
    }
}

/// A string is run by the shell, and a list directly. Either is masked, because it may contain a secret.
impl SettingValue for Option<crate::CommandLine> {
    fn from_toml(value: &RawValue) -> Result<Self, ValueError> {
        if let Some(script) = value.as_text() {
            return Ok((!script.trim().is_empty()).then(|| crate::CommandLine::for_shell(script)));
        }
        let mut words = Vec::<String>::from_toml(value)?.into_iter();
        Ok(words.next().map(|program| crate::CommandLine { program, args: words.collect() }))
    }
    fn to_toml(&self) -> String {
        toml_quoted(if self.is_some() { "***" } else { "" })
    }
}

impl SettingValue for Vec<String> {
    fn from_toml(value: &RawValue) -> Result<Self, ValueError> {
        let expected = "a list of strings such as [\"a\", \"b\"]";
        let RawValue::List(items) = parse_stringified_list(value)? else {
            reject_inline_pem(value.as_text().unwrap_or_default())?;
            return Err(invalid_value(value, expected));
        };
        let read_item = |item: &RawValue| match item {
            RawValue::Text(text) => reject_inline_pem(text).map(str::to_owned),
            other => Err(ValueError::WrongItemType { found: other.type_name(), expected }),
        };
        items.iter().map(|item| read_item(&item.value)).collect()
    }
    fn to_toml(&self) -> String {
        let items: Vec<String> = self.iter().map(|item| toml_quoted(item)).collect();
        format!("[{}]", items.join(", "))
    }
}

/// A list of lines, or one string with several lines. The ACL syntax is validated once the whole configuration is loaded.
impl SettingValue for AclLines {
    fn from_toml(value: &RawValue) -> Result<Self, ValueError> {
        let lines = match parse_stringified_list(value) {
            Ok(RawValue::Text(text)) => {
                Some(text.lines().filter(|line| !line.trim().is_empty()).map(str::to_owned).collect())
            }
            Ok(RawValue::List(items)) => items.iter().map(|item| item.value.as_text().map(str::to_owned)).collect(),
            _ => None,
        };
        lines.map(AclLines).ok_or(ValueError::AclLines)
    }
    fn to_toml(&self) -> String {
        self.masked().to_toml()
    }
}

impl SettingValue for IpNetworkSet {
    fn from_toml(value: &RawValue) -> Result<Self, ValueError> {
        Ok(IpNetworkSet::parse(&Vec::<String>::from_toml(value)?)?)
    }
    fn to_toml(&self) -> String {
        self.to_strings().to_toml()
    }
}

impl SettingValue for Address {
    fn from_toml(value: &RawValue) -> Result<Self, ValueError> {
        match expect_text(value, "an address such as \"127.0.0.1:7379\"")? {
            "" => Err(invalid_value(value, "host:port or unix:///path")),
            text if text.contains(['@', '=']) => Address::parse(text).map_err(ValueError::SecretAddress),
            text => Address::parse(text).map_err(|error| ValueError::Address(text.to_owned(), error)),
        }
    }
    fn to_toml(&self) -> String {
        toml_quoted(&self.to_string())
    }
}

impl SettingValue for Option<Address> {
    fn from_toml(value: &RawValue) -> Result<Self, ValueError> {
        if equals_keyword(value, "off") { Ok(None) } else { Address::from_toml(value).map(Some) }
    }
    fn to_toml(&self) -> String {
        self.as_ref().map_or_else(|| toml_quoted("off"), Address::to_toml)
    }
}

impl SettingValue for Upstream {
    fn from_toml(value: &RawValue) -> Result<Self, ValueError> {
        let url = expect_text(value, "a URL such as \"redis://10.0.0.5:6379\", or \"embedded\"")?;
        Ok(Upstream::parse(url)?)
    }
    fn to_toml(&self) -> String {
        toml_quoted(&self.to_string())
    }
}
