//! Reads and writes the fixtures, and compares what differs from run to run only in its numbers.

use serde_json::{Value, json};
use std::path::{Path, PathBuf};

use crate::Release;
use lockgate_testkit::Reply;

/// The folder with the fixtures of one release.
pub struct Fixtures(PathBuf);

impl Release {
    pub fn fixtures(&self) -> Fixtures {
        Fixtures(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/release").join(self.folder))
    }
}

impl Fixtures {
    pub fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    pub fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.path(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
    }

    pub fn read_json(&self, name: &str) -> Value {
        serde_json::from_str(&self.read(name)).unwrap()
    }

    pub fn write(&self, name: &str, text: &str) {
        std::fs::write(self.path(name), text).unwrap();
    }

    pub fn write_json(&self, name: &str, value: &Value) {
        self.write(name, &format!("{value:#}\n"));
    }
}

/// Replaces the folder `to` with the regular files below `from`.
pub fn copy_folder(from: &Path, to: &Path) {
    let _ = std::fs::remove_dir_all(to);
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap().map(Result::unwrap) {
        let kind = entry.file_type().unwrap();
        let target = to.join(entry.file_name());
        if kind.is_dir() {
            copy_folder(&entry.path(), &target);
        } else if kind.is_file() {
            std::fs::copy(entry.path(), target).unwrap();
        }
    }
}

/// Bytes as JSON text: one character for each byte.
pub fn latin1(bytes: &[u8]) -> String {
    bytes.iter().copied().map(char::from).collect()
}

pub fn bytes(text: &str) -> Vec<u8> {
    text.chars().map(|letter| u8::try_from(letter).unwrap()).collect()
}

pub fn to_json(reply: &Reply) -> Value {
    match reply {
        Reply::Nil => Value::Null,
        Reply::Int(number) => json!(number),
        Reply::Bool(flag) => json!(flag),
        Reply::Double(text) => json!(text.parse::<f64>().unwrap()),
        Reply::Simple(text) | Reply::BigNumber(text) => json!(text),
        Reply::Error(line) => json!(format!("-{line}")),
        Reply::Bulk(text) | Reply::Verbatim(text) => json!(latin1(text)),
        Reply::Array(items) | Reply::Set(items) | Reply::Push(items) => items.iter().map(to_json).collect(),
        Reply::Map(pairs) => pairs.iter().map(|(name, value)| (name.text(), to_json(value))).collect(),
    }
}

/// Whether `actual` has everything that `expected` has, except for the `volatile` fields. Objects may have gained fields.
pub fn includes(actual: &Value, expected: &Value, volatile: &[&str]) -> bool {
    match (actual, expected) {
        (Value::Object(actual), Value::Object(expected)) => expected.iter().all(|(name, expected)| {
            actual.get(name).is_some_and(|actual| volatile.contains(&&**name) || includes(actual, expected, volatile))
        }),
        (Value::Array(actual), Value::Array(expected)) => {
            actual.len() == expected.len() && actual.iter().zip(expected).all(|pair| includes(pair.0, pair.1, volatile))
        }
        _ => actual == expected,
    }
}
