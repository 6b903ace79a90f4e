//! What each subcommand's help adds to its own flags: the configuration flags that affect it, and examples.

use clap::{Command, CommandFactory};

use super::args::CliArgs;
use super::{config_flags, examples};

/// The command line's definition, for parsing, help, completions and man pages.
pub(super) fn command() -> Command {
    add_examples(config_flags::add_to(CliArgs::command(), &[]), &[])
}

/// Ends the help of `command`, and of each subcommand below it, with its examples.
fn add_examples(command: Command, path: &[&str]) -> Command {
    let render = |section: &examples::Section| {
        let lines: String = section.text.lines().map(|line| format!("  {line}").trim_end().to_owned() + "\n").collect();
        format!("{}:\n{lines}", section.title)
    };
    let text = examples::sections(path).iter().map(render).collect::<Vec<_>>().join("\n");
    let command = if text.is_empty() { command } else { command.after_help(text) };
    command.mut_subcommands(|subcommand| {
        let name = subcommand.get_name().to_owned();
        add_examples(subcommand, &[path, &[&name]].concat())
    })
}
