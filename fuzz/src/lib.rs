//! The properties that the fuzz targets check for arbitrary input. `cargo fuzz` runs them through `fuzz_targets/`, and
//! `tests/parsers/fuzz.rs` runs them on mutations of the corpus with the stable compiler.

mod live;
mod text;
mod wire;

/// A fuzz target: one parser of untrusted input.
pub struct Target {
    /// The name of the target's directory in `corpus/` and of its file in `fuzz_targets/`.
    pub name: &'static str,
    /// Panics if the input is handled incorrectly.
    pub check: fn(&[u8]),
}

/// All fuzz targets.
pub const TARGETS: [Target; 8] = [
    Target { name: "requests", check: wire::requests },
    Target { name: "replies", check: wire::replies },
    Target { name: "proxy_header", check: wire::proxy_header },
    Target { name: "lock_arguments", check: text::lock_arguments },
    Target { name: "acl_rules", check: text::acl_rules },
    Target { name: "configuration", check: text::configuration },
    Target { name: "http", check: live::http },
    Target { name: "sessions", check: live::sessions },
];

/// Runs the target called `name` on `data`.
pub fn check(name: &str, data: &[u8]) {
    for target in TARGETS.iter().filter(|target| target.name == name) {
        (target.check)(data);
    }
}
