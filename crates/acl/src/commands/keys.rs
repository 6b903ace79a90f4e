//! Finds the keys of a command and the permissions that they need, using the key specifications from `COMMAND`.

use super::custom_keys::CustomKeyFinder;
use super::key_refs::{KeyArgs, KeyPermission};
use super::own::is_lockgate_command;
use crate::arguments::parse_integer;

/// The `begin` step of a key specification: where the search for keys starts.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) enum BeginSearch {
    /// The keys start at this argument index.
    Index(i64),
    /// The keys start after `keyword`. The search for it begins at index `from`; a negative `from` searches backwards from the end.
    Keyword { keyword: Box<[u8]>, from: i64 },
    #[default]
    Unknown,
}

/// The `find_keys` step of a key specification: which arguments after the start are keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum FindKeys {
    /// The keys end at index `last`, counted from the first key, or from the end if negative. With a nonzero `limit`, only the first
    /// 1/`limit` of the remaining arguments are keys.
    Range { last: i64, step: i64, limit: i64 },
    /// The argument at offset `index` is the number of keys, and the keys start at offset `first`.
    Count { index: i64, first: i64, step: i64 },
    #[default]
    Unknown,
}

/// A key specification as reported by `COMMAND`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct KeySpec {
    pub permission: KeyPermission,
    /// Whether the argument is routed like a key without being one, such as a shard channel.
    pub is_not_key: bool,
    /// Whether the command may have keys that this specification does not find.
    pub is_incomplete: bool,
    /// Whether the required permission depends on other arguments.
    pub has_variable_flags: bool,
    pub begin: BeginSearch,
    pub find_keys: FindKeys,
}

/// Error: a `COMMAND` key specification cannot find all keys in the given arguments.
struct KeySpecMismatch;

impl KeySpec {
    /// Applies one of the key specification flags reported by `COMMAND`.
    pub fn apply_flag(&mut self, flag: &[u8]) {
        match flag {
            b"access" => self.permission = self.permission.union(KeyPermission::READ),
            b"insert" | b"update" | b"delete" => self.permission = self.permission.union(KeyPermission::WRITE),
            b"not_key" => self.is_not_key = true,
            b"incomplete" => self.is_incomplete = true,
            b"variable_flags" => self.has_variable_flags = true,
            _ => {}
        }
    }

    /// Whether this specification can miss keys of a valid command.
    fn is_partial(&self) -> bool {
        let is_unknown = self.begin == BeginSearch::Unknown || self.find_keys == FindKeys::Unknown;
        !self.is_not_key && (self.is_incomplete || is_unknown)
    }

    fn collect_keys(&self, args: &[&[u8]], keys: &mut KeyArgs) -> Result<(), KeySpecMismatch> {
        let Some(first) = self.start_index(args)? else { return Ok(()) };
        let count = i64::try_from(args.len()).map_err(|_| KeySpecMismatch)?;
        let (first, last, step) = match self.find_keys {
            FindKeys::Range { last, step, .. } if last >= 0 => (first, first.saturating_add(last), step),
            FindKeys::Range { last, step, limit: 0 } => (first, count + last, step),
            FindKeys::Range { last, step, limit } => (first, first + ((count - first) / limit + last), step),
            FindKeys::Count { index, first: offset, step } => {
                let numkeys_arg =
                    usize::try_from(first + index).ok().and_then(|at| args.get(at)).ok_or(KeySpecMismatch)?;
                let number = parse_integer(numkeys_arg).filter(|number| *number >= 0).ok_or(KeySpecMismatch)?;
                let first = first + offset;
                (first, first.saturating_add((number - 1).saturating_mul(step)), step)
            }
            FindKeys::Unknown => return Err(KeySpecMismatch),
        };
        if last >= count || last < first || first >= count || first < 0 || step < 1 {
            return Err(KeySpecMismatch);
        }
        let mut at = first;
        while at <= last {
            keys.push(usize::try_from(at).map_err(|_| KeySpecMismatch)?, self.permission);
            at += step;
        }
        if self.is_incomplete { Err(KeySpecMismatch) } else { Ok(()) }
    }

    /// The argument index at which the search starts, or `None` if the keyword is absent.
    fn start_index(&self, args: &[&[u8]]) -> Result<Option<i64>, KeySpecMismatch> {
        let (keyword, from) = match &self.begin {
            BeginSearch::Index(at) => return Ok(Some(*at)),
            BeginSearch::Unknown => return Err(KeySpecMismatch),
            BeginSearch::Keyword { keyword, from } => (keyword, *from),
        };
        let count = i64::try_from(args.len()).map_err(|_| KeySpecMismatch)?;
        // As in Redis, the search stops before the argument at `end`.
        let (start, end) = if from > 0 { (from, count - 1) } else { (count + from, 1) };
        let step = if start <= end { 1 } else { -1 };
        let mut at = start;
        while at != end && (1..count).contains(&at) {
            if usize::try_from(at).is_ok_and(|at| args[at].eq_ignore_ascii_case(keyword)) {
                return Ok(Some(at + 1));
            }
            at += step;
        }
        Ok(None)
    }
}

/// Locates a command's keys, using its key specifications or a command-specific finder.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct KeyFinder {
    specs: Box<[KeySpec]>,
    custom_finder: Option<CustomKeyFinder>,
    /// Whether the `COMMAND` key specifications are tried before the command-specific finder.
    uses_key_specs: bool,
    /// Whether the command can have keys for which the server reports no specification at all.
    has_unlisted_keys: bool,
    /// Whether the specifications can miss keys of a valid command.
    is_partial: bool,
    /// The permission for keys that the command-specific finder locates without one.
    assumed_permission: KeyPermission,
    /// Lockgate implements the command, and rejects arguments that do not fit its specifications.
    is_own: bool,
}

impl KeyFinder {
    /// `unlisted_keys` is set if the command has keys beyond `specs`, to the permission that they are assumed to need.
    pub fn new(name: &str, specs: Vec<KeySpec>, unlisted_keys: Option<KeyPermission>) -> Self {
        let has_spec = specs.iter().any(|spec| !spec.is_not_key);
        let has_partial_spec = specs.iter().any(KeySpec::is_partial);
        let custom_finder = CustomKeyFinder::for_command(name).filter(|finder| finder.applies(has_partial_spec));
        // `variable_flags` affects permissions, not key positions. So a command with that flag but no custom finder (`DELEX`) can use its
        // specs, which have the strictest permissions.
        let uses_key_specs = has_spec && (custom_finder.is_none() || !specs.iter().any(|spec| spec.has_variable_flags));
        // Valkey also uses that flag for an option that can be repeated, of which a specification finds only the first.
        let has_variable_option =
            specs.iter().any(|spec| spec.has_variable_flags && matches!(spec.begin, BeginSearch::Keyword { .. }));
        let partial_specs = specs.iter().filter(|spec| spec.is_partial());
        let partial_permission = partial_specs.fold(KeyPermission::NONE, |all, spec| all.union(spec.permission));
        KeyFinder {
            specs: specs.into(),
            custom_finder,
            uses_key_specs,
            has_unlisted_keys: unlisted_keys.is_some(),
            is_partial: has_partial_spec || has_variable_option || unlisted_keys.is_some(),
            assumed_permission: unlisted_keys.unwrap_or(partial_permission),
            is_own: is_lockgate_command(name),
        }
    }

    /// Whether the command can have keys at all.
    pub fn has_keys(&self) -> bool {
        self.uses_key_specs || self.custom_finder.is_some() || self.has_unlisted_keys
    }

    /// Finds the keys of a command with `count` arguments, of which only `seen` have arrived. `None` if more keys may follow. The returned
    /// flag is `true` if the strictest permissions were assumed.
    pub fn find_in_partial_args(&self, seen: &[&[u8]], count: usize) -> Option<(KeyArgs, bool)> {
        if !self.has_keys() {
            return Some((KeyArgs::default(), false));
        }
        if self.is_partial {
            return None;
        }
        if !self.uses_key_specs {
            return self.custom_finder.and_then(|custom_finder| custom_finder.find_in_partial_args(seen, count));
        }
        let mut keys = KeyArgs::default();
        for spec in self.specs.iter().filter(|spec| !spec.is_not_key) {
            let (BeginSearch::Index(first), FindKeys::Range { last, step, .. }) = (&spec.begin, spec.find_keys) else {
                return None;
            };
            let end = usize::try_from(first.saturating_add(last)).ok().filter(|_| last >= 0)?;
            if end >= seen.len() || step < 1 {
                return None;
            }
            let first = usize::try_from(*first).ok()?;
            (first..=end).step_by(usize::try_from(step).ok()?).for_each(|at| keys.push(at, spec.permission));
        }
        Some((keys, false))
    }

    /// Finds the keys in `args`. A complete result is empty if there are none, or if the arguments are invalid and the command will fail.
    pub fn find(&self, args: &[&[u8]]) -> KeyArgs {
        let mut listed = KeyArgs::default();
        let mut fits_specs = self.uses_key_specs && !self.has_unlisted_keys;
        for spec in self.specs.iter().filter(|spec| self.uses_key_specs && !spec.is_not_key) {
            fits_specs &= spec.collect_keys(args, &mut listed).is_ok();
        }
        // A specification finds the first `STORE`, and the command writes to the last.
        if let (true, Some(finder @ CustomKeyFinder::GeoRadius)) = (fits_specs, self.custom_finder) {
            let mut used = KeyArgs::default();
            if !finder.find(args, &mut used) {
                listed.mark_incomplete();
            }
            listed.add_missing(&used);
        }
        if !self.has_keys() || (fits_specs && (self.custom_finder.is_some() || !self.is_partial)) {
            return listed;
        }
        let mut keys = KeyArgs::default();
        let is_complete = match self.custom_finder {
            Some(custom_finder) => custom_finder.find(args, &mut keys),
            None => self.is_own || args.len() == 1,
        };
        keys.assume_permission(self.assumed_permission);
        if !is_complete {
            if keys.as_slice().is_empty() {
                keys = listed;
            }
            keys.mark_incomplete();
        }
        keys
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::KeyArg;

    #[test]
    fn a_key_with_variable_flags_is_found() {
        let begin = BeginSearch::Index(1);
        let find_keys = FindKeys::Range { last: 0, step: 1, limit: 0 };
        let spec = KeySpec {
            permission: KeyPermission::WRITE,
            is_not_key: false,
            is_incomplete: false,
            has_variable_flags: true,
            begin,
            find_keys,
        };
        let keys = KeyFinder::new("delex", vec![spec], None).find(&[b"DELEX", b"key"]);
        assert_eq!(keys.as_slice(), [KeyArg { arg_index: 1, permission: KeyPermission::WRITE }]);
    }

    /// The keys of `line`, or `None` if the upstream must be asked.
    fn keys_of<'a>(finder: &KeyFinder, line: &'a str) -> Option<Vec<(&'a str, KeyPermission)>> {
        let words: Vec<&str> = line.split(' ').collect();
        let keys = finder.find(&words.iter().map(|word| word.as_bytes()).collect::<Vec<_>>());
        let named = keys.as_slice().iter().map(|key| (words[key.arg_index], key.permission));
        (!keys.is_incomplete()).then(|| named.collect())
    }

    fn read_spec(begin: BeginSearch, find_keys: FindKeys) -> KeySpec {
        KeySpec { permission: KeyPermission::READ, begin, find_keys, ..KeySpec::default() }
    }

    #[test]
    fn an_incomplete_specification_is_completed_only_for_known_options() {
        let begin = BeginSearch::Keyword { keyword: (*b"STREAMS").into(), from: 4 };
        let spec = KeySpec { is_incomplete: true, ..read_spec(begin, FindKeys::Range { last: -1, step: 1, limit: 2 }) };
        let known = KeyFinder::new("xreadgroup", vec![spec.clone()], None);
        let stream = Some(vec![("s", KeyPermission::READ)]);
        assert_eq!(keys_of(&known, "XREADGROUP GROUP g c CLAIM 0 STREAMS s >"), stream);
        assert_eq!(keys_of(&known, "XREADGROUP GROUP g c NEWER 0 STREAMS s >"), None);
        for name in ["xnewer", "zunion"] {
            assert_eq!(keys_of(&KeyFinder::new(name, vec![spec.clone()], None), "X 1 a"), None, "{name}");
        }
    }

    #[test]
    fn exec_has_keys_only_on_a_server_with_conditions() {
        assert!(!KeyFinder::new("exec", Vec::new(), None).has_keys());
        let exec = KeyFinder::new("exec", vec![read_spec(BeginSearch::Unknown, FindKeys::Unknown)], None);
        assert_eq!(keys_of(&exec, "EXEC"), Some(Vec::new()));
        let both = vec![("a", KeyPermission::READ), ("b", KeyPermission::READ)];
        assert_eq!(keys_of(&exec, "EXEC IFEQ a nx XX b"), Some(both));
        assert_eq!(keys_of(&exec, "EXEC NX a IFGT b 1"), None);
    }

    #[test]
    fn arguments_that_do_not_fit_the_specifications_leave_the_keys_unknown() {
        let destination = read_spec(BeginSearch::Index(1), FindKeys::Range { last: 0, step: 1, limit: 0 });
        let sources = read_spec(BeginSearch::Index(2), FindKeys::Range { last: -1, step: 1, limit: 0 });
        assert_eq!(keys_of(&KeyFinder::new("pfmerge", vec![destination, sources], None), "PFMERGE a"), None);
    }

    #[test]
    fn a_fixed_range_does_not_hide_movable_keys() {
        let first = read_spec(BeginSearch::Index(1), FindKeys::Range { last: 0, step: 1, limit: 0 });
        let finder = |name| KeyFinder::new(name, vec![first.clone()], Some(KeyPermission::READ_WRITE));
        let both = vec![("a", KeyPermission::READ), ("b", KeyPermission::WRITE)];
        assert_eq!(keys_of(&finder("sort"), "SORT a STORE b"), Some(both));
        assert_eq!(keys_of(&finder("some.module"), "SOME.MODULE a b"), None);
    }

    #[test]
    fn keys_spill_to_the_heap() {
        let mut keys = KeyArgs::default();
        for at in 0..20 {
            keys.push(at, KeyPermission::READ);
            assert_eq!(keys.as_slice().len(), at + 1);
        }
        assert!(keys.as_slice().iter().enumerate().all(|(index, key)| key.arg_index == index));
    }
}
