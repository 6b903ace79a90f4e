//! Describes the arguments of a command, as `COMMAND DOCS` reports them.

#[derive(Debug)]
pub struct Argument {
    /// The argument's name in `COMMAND DOCS`, unique within its command.
    pub(crate) name: &'static str,
    /// The placeholder shown in redis-cli hints.
    pub display: &'static str,
    pub kind: ArgumentKind,
    /// The keyword that precedes the value, or for [`ArgumentKind::Token`] the keyword itself.
    pub token: Option<&'static str>,
    pub is_optional: bool,
    /// Whether the argument can be repeated.
    pub is_multiple: bool,
}

/// The type of an argument in `COMMAND DOCS`.
#[derive(Debug)]
pub enum ArgumentKind {
    Key,
    /// A binary-safe string.
    String,
    Integer,
    /// A keyword without a value.
    Token,
    Pattern,
    /// Exactly one of the nested arguments.
    OneOf(&'static [Argument]),
    /// All of the nested arguments, in order.
    Block(&'static [Argument]),
}

pub(super) const fn required(name: &'static str, kind: ArgumentKind) -> Argument {
    Argument { name, display: name, kind, token: None, is_optional: false, is_multiple: false }
}

pub(super) const fn optional(name: &'static str, kind: ArgumentKind) -> Argument {
    Argument { is_optional: true, ..required(name, kind) }
}

pub(super) const fn repeated(name: &'static str, kind: ArgumentKind) -> Argument {
    Argument { is_multiple: true, ..required(name, kind) }
}

/// An optional `TOKEN value` pair.
pub(super) const fn option(token: &'static str, name: &'static str, kind: ArgumentKind) -> Argument {
    Argument { token: Some(token), ..optional(name, kind) }
}

pub(super) const fn keyword(name: &'static str, token: &'static str) -> Argument {
    Argument { token: Some(token), ..required(name, ArgumentKind::Token) }
}

pub(super) const fn subcommand(name: &'static str, token: &'static str, arguments: &'static [Argument]) -> Argument {
    Argument { token: Some(token), ..required(name, ArgumentKind::Block(arguments)) }
}
