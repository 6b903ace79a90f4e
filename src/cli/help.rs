//! What each subcommand's help adds to its own flags: the configuration flags that affect it, and examples. Every subcommand accepts all
//! configuration flags.

use clap::{Arg, Command, CommandFactory};

use super::args::CliArgs;
use super::examples;

/// Lists the configuration flags after a subcommand's own.
const CONFIG_FLAG_DISPLAY_ORDER: usize = 100;

/// The command line's definition, for parsing, help, completions and man pages.
pub(super) fn command() -> Command {
    let root = CliArgs::command();
    let flags: Vec<Arg> = root.get_arguments().filter(|flag| flag.is_global_set()).cloned().collect();
    add_examples(root.mut_subcommands(|subcommand| add_config_flags(subcommand, &[], &flags)), &[])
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

/// Clap copies a global flag only to subcommands that lack it, so each gets its own copy, hidden or not.
fn add_config_flags(command: Command, parents: &[&str], flags: &[Arg]) -> Command {
    let name = command.get_name().to_owned();
    let path = [parents, &[&name]].concat();
    let copy = |flag: &Arg| {
        flag.clone().hide(!has_effect(flag.get_id().as_str(), &path)).display_order(CONFIG_FLAG_DISPLAY_ORDER)
    };
    command.args(flags.iter().map(copy)).mut_subcommands(|subcommand| add_config_flags(subcommand, &path, flags))
}

fn has_effect(flag: &str, subcommand: &[&str]) -> bool {
    let flags: &[&str] = match subcommand {
        ["serve" | "config", ..] => return true,
        ["exec" | "bench" | "top" | "status"] | ["locks", "history" | "profile"] => &["config", "listen"],
        ["locks", "acquire" | "extend" | "release"] => &["config", "listen"],
        ["ping"] => &["config", "listen", "upstream"],
        ["learn"] => &["config", "listen", "fair"],
        ["locks", "import"] => &["config", "upstream", "default_db"],
        ["check" | "locks", ..] => &["config", "upstream", "default_db", "fair"],
        _ => &[],
    };
    flags.contains(&flag)
}
