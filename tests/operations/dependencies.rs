//! All dependencies come from crates.io and have licences that are compatible with Lockgate's.

use std::iter::Peekable;
use std::process::Command;

use serde_json::Value;

/// The allowed licences. They only require that their text is included.
const LICENCES: [&str; 10] = [
    "MIT",
    "Apache-2.0",
    "Apache-2.0 WITH LLVM-exception",
    "BSD-2-Clause",
    "BSD-3-Clause",
    "BSL-1.0",
    "ISC",
    "Unicode-3.0",
    "Unlicense",
    "Zlib",
];
const REGISTRY: &str = "registry+https://github.com/rust-lang/crates.io-index";

/// Returns true if an SPDX expression is satisfied by the allowed licences. `AND` binds more tightly than `OR`, which older crates write as
/// `/`.
fn is_allowed(expression: &str) -> bool {
    let spaced = expression.replace('/', " OR ").replace('(', " ( ").replace(')', " ) ").replace(" WITH ", "_WITH_");
    any(&mut spaced.split_whitespace().peekable())
}

fn any<'a>(args: &mut Peekable<impl Iterator<Item = &'a str>>) -> bool {
    let mut is_any = all(args);
    while args.next_if_eq(&"OR").is_some() {
        is_any |= all(args);
    }
    is_any
}

fn all<'a>(args: &mut Peekable<impl Iterator<Item = &'a str>>) -> bool {
    let mut are_all = one(args);
    while args.next_if_eq(&"AND").is_some() {
        are_all &= one(args);
    }
    are_all
}

fn one<'a>(args: &mut Peekable<impl Iterator<Item = &'a str>>) -> bool {
    match args.next() {
        Some("(") => {
            let is_any = any(args);
            args.next() == Some(")") && is_any
        }
        Some(name) => LICENCES.contains(&name.replace("_WITH_", " WITH ").as_str()),
        None => false,
    }
}

#[test]
fn an_expression_is_read_as_it_is_meant() {
    assert!(
        is_allowed("GPL-3.0 OR MIT") && is_allowed("MIT/GPL-3.0") && is_allowed("(MIT OR GPL-3.0) AND Unicode-3.0")
    );
    assert!(!is_allowed("GPL-3.0") && !is_allowed("MIT AND GPL-3.0") && !is_allowed("") && !is_allowed("(ISC"));
    assert!(is_allowed("MIT OR GPL-3.0 AND LGPL-3.0") && !is_allowed("GPL-3.0 OR MIT AND LGPL-3.0"));
}

#[test]
fn every_package_is_public_and_free_to_give_away() {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["metadata", "--locked", "--offline", "--format-version", "1", "--filter-platform"]);
    let output = cargo.arg("x86_64-unknown-linux-gnu").current_dir(env!("CARGO_MANIFEST_DIR")).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let reported: Value = serde_json::from_slice(&output.stdout).unwrap();
    let packages = reported["packages"].as_array().unwrap();
    assert!(packages.len() > 100, "{} packages", packages.len());
    for package in packages.iter().filter(|package| !package["source"].is_null()) {
        let name = &package["name"];
        let licence = package["license"].as_str().unwrap_or_default();
        assert_eq!(package["source"], REGISTRY, "{name}");
        assert!(is_allowed(licence), "{name} is under '{licence}'");
    }
}
