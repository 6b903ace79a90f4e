//! Untyped configuration values from the file, the environment and the flags, each with its source location.

use std::fmt;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

/// Where a value was set. Shown in errors and by `config dump`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// The value was not set.
    Default,
    File {
        /// The path as the user gave it.
        path: Arc<Path>,
        /// 1-based.
        line: usize,
        /// 1-based, counted in characters.
        column: usize,
    },
    Environment(String),
    Flag(&'static str),
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Origin::Default => write!(f, "default"),
            Origin::File { path, line, column } => write!(f, "{}:{line}:{column}", path.display()),
            Origin::Environment(name) => write!(f, "{name}"),
            Origin::Flag(name) => write!(f, "{name}"),
        }
    }
}

/// An untyped configuration value.
#[derive(Clone, Debug)]
pub enum TreeValue {
    /// A string. Scalar values from the environment and from flags are always strings.
    Text(String),
    Integer(i64),
    Bool(bool),
    List(Vec<TreeNode>),
    /// A table, with its entries in file order.
    Table(Vec<TreeEntry>),
    /// A type that no key accepts (a float, a date, an integer beyond 64 bits), with its description for the error.
    Other(&'static str),
}

impl TreeValue {
    /// Describes the value's type for error messages, as in "a string" or "a table".
    pub fn kind(&self) -> &'static str {
        match self {
            TreeValue::Text(_) => "a string",
            TreeValue::Integer(_) => "a number",
            TreeValue::Bool(_) => "true or false",
            TreeValue::List(_) => "a list",
            TreeValue::Table(_) => "a table",
            TreeValue::Other(kind) => kind,
        }
    }
}

/// A value and its source location.
#[derive(Clone, Debug)]
pub struct TreeNode {
    pub value: TreeValue,
    pub origin: Origin,
}

/// One key-value pair of a table.
#[derive(Clone, Debug)]
pub struct TreeEntry {
    /// The key as written.
    pub name: String,
    /// The location of the key. The value's location is in `node`.
    pub origin: Origin,
    pub node: TreeNode,
}

/// A configuration error or warning, with its location and fix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigProblem {
    pub origin: Origin,
    /// The dotted key name, such as "links.shared", if it is known.
    pub key: Option<String>,
    /// What is wrong and what to write instead.
    pub message: String,
}

impl fmt::Display for ConfigProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.origin != Origin::Default {
            write!(f, "{}: ", self.origin)?;
        }
        if let Some(key) = &self.key {
            write!(f, "{key}: ")?;
        }
        write!(f, "{}", self.message)
    }
}

/// Turns byte offsets of a text into lines and columns.
struct SourceMap<'a> {
    path: Arc<Path>,
    text: &'a str,
}

impl SourceMap<'_> {
    fn origin_of(&self, span: &Range<usize>) -> Origin {
        let before = self.text.get(..span.start.min(self.text.len())).unwrap_or(self.text);
        let line_start = before.rfind('\n').map_or(0, |newline| newline + 1);
        Origin::File {
            path: Arc::clone(&self.path),
            line: before.matches('\n').count() + 1,
            column: before[line_start..].chars().count() + 1,
        }
    }
}

/// Reads a TOML document. `variable` looks up `${NAME}` in its strings.
pub fn parse_file(
    path: &Path,
    text: &str,
    variable: &dyn Fn(&str) -> Option<String>,
) -> Result<Vec<TreeEntry>, Vec<ConfigProblem>> {
    let source_map = SourceMap { path: path.into(), text };
    let (table, errors) = DeTable::parse_recoverable(text);
    if !errors.is_empty() {
        // Only the first error on each line is reported, because the others usually follow from it.
        let mut problems: Vec<ConfigProblem> = Vec::new();
        for error in errors {
            let span = error.span().unwrap_or(0..0);
            let origin = source_map.origin_of(&span);
            let is_follow_up = problems.iter().any(|seen| same_line(&seen.origin, &origin));
            if !is_follow_up {
                let message = explain_syntax_error(error.message(), line_around(text, span.start));
                problems.push(ConfigProblem { origin, key: None, message });
            }
        }
        return Err(problems);
    }
    let mut problems = Vec::new();
    let entries = table_entries(table.get_ref(), "", &source_map, variable, &mut problems);
    if problems.is_empty() { Ok(entries) } else { Err(problems) }
}

/// Reads a list or a table that an environment variable holds, as `[{ match = "orders:*" }]`.
pub fn parse_variable(name: &str, text: &str) -> Result<TreeNode, ConfigProblem> {
    let origin = Origin::Environment(name.to_owned());
    let invalid = |message: String| ConfigProblem { origin: origin.clone(), key: None, message };
    let value = DeValue::parse(text).map_err(|error| {
        invalid(format!("is not a TOML value ({}); write it as in the file, on one line", first_line(error.message())))
    })?;
    let source_map = SourceMap { path: PathBuf::new().into(), text };
    let mut problems = Vec::new();
    let mut node = value_node(&value, "", &source_map, &|_| None, &mut problems);
    if let Some(problem) = problems.into_iter().next() {
        return Err(invalid(problem.message));
    }
    set_origin_recursively(&mut node, &origin);
    Ok(node)
}

fn set_origin_recursively(node: &mut TreeNode, origin: &Origin) {
    node.origin = origin.clone();
    match &mut node.value {
        TreeValue::List(items) => items.iter_mut().for_each(|item| set_origin_recursively(item, origin)),
        TreeValue::Table(entries) => entries.iter_mut().for_each(|entry| {
            entry.origin = origin.clone();
            set_origin_recursively(&mut entry.node, origin);
        }),
        _ => {}
    }
}

fn table_entries(
    table: &DeTable<'_>,
    prefix: &str,
    source_map: &SourceMap<'_>,
    variable: &dyn Fn(&str) -> Option<String>,
    problems: &mut Vec<ConfigProblem>,
) -> Vec<TreeEntry> {
    let mut entries: Vec<(usize, TreeEntry)> = table
        .iter()
        .map(|(name, value)| {
            let path = join_key(prefix, name.get_ref());
            let node = value_node(value, &path, source_map, variable, problems);
            let origin = source_map.origin_of(&name.span());
            (name.span().start, TreeEntry { name: name.get_ref().to_string(), origin, node })
        })
        .collect();
    entries.sort_by_key(|(start, _)| *start);
    entries.into_iter().map(|(_, entry)| entry).collect()
}

fn value_node(
    value: &Spanned<DeValue<'_>>,
    path: &str,
    source_map: &SourceMap<'_>,
    variable: &dyn Fn(&str) -> Option<String>,
    problems: &mut Vec<ConfigProblem>,
) -> TreeNode {
    let origin = source_map.origin_of(&value.span());
    let value = match value.get_ref() {
        DeValue::String(text) => match expand_variables(text, variable) {
            Ok(text) => TreeValue::Text(text),
            Err(message) => {
                problems.push(ConfigProblem { origin: origin.clone(), key: Some(path.to_owned()), message });
                TreeValue::Text(String::new())
            }
        },
        DeValue::Integer(digits) => match i64::from_str_radix(digits.as_str(), digits.radix()) {
            Ok(number) => TreeValue::Integer(number),
            Err(_) => TreeValue::Other("a number that is too large"),
        },
        DeValue::Float(_) => TreeValue::Other("a number with a fraction"),
        DeValue::Boolean(flag) => TreeValue::Bool(*flag),
        DeValue::Datetime(_) => TreeValue::Other("a date"),
        DeValue::Array(items) => {
            TreeValue::List(items.iter().map(|item| value_node(item, path, source_map, variable, problems)).collect())
        }
        DeValue::Table(table) => TreeValue::Table(table_entries(table, path, source_map, variable, problems)),
    };
    TreeNode { value, origin }
}

/// Joins `links` and `shared` into `links.shared`.
pub fn join_key(prefix: &str, name: &str) -> String {
    if prefix.is_empty() { name.to_owned() } else { format!("{prefix}.{name}") }
}

/// Expands `${NAME}` to the variable's value and `$$` to a dollar sign.
fn expand_variables(text: &str, variable: &dyn Fn(&str) -> Option<String>) -> Result<String, String> {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(dollar) = rest.find('$') {
        out.push_str(&rest[..dollar]);
        let after = &rest[dollar + 1..];
        if let Some(after) = after.strip_prefix('$') {
            out.push('$');
            rest = after;
        } else if let Some(after) = after.strip_prefix('{') {
            let (name, after) = after
                .split_once('}')
                .ok_or("has '${' without its '}'; use ${NAME}, or $$ for a literal dollar sign")?;
            let is_name = !name.is_empty() && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_');
            if !is_name {
                return Err(
                    "has an invalid variable name in ${…}; use ${NAME}, or $$ for a literal dollar sign".to_owned()
                );
            }
            let value = variable(name).ok_or_else(|| {
                format!("the environment variable {name} is not set; set it, or write the value here")
            })?;
            out.push_str(&value);
            rest = after;
        } else {
            out.push('$');
            rest = after;
        }
    }
    out.push_str(rest);
    Ok(out)
}

fn same_line(a: &Origin, b: &Origin) -> bool {
    matches!((a, b), (Origin::File { line: a, .. }, Origin::File { line: b, .. }) if a == b)
}

fn line_around(text: &str, offset: usize) -> &str {
    let offset = offset.min(text.len());
    let before = text.get(..offset).unwrap_or(text);
    let start = before.rfind('\n').map_or(0, |newline| newline + 1);
    text.get(start..).and_then(|rest| rest.lines().next()).unwrap_or("")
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
        "see docs/configuration.md for the syntax"
    };
    format!("is not valid TOML ({message}); {hint}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expand(text: &str) -> Result<String, String> {
        expand_variables(text, &|name| (name == "PW").then(|| "s${X}".to_owned()))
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
