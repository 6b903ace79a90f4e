//! What must hold for any bytes, target by target. `cargo fuzz` looks for bytes for which it does not, with `fuzz_targets/`; `tests/parsers/fuzz.rs` tries
//! variations of the corpus with the stable compiler.

mod live;
mod text;
mod wire;

/// One thing that reads what others may have written.
pub struct Target {
    /// As its folder in `corpus/` and its file in `fuzz_targets/` are called.
    pub name: &'static str,
    /// Panics where it reads them wrongly.
    pub check: fn(&[u8]),
}

/// All of them.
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

/// Checks `data` as the target of that name does.
pub fn check(name: &str, data: &[u8]) {
    for target in TARGETS.iter().filter(|target| target.name == name) {
        (target.check)(data);
    }
}
