//! Describes the arguments of a command, as `COMMAND DOCS` reports them.

#[derive(Debug)]
pub struct ArgumentDoc {
    /// The argument's name in `COMMAND DOCS`, unique within its command.
    pub(crate) name: &'static str,
    /// The placeholder shown in redis-cli hints.
    pub display_text: &'static str,
    pub kind: ArgumentKind,
    /// The keyword that precedes the value, or for [`ArgumentKind::Token`] the keyword itself.
    pub keyword: Option<&'static str>,
    pub is_optional: bool,
    /// Whether the argument can be repeated.
    pub is_repeatable: bool,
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
    OneOf(&'static [ArgumentDoc]),
    /// All of the nested arguments, in order.
    Block(&'static [ArgumentDoc]),
}

pub(super) const fn required_arg(name: &'static str, kind: ArgumentKind) -> ArgumentDoc {
    ArgumentDoc { name, display_text: name, kind, keyword: None, is_optional: false, is_repeatable: false }
}

pub(super) const fn optional_arg(name: &'static str, kind: ArgumentKind) -> ArgumentDoc {
    ArgumentDoc { is_optional: true, ..required_arg(name, kind) }
}

pub(super) const fn repeated_arg(name: &'static str, kind: ArgumentKind) -> ArgumentDoc {
    ArgumentDoc { is_repeatable: true, ..required_arg(name, kind) }
}

/// An optional `TOKEN value` pair.
pub(super) const fn keyword_option(token: &'static str, name: &'static str, kind: ArgumentKind) -> ArgumentDoc {
    ArgumentDoc { keyword: Some(token), ..optional_arg(name, kind) }
}

pub(super) const fn keyword_arg(name: &'static str, token: &'static str) -> ArgumentDoc {
    ArgumentDoc { keyword: Some(token), ..required_arg(name, ArgumentKind::Token) }
}

pub(super) const fn subcommand_arg(
    name: &'static str,
    token: &'static str,
    arguments: &'static [ArgumentDoc],
) -> ArgumentDoc {
    ArgumentDoc { keyword: Some(token), ..required_arg(name, ArgumentKind::Block(arguments)) }
}
