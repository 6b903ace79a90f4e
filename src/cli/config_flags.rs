//! The flags that override the configuration, and the subcommands on which each has an effect. Any other subcommand refuses it.

use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};

use super::args::{ConfigArgs, ConnectTlsArgs};
use super::output::{CliResult, usage_error};
use lockgate_config::CliFlags;

/// Lists the configuration flags after a subcommand's own.
const DISPLAY_ORDER: usize = 100;
const ALL_FLAGS: [&str; 6] = ["config", "listen", "admin", "upstream", "default-db", "fair"];

fn effective_flags(subcommand: &[&str]) -> &'static [&'static str] {
    match subcommand {
        [] | ["serve" | "config", ..] => &ALL_FLAGS,
        ["check"] | ["locks"] | ["locks", "list" | "force" | "export" | "import"] => {
            &["config", "listen", "upstream", "default-db", "fair"]
        }
        ["exec" | "bench" | "top" | "status" | "locks", ..] => &["config", "listen"],
        ["ping"] => &["config", "listen", "upstream"],
        ["learn"] => &["config", "listen", "fair"],
        _ => &[],
    }
}

/// Adds the flags to `command` and to each subcommand below it, hidden where they have no effect. They are no global flags, of which clap
/// would keep only those after the last subcommand that has any.
pub(super) fn add_to(command: Command, path: &[&str]) -> Command {
    let definition = ConfigArgs::augment_args(Command::new("flags"));
    let copy = |flag: &Arg| {
        let has_effect = flag.get_long().is_some_and(|name| effective_flags(path).contains(&name));
        flag.clone().hide(!has_effect).display_order(DISPLAY_ORDER)
    };
    command.args(definition.get_arguments().map(copy)).mut_subcommands(|subcommand| {
        let name = subcommand.get_name().to_owned();
        add_to(subcommand, &[path, &[&name]].concat())
    })
}

/// Collects the flags from all levels of the command line.
pub(super) fn read(program: &ArgMatches) -> CliResult<CliFlags> {
    let mut flags = CliFlags::default();
    let mut path = Vec::new();
    let mut level = Some(program);
    while let Some(matches) = level {
        let given = ConfigArgs::from_arg_matches(matches).map_err(|error| usage_error(&error.to_string()))?;
        set_once(&mut flags.config, given.config, "config")?;
        set_once(&mut flags.listen, given.listen, "listen")?;
        set_once(&mut flags.admin, given.admin, "admin")?;
        set_once(&mut flags.upstream, given.upstream, "upstream")?;
        set_once(&mut flags.default_db, given.default_db, "default-db")?;
        flags.fair.extend(given.fair);
        path.extend(matches.subcommand_name());
        level = matches.subcommand().map(|(_, matches)| matches);
    }
    allow_only(&flags, effective_flags(&path), &format!("on 'lockgate {}'", path.join(" ")))?;
    Ok(flags)
}

fn set_once<T>(flag: &mut Option<T>, value: Option<T>, name: &str) -> CliResult {
    if flag.is_some() && value.is_some() {
        return Err(usage_error(&format!("--{name} is given twice")));
    }
    *flag = flag.take().or(value);
    Ok(())
}

/// Refuses the flags that are not `allowed`. `when` ends the sentence "--flag has no effect …".
pub(super) fn allow_only(flags: &CliFlags, allowed: &[&str], when: &str) -> CliResult {
    let CliFlags { config, listen, admin, upstream, default_db, fair } = flags;
    let is_given = [
        config.is_some(),
        listen.is_some(),
        admin.is_some(),
        upstream.is_some(),
        default_db.is_some(),
        !fair.is_empty(),
    ];
    match ALL_FLAGS.into_iter().zip(is_given).find(|(name, is_given)| *is_given && !allowed.contains(name)) {
        Some((name, _)) => Err(usage_error(&format!("--{name} has no effect {when}"))),
        None => Ok(()),
    }
}

/// Refuses the certificates for a node, if no node is reached by TLS.
pub(super) fn refuse_tls_flags(tls: &ConnectTlsArgs) -> CliResult {
    match (&tls.connect_ca, &tls.connect_cert) {
        (None, None) => Ok(()),
        (Some(_), _) => Err(usage_error("--connect-ca has no effect without a rediss:// URL in --connect")),
        (None, Some(_)) => Err(usage_error("--connect-cert has no effect without a rediss:// URL in --connect")),
    }
}
