//! Determines which databases a command accesses, for `db=` rules. `COMMAND` does not report this, so the classification was derived by
//! testing every command on Valkey 9.1.

use super::category::Categories;
use crate::arguments::parse_integer;

/// The databases that a command accesses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum DatabaseScope {
    NoDatabase,
    /// The connection's selected database.
    Current,
    AllDatabases,
    /// Only the databases named in the arguments (`SELECT`, `SWAPDB`).
    FromArgs,
    /// The selected database and the one in the second argument (`MOVE`).
    CurrentAndSecondArg,
    /// The selected database and those in `DB` options (`COPY`).
    CurrentAndDbOption,
}

impl DatabaseScope {
    /// Classifies a command by its lowercase name, its categories and whether it has keys.
    pub fn for_command(name: &str, categories: Categories, has_keys: bool) -> DatabaseScope {
        const DATA: Categories = Categories::KEYSPACE.union(Categories::READ).union(Categories::WRITE);
        match name {
            "select" | "swapdb" => DatabaseScope::FromArgs,
            "move" => DatabaseScope::CurrentAndSecondArg,
            "copy" => DatabaseScope::CurrentAndDbOption,
            "flushall" | "cluster|cancelslotmigrations" | "cluster|flushslot" | "cluster|migrateslots" => {
                DatabaseScope::AllDatabases
            }
            _ if has_keys || categories.intersects(DATA) => DatabaseScope::Current,
            _ => DatabaseScope::NoDatabase,
        }
    }

    /// Whether the command's arguments can name databases.
    pub fn depends_on_args(self) -> bool {
        matches!(self, DatabaseScope::FromArgs | DatabaseScope::CurrentAndSecondArg | DatabaseScope::CurrentAndDbOption)
    }

    /// Returns the index of the first argument that names a forbidden database. Returns 0 if the command uses a forbidden database without
    /// naming it. `db` is the selected database.
    pub fn first_denied_arg(
        self,
        args: &[&[u8]],
        db: u32,
        db_count: u32,
        allowed: impl Fn(u32) -> bool,
    ) -> Option<usize> {
        let number = |arg: &&[u8]| u32::try_from(parse_integer(arg)?).ok().filter(|number| *number < db_count);
        // If any database number is invalid, the command fails anyway, so nothing is denied.
        let named = |indices: &mut dyn Iterator<Item = usize>| {
            let mut denied = None;
            for at in indices {
                let number = args.get(at).and_then(number)?;
                if denied.is_none() && !allowed(number) {
                    denied = Some(at);
                }
            }
            denied
        };
        let current = || (!allowed(db)).then_some(0);
        match self {
            DatabaseScope::NoDatabase => None,
            DatabaseScope::Current => current(),
            DatabaseScope::AllDatabases => (0..db_count).any(|db| !allowed(db)).then_some(0),
            DatabaseScope::FromArgs => named(&mut (1..args.len())),
            DatabaseScope::CurrentAndSecondArg => named(&mut [2].into_iter()).or_else(current),
            DatabaseScope::CurrentAndDbOption => {
                db_option_indices(args).and_then(|indices| named(&mut indices.into_iter())).or_else(current)
            }
        }
    }
}

/// The indices of the `DB` option values of a `COPY` command, or `None` if its options are invalid.
fn db_option_indices(args: &[&[u8]]) -> Option<Vec<usize>> {
    let mut indices = Vec::new();
    let mut at = 3;
    while let Some(arg) = args.get(at) {
        if arg.eq_ignore_ascii_case(b"replace") {
            at += 1;
        } else if arg.eq_ignore_ascii_case(b"db") && at + 1 < args.len() {
            indices.push(at + 1);
            at += 2;
        } else {
            return None;
        }
    }
    Some(indices)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn denied(scope: DatabaseScope, line: &str, allowed: &[u32]) -> Option<usize> {
        let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        scope.first_denied_arg(&args, 0, 16, |db| allowed.contains(&db))
    }

    #[test]
    fn database_arguments_are_checked() {
        assert_eq!(denied(DatabaseScope::FromArgs, "SELECT 1", &[1]), None);
        assert_eq!(denied(DatabaseScope::FromArgs, "SELECT 1", &[0]), Some(1));
        assert_eq!(
            denied(DatabaseScope::FromArgs, "SELECT 99", &[]),
            None,
            "no such database, so the command itself fails"
        );
        assert_eq!(denied(DatabaseScope::FromArgs, "SWAPDB 1 2", &[1]), Some(2));
        assert_eq!(denied(DatabaseScope::FromArgs, "SWAPDB 1 x", &[]), None);
        assert_eq!(denied(DatabaseScope::CurrentAndSecondArg, "MOVE k 1", &[1]), Some(0));
        assert_eq!(denied(DatabaseScope::CurrentAndSecondArg, "MOVE k 1", &[0]), Some(2));
        assert_eq!(denied(DatabaseScope::CurrentAndDbOption, "COPY a b REPLACE DB 3", &[0]), Some(5));
        assert_eq!(denied(DatabaseScope::CurrentAndDbOption, "COPY a b x DB 3", &[0]), None);
        assert_eq!(denied(DatabaseScope::CurrentAndDbOption, "COPY a b DB 1 DB 2", &[1, 2]), Some(0));
    }

    #[test]
    fn other_commands_use_the_selected_database_all_or_none() {
        assert_eq!(denied(DatabaseScope::Current, "GET k", &[1]), Some(0));
        assert_eq!(denied(DatabaseScope::AllDatabases, "FLUSHALL", &[0, 1]), Some(0));
        assert_eq!(denied(DatabaseScope::AllDatabases, "FLUSHALL", &(0..16).collect::<Vec<_>>()), None);
        assert_eq!(denied(DatabaseScope::NoDatabase, "PING", &[]), None);
    }
}
