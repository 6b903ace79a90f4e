//! Untyped configuration values from the file, the environment and the flags, each with its source location.

use std::collections::HashSet;
use std::fmt;
use std::path::Path;
use std::sync::Arc;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

/// Where a value was set. Shown in errors and by `config dump`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SettingOrigin {
    /// The value was not set.
    Default,
    /// A position in the configuration file. Lines and columns start at 1; columns count characters.
    File {
        path: Arc<Path>,
        line: usize,
        column: usize,
    },
    Environment(String),
    Flag(&'static str),
}

impl fmt::Display for SettingOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SettingOrigin::Default => write!(f, "default"),
            SettingOrigin::File { path, line, column } => write!(f, "{}:{line}:{column}", path.display()),
            SettingOrigin::Environment(name) => write!(f, "{name}"),
            SettingOrigin::Flag(name) => write!(f, "{name}"),
        }
    }
}

/// An untyped configuration value.
#[derive(Clone, Debug)]
pub enum RawValue {
    /// A string. Scalar values from the environment and from flags are always strings.
    Text(String),
    Integer(i64),
    Bool(bool),
    List(Vec<LocatedValue>),
    /// A table, with its entries in file order.
    Table(Vec<TomlTableEntry>),
    /// A TOML value that no setting accepts: a float, a date or an integer beyond 64 bits. Holds a description for the error message.
    Other(&'static str),
}

impl RawValue {
    pub fn as_text(&self) -> Option<&str> {
        if let RawValue::Text(text) = self { Some(text) } else { None }
    }

    /// Describes the value's type for error messages, as in "a string" or "a table".
    pub fn type_name(&self) -> &'static str {
        match self {
            RawValue::Text(_) => "a string",
            RawValue::Integer(_) => "a number",
            RawValue::Bool(_) => "true or false",
            RawValue::List(_) => "a list",
            RawValue::Table(_) => "a table",
            RawValue::Other(kind) => kind,
        }
    }
}

/// A value and its source location.
#[derive(Clone, Debug)]
pub struct LocatedValue {
    pub value: RawValue,
    pub origin: SettingOrigin,
}

/// One key-value pair of a table.
#[derive(Clone, Debug)]
pub struct TomlTableEntry {
    pub name: String,
    /// The location of the key. The value's location is in `node`.
    pub key_origin: SettingOrigin,
    pub located_value: LocatedValue,
}

/// A configuration error or warning, with its location and fix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigProblem {
    pub origin: SettingOrigin,
    /// The dotted key name, such as "links.shared", if it is known.
    pub key: Option<String>,
    /// What is wrong and what to write instead.
    pub(crate) message: String,
}

impl ConfigProblem {
    /// Creates a problem about the setting `key`. `origin` is `None` if the setting has its default value.
    pub(crate) fn new(origin: Option<&SettingOrigin>, key: &str, message: String) -> Self {
        ConfigProblem { origin: origin.cloned().unwrap_or(SettingOrigin::Default), key: Some(key.to_owned()), message }
    }
}

impl fmt::Display for ConfigProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.origin != SettingOrigin::Default {
            write!(f, "{}: ", self.origin)?;
        }
        if let Some(key) = &self.key {
            write!(f, "{key}: ")?;
        }
        write!(f, "{}", self.message)
    }
}

/// The settings that keep clients out. A variable without a value must not turn one of them off, or empty a password in it.
pub(crate) const ACCESS_SETTINGS: [&str; 4] = ["acl.file", "acl.users", "tls.client_ca", "tls.client_crl"];

/// Reads a TOML document. `variable` looks up `${NAME}` in its strings.
pub fn parse_toml_file(
    path: &Path,
    text: &str,
    variable: &dyn Fn(&str) -> Option<String>,
) -> Result<Vec<TomlTableEntry>, Vec<ConfigProblem>> {
    let path: Arc<Path> = path.into();
    let positions = TextPositions::new(text);
    let origin_at = |offset| {
        let (line, column) = positions.line_and_column(offset);
        SettingOrigin::File { path: path.clone(), line, column }
    };
    let mut builder = TomlConverter { origin_at_offset: &origin_at, variable, problems: Vec::new() };
    let (table, errors) = DeTable::parse_recoverable(text);
    let lines: Vec<&str> = text.lines().collect();
    let mut reported_lines = HashSet::new();
    for error in &errors {
        let offset = error.span().map_or(0, |span| span.start);
        let (line, _) = positions.line_and_column(offset);
        // Only the first error on each line is reported, because the others usually follow from it.
        if reported_lines.insert(line) {
            let message = explain_syntax_error(error.message(), lines.get(line - 1).unwrap_or(&""));
            builder.problems.push(ConfigProblem { origin: origin_at(offset), key: None, message });
        }
    }
    let entries = if errors.is_empty() { builder.convert_table(table.get_ref(), "") } else { Vec::new() };
    if builder.problems.is_empty() { Ok(entries) } else { Err(builder.problems) }
}

/// Why a TOML value cannot be read, or its variables cannot be expanded.
#[derive(Debug, thiserror::Error)]
pub enum TreeError {
    #[error("is not a TOML value ({0}); write it as in the file, on one line")]
    NotToml(String),
    /// The first problem of the values that are nested in an inline one.
    #[error("{0}")]
    InValue(String),
    #[error("the environment variable {0} is empty, which would let more clients in; set it")]
    EmptyVariable(String),
    #[error("the environment variable {0} is not set; set it, or write the value here")]
    UnsetVariable(String),
    #[error("has '${{' without its '}}'; use ${{NAME}}, or $$ for a literal dollar sign")]
    UnclosedVariable,
    #[error("has an invalid variable name in ${{…}}; use ${{NAME}}, or $$ for a literal dollar sign")]
    InvalidVariableName,
}

/// Parses an inline TOML value, such as `[{ match = "orders:*" }]`. Every nested value gets `origin` as its source location.
pub fn parse_inline_toml(text: &str, origin: &SettingOrigin) -> Result<LocatedValue, TreeError> {
    let value = DeValue::parse(text).map_err(|error| TreeError::NotToml(first_line(error.message()).to_string()))?;
    let mut builder =
        TomlConverter { origin_at_offset: &|_| origin.clone(), variable: &|_| None, problems: Vec::new() };
    let node = builder.convert_value(&value, "");
    builder.problems.first().map_or(Ok(node), |problem| Err(TreeError::InValue(problem.message.clone())))
}

/// Converts parsed TOML into tree nodes, and expands the variables in its strings.
struct TomlConverter<'a> {
    /// Converts a byte offset in the TOML text to a source location.
    origin_at_offset: &'a dyn Fn(usize) -> SettingOrigin,
    variable: &'a dyn Fn(&str) -> Option<String>,
    problems: Vec<ConfigProblem>,
}

impl TomlConverter<'_> {
    fn convert_table(&mut self, table: &DeTable<'_>, prefix: &str) -> Vec<TomlTableEntry> {
        let mut entries = Vec::new();
        for (name, value) in table {
            let offset = name.span().start;
            let name = name.get_ref().to_string();
            let located_value = self.convert_value(value, &join_dotted_key(prefix, &name));
            entries.push((offset, TomlTableEntry { name, key_origin: (self.origin_at_offset)(offset), located_value }));
        }
        entries.sort_by_key(|(offset, _)| *offset);
        entries.into_iter().map(|(_, entry)| entry).collect()
    }

    fn convert_value(&mut self, value: &Spanned<DeValue<'_>>, key: &str) -> LocatedValue {
        let origin = (self.origin_at_offset)(value.span().start);
        let value = match value.get_ref() {
            DeValue::String(text) => RawValue::Text(self.expand(text, key).unwrap_or_else(|error| {
                self.problems.push(ConfigProblem::new(Some(&origin), key, error.to_string()));
                String::new()
            })),
            DeValue::Integer(digits) => i64::from_str_radix(digits.as_str(), digits.radix())
                .map_or(RawValue::Other("a number that is too large"), RawValue::Integer),
            DeValue::Float(_) => RawValue::Other("a number with a fraction"),
            DeValue::Boolean(flag) => RawValue::Bool(*flag),
            DeValue::Datetime(_) => RawValue::Other("a date"),
            DeValue::Array(items) => RawValue::List(items.iter().map(|item| self.convert_value(item, key)).collect()),
            DeValue::Table(table) => RawValue::Table(self.convert_table(table, key)),
        };
        LocatedValue { value, origin }
    }

    fn expand(&self, text: &str, key: &str) -> Result<String, TreeError> {
        expand_env_vars(text, &|name| match (self.variable)(name) {
            Some(value) if value.trim().is_empty() && ACCESS_SETTINGS.contains(&key) => {
                Err(TreeError::EmptyVariable(name.to_owned()))
            }
            Some(value) => Ok(value),
            None => Err(TreeError::UnsetVariable(name.to_owned())),
        })
    }
}

/// Joins `links` and `shared` into `links.shared`.
pub fn join_dotted_key(prefix: &str, name: &str) -> String {
    if prefix.is_empty() { name.to_owned() } else { format!("{prefix}.{name}") }
}

/// Expands `${NAME}` to the variable's value and `$$` to a dollar sign.
fn expand_env_vars(text: &str, variable: &dyn Fn(&str) -> Result<String, TreeError>) -> Result<String, TreeError> {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('$') {
        out.push_str(before);
        let Some(reference) = after.strip_prefix('{') else {
            out.push('$');
            rest = after.strip_prefix('$').unwrap_or(after);
            continue;
        };
        let (name, after) = reference.split_once('}').ok_or(TreeError::UnclosedVariable)?;
        if name.is_empty() || !name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_') {
            return Err(TreeError::InvalidVariableName);
        }
        out.push_str(&variable(name)?);
        rest = after;
    }
    out.push_str(rest);
    Ok(out)
}

/// Finds the line and column of an offset without reading the text from its start, because a file can have many thousand values.
struct TextPositions<'a> {
    text: &'a [u8],
    /// The line and column at each multiple of `BLOCK_BYTES`.
    block_starts: Vec<(usize, usize)>,
}

const BLOCK_BYTES: usize = 64;

impl<'a> TextPositions<'a> {
    fn new(text: &'a str) -> Self {
        let mut block_starts = vec![(1, 1)];
        for (index, block) in text.as_bytes().as_chunks::<BLOCK_BYTES>().0.iter().enumerate() {
            block_starts.push(Self::advance(block_starts[index], block));
        }
        TextPositions { text: text.as_bytes(), block_starts }
    }

    fn line_and_column(&self, offset: usize) -> (usize, usize) {
        let offset = offset.min(self.text.len());
        let block = offset / BLOCK_BYTES;
        Self::advance(self.block_starts[block], &self.text[block * BLOCK_BYTES..offset])
    }

    fn advance(start: (usize, usize), bytes: &[u8]) -> (usize, usize) {
        bytes.iter().fold(start, |(line, column), byte| match byte {
            b'\n' => (line + 1, 1),
            // These bytes continue a character in UTF-8.
            0x80..=0xbf => (line, column),
            _ => (line, column + 1),
        })
    }
}

fn first_line(message: &str) -> &str {
    message.lines().next().unwrap_or(message)
}

/// The parser's message plus the likely cause. The line itself is not quoted, because it may contain a password.
fn explain_syntax_error(message: &str, line: &str) -> String {
    let message = first_line(message);
    let value = line.split_once('=').map(|(_, value)| value.trim()).unwrap_or("");
    let hint = if message.contains("duplicate") {
        "duplicate key or table; keep one of them"
    } else if line.contains(['“', '”', '„', '‘', '’']) && !value.starts_with(['"', '\'']) {
        "it has typographic quotes; use plain double quotes (\")"
    } else if line.chars().any(|c| !c.is_ascii() && (c.is_whitespace() || matches!(c, '\u{200b}' | '\u{feff}'))) {
        "it has an invisible character, such as a non-breaking space; type the line again"
    } else if value.starts_with('"') && message.contains("escape") {
        "a backslash starts an escape in double quotes; use single quotes, or write \\\\"
    } else if !line.contains('=') && !line.trim_start().starts_with('[') {
        "a line is `key = value`, `[table]` or `# comment`"
    } else if line.contains('=') && value.is_empty() {
        "the value is missing"
    } else if !value.is_empty() && !value.starts_with(['"', '\'', '[', '{']) {
        "strings, addresses and durations need double quotes, as in listen = \"127.0.0.1:7379\" or max_ttl = \"2h\""
    } else if value.starts_with('"') && value.matches('"').count() % 2 == 1 {
        "a closing double quote is missing"
    } else {
        "see docs/reference/configuration.md for the syntax"
    };
    format!("is not valid TOML ({message}); {hint}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expand(text: &str) -> Result<String, String> {
        expand_env_vars(text, &|name| {
            (name == "PW").then(|| "s${X}".to_owned()).ok_or(TreeError::UnsetVariable(name.to_owned()))
        })
        .map_err(|error| error.to_string())
    }

    #[test]
    fn variables_are_expanded_only_once() {
        assert_eq!(expand("a${PW}b"), Ok("as${X}b".to_owned()));
        assert_eq!(expand("$$5 and $ and a$"), Ok("$5 and $ and a$".to_owned()));
        assert!(expand("${NONE}").expect_err("unset").contains("NONE is not set"));
        assert!(expand("${PW").expect_err("open").contains("without its '}'"));
        assert!(expand("${}").expect_err("empty").contains("invalid variable name"));
    }
}
