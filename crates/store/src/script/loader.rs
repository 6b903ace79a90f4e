//! Links a script in `lua/` with the modules that it requires, because a server runs each script as one text and has no `require`.
//!
//! The result is a `require` function that contains the modules, followed by the script. As in standard Lua, a module runs when it is
//! first required, so a call pays only for the modules that it uses. Comment lines, blank lines and indentation are left out, because the
//! server hashes the whole text of every `EVAL`.

macro_rules! files {
    ($($name:literal)*) => { &[$(($name, include_str!(concat!("../../../../lua/", $name)))),*] };
}

/// The path and source of every file in `lua/`.
const LUA_FILES: &[(&str, &str)] = files! {
    "acquire.lua" "acquire_all.lua" "acquire_shared.lua" "ballot.lua" "batch.lua" "clean.lua" "extend.lua" "found.lua" "guard.lua"
    "hand_over.lua" "import.lua" "key_state.lua" "lead.lua" "look.lua" "may_batch.lua" "may_change.lua" "number.lua"
    "numbered.lua" "permissions.lua"
    "probe.lua" "read.lua" "read_group.lua" "ready.lua" "release.lua" "release_shared.lua" "renew.lua" "replace.lua" "restore.lua" "roster.lua" "set_nx.lua"
    "stop_on_redis_6.lua" "swap.lua" "transfer.lua" "undo.lua" "version.lua"
    "lib/acquire.lua" "lib/admit.lua" "lib/batch_call.lua" "lib/caller.lua" "lib/clock.lua" "lib/epoch.lua" "lib/fence.lua" "lib/grant.lua" "lib/group.lua" "lib/group_hold.lua"
    "lib/hand_over.lua" "lib/holder.lua" "lib/join.lua" "lib/key_hold.lua" "lib/lock.lua" "lib/number.lua" "lib/queue.lua" "lib/release.lua" "lib/set_nx.lua"
    "lib/snapshot.lua" "lib/turns.lua" "lib/value.lua"
};

/// The expression with which a wrapper runs the script that it wraps.
const WRAPPED_CALL: &str = "require('script')";

/// Returns the script in `file` as it is sent to the upstream.
pub fn assemble_script(file: &str) -> String {
    link(&read_lua_file(file), read_lua_file)
}

/// Returns the script in `wrapper`, for which `require('script')` runs the one in `file`. That is put in place of the
/// expression, because the first `require` of a call costs Redis as much as a command.
pub fn assemble_wrapped_script(wrapper: &str, file: &str) -> String {
    let call = format!("(function()\n{}end)()", read_lua_file(file));
    link(&read_lua_file(wrapper).replace(WRAPPED_CALL, &call), read_lua_file)
}

fn module_file(module: &str) -> String {
    format!("{}.lua", module.replace('.', "/"))
}

fn link(source: &str, read: impl Fn(&str) -> String) -> String {
    let script = strip_comment_lines(source);
    let mut names = required_modules(&script);
    if names.is_empty() {
        return script;
    }
    let mut modules = Vec::new();
    while let Some(name) = names.get(modules.len()).cloned() {
        let source = strip_comment_lines(&read(&module_file(&name)));
        for required in required_modules(&source) {
            if !names.contains(&required) {
                names.push(required);
            }
        }
        modules.push((name, source));
    }
    require_function(&modules) + &script
}

/// Lua code that defines `require` for `modules`, which are pairs of a name and a source. Each loaded module is kept in a variable of its
/// own, which is cheaper than a table. The first call creates these variables, so a call that needs no module does not pay for them.
fn require_function(modules: &[(String, String)]) -> String {
    let mut variables = Vec::new();
    let mut branches = Vec::new();
    for (name, source) in modules {
        let variable = format!("module_{}", variables.len());
        branches.push(format!(
            "if name == '{name}' then\n{variable} = {variable} or (function()\n{source}end)()\nreturn {variable}\n"
        ));
        variables.push(variable);
    }
    let variables = variables.join(", ");
    let branches = branches.join("else");
    format!(
        "local function require(name)\nlocal {variables}\nfunction require(name)\n{branches}end\nend\nreturn require(name)\nend\n"
    )
}

/// The names in all `require('…')` of `source`, each once.
fn required_modules(source: &str) -> Vec<String> {
    let mut names = Vec::new();
    for (name, _) in source.split("require('").skip(1).filter_map(|rest| rest.split_once('\'')) {
        if !names.iter().any(|known| known == name) {
            names.push(name.to_owned());
        }
    }
    names
}

fn strip_comment_lines(source: &str) -> String {
    let code = source.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with("--"));
    code.flat_map(|line| [line, "\n"]).collect()
}

fn read_lua_file(file: &str) -> String {
    // The environment variable `MUTATED_LUA` names a folder to read instead of `lua/`, so that one build can test many mutated scripts.
    // The prefix `LOCKGATE_` would make it a setting.
    #[cfg(feature = "testing")]
    if let Some(folder) = std::env::var_os("MUTATED_LUA") {
        return std::fs::read_to_string(std::path::Path::new(&folder).join(file)).expect("MUTATED_LUA has every file");
    }
    LUA_FILES.iter().find(|(name, _)| *name == file).expect("LUA_FILES lists every file").1.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn link_files(files: &[(&str, &str)]) -> String {
        let read = |file: &str| files.iter().find(|(name, _)| *name == file).unwrap().1.to_owned();
        link(files[0].1, read)
    }

    #[test]
    fn every_require_names_a_listed_file_in_the_form_that_the_loader_finds() {
        for (file, source) in LUA_FILES {
            let code = strip_comment_lines(source).replace(WRAPPED_CALL, "");
            assert_eq!(code.matches("require").count(), code.matches("require('").count(), "{file}");
            for module in &required_modules(&code) {
                assert!(LUA_FILES.iter().any(|(name, _)| *name == module_file(module)), "{file} requires {module}");
            }
        }
    }

    #[test]
    fn a_script_without_modules_loses_only_its_comments_and_indentation() {
        assert_eq!(link_files(&[("a.lua", "-- require('b')\nif x then\n\n  y()\nend\n")]), "if x then\ny()\nend\n");
    }

    #[test]
    fn a_module_that_is_required_twice_is_linked_once() {
        let linked = link_files(&[
            ("a.lua", "return require('lib.b') + require('c') + require('c')"),
            ("lib/b.lua", "return require('c')"),
            ("c.lua", "return 1"),
            ("unused.lua", "return 2"),
        ]);
        let modules = [("lib.b", "return require('c')\n"), ("c", "return 1\n")];
        let require = require_function(&modules.map(|(name, source)| (name.to_owned(), source.to_owned())));
        assert_eq!(linked, require + "return require('lib.b') + require('c') + require('c')\n");
    }

    /// Loading `lib/value.lua` would cost an uncontended release too much.
    #[test]
    fn the_release_script_recognizes_a_hold_by_the_pattern_of_the_value_module() {
        let pattern = r"'^\31(%d+)\31[0-3]\31%d+\31[^\31?]*\31', #owner + 1";
        for file in ["release.lua", "lib/value.lua"] {
            assert!(read_lua_file(file).contains(pattern), "{file}");
        }
    }

    /// The server hashes the whole text of a script that is sent with `EVAL`.
    #[test]
    fn the_scripts_for_exclusive_holds_contain_no_code_for_groups() {
        for file in ["acquire.lua", "set_nx.lua", "release.lua", "batch.lua"] {
            assert!(!assemble_script(file).contains("'lib.group'"), "{file}");
        }
    }
}
