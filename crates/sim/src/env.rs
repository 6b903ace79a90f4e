//! The environment variables that select seeds and the number of runs.

/// Returns the value of a numeric variable, if it is set. Panics on any other text, which would otherwise start the default runs.
pub fn env_number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} is a number, not {text:?}")))
}
