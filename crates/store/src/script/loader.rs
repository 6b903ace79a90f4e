//! Assembles the text of a script from the files in `lua/`.
//!
//! - `-- include FILE` is replaced by that file.
//! - `Value.NAME(…)` is replaced by the body of that function in `lib/value.lua`. A server creates each of a script's functions on every
//!   call, so the codec would otherwise slow down every lock.
//! - `-- bug ID: CODE` replaces the next line of code while that bug is injected, and is dropped otherwise.
//! - `-- frozen: CODE`, `-- shared: CODE` and `-- plain: CODE` are code or an `include` in that [`Form`] of a script, and dropped otherwise.
//! - Comment lines and indentation are removed, because the server hashes the whole text of every `EVAL`.

macro_rules! files {
    ($($name:literal)*) => { &[$(($name, include_str!(concat!("../../../../lua/", $name)))),*] };
}

/// The path and source of every file in `lua/`.
const LUA_FILES: &[(&str, &str)] = files! {
    "acquire.lua" "acquire_all.lua" "ask.lua" "ballot.lua" "batch.lua" "clean.lua" "extend.lua" "found.lua" "hand_over.lua" "import.lua" "inspect.lua"
    "key_state.lua" "lead.lua" "look.lua" "may_batch.lua" "may_change.lua" "permissions.lua"
    "probe.lua" "ready.lua" "reclaim.lua" "release.lua" "renew.lua" "roster.lua" "set_nx.lua" "swap.lua" "timed.lua"
    "transfer.lua" "turn.lua" "undo.lua" "lib/demoted.lua" "lib/fence.lua" "lib/holds.lua" "lib/queue.lua" "lib/turns.lua" "lib/value.lua"
    "guard.lua" "read_group.lua" "shared/admit.lua" "shared/ask.lua" "shared/changes.lua" "shared/group.lua" "shared/hand_over.lua" "shared/join.lua"
    "shared/leave.lua" "shared/undo.lua" "shared/view.lua"
};

const LUA_VALUE_CODEC_PREFIX: &str = "Value.";

/// A variant of a script.
#[derive(Clone, Copy, Default)]
pub struct Form {
    /// It grants nothing new.
    pub is_frozen: bool,
    /// It knows shared and counted holds, and takes the further keys and arguments of `lua/shared/group.lua`.
    pub is_shared: bool,
}

/// Returns the script in `file` as it is sent to the upstream.
pub fn assemble_script(file: &str) -> String {
    assemble_form(file, Form::default())
}

pub fn assemble_form(file: &str, form: Form) -> String {
    let [mut text, codec] = [file, "lib/value.lua"].map(|file| preprocess_lua(&read_lua_file(file), None, form));
    // Inline the `Value.` calls from last to first, so that a nested call is inlined before the call that contains it.
    while let Some(start) = text.rfind(LUA_VALUE_CODEC_PREFIX) {
        let inlined = inline_lua_call(&text[start..], &codec).expect("lib/value.lua defines the function");
        text.replace_range(start.., &inlined);
    }
    text
}

fn read_lua_file(file: &str) -> String {
    // The environment variable `LOCKGATE_LUA` names a folder to read instead of `lua/`, so that one build can test many mutated scripts.
    #[cfg(feature = "testing")]
    if let Some(folder) = std::env::var_os("LOCKGATE_LUA") {
        return std::fs::read_to_string(std::path::Path::new(&folder).join(file)).expect("LOCKGATE_LUA has every file");
    }
    LUA_FILES.iter().find(|(name, _)| *name == file).expect("FILES lists every file").1.to_owned()
}

/// Expands `-- include` lines, applies the `-- bug` lines of the injected `bug`, and blanks comment lines.
fn preprocess_lua(source: &str, bug: Option<&str>, form: Form) -> String {
    let (mut text, mut replacement) = (String::new(), None);
    for line in source.lines().map(str::trim) {
        let tags = [("-- frozen: ", form.is_frozen), ("-- shared: ", form.is_shared), ("-- plain: ", !form.is_shared)];
        let tagged = tags.into_iter().find_map(|(tag, is_kept)| Some((line.strip_prefix(tag)?, is_kept)));
        if let Some((id, code)) = line.strip_prefix("-- bug ").and_then(|marker| marker.split_once(':')) {
            replacement = replacement.or((bug == Some(id)).then(|| code.trim()));
        } else if let Some(file) = line.strip_prefix("-- include ") {
            text += &preprocess_lua(&read_lua_file(file), bug, form);
        } else if let Some((code, is_kept)) = tagged {
            match code.strip_prefix("include ") {
                _ if !is_kept => {}
                Some(file) => text += &preprocess_lua(&read_lua_file(file), bug, form),
                None => text.extend([code, "\n"]),
            }
        } else {
            text.extend([if line.starts_with("--") { "" } else { replacement.take().unwrap_or(line) }, "\n"]);
        }
    }
    text
}

/// Inlines the Lua call at the start of `text`. The Lua source `codec` defines the called function as a single `return` expression.
fn inline_lua_call(text: &str, codec: &str) -> Option<String> {
    let (name, rest) = text.split_at(text.find('(')? + 1);
    let definition = codec.lines().find_map(|line| line.strip_prefix("function ")?.strip_prefix(name))?;
    let (parameters, body) = definition.strip_suffix(" end")?.split_once(") return ")?;
    let (arguments, rest) = split_lua_arguments(rest)?;
    let parameters: Vec<&str> = parameters.split(", ").collect();
    if parameters.len() != arguments.len() {
        return None;
    }
    let is_delimiter = |char: char| !char.is_alphanumeric() && char != '_';
    let (mut inlined, mut is_in_string) = (String::new(), false);
    for piece in body.split_inclusive(is_delimiter) {
        let (word, delimiter) = piece.split_at(piece.trim_end_matches(is_delimiter).len());
        let index = parameters.iter().position(|parameter| *parameter == word).filter(|_| !is_in_string);
        inlined.extend([index.map_or(word, |index| &arguments[index]), delimiter]);
        is_in_string ^= delimiter == "'";
    }
    Some(inlined + rest)
}

/// Splits the text after a Lua call's opening parenthesis into the arguments and the remaining text. Parenthesizes compound arguments.
fn split_lua_arguments(text: &str) -> Option<(Vec<String>, &str)> {
    let (mut arguments, mut start, mut depth) = (Vec::new(), 0, 0);
    let (mut is_in_string, mut has_operator) = (false, false);
    for (index, char) in text.char_indices() {
        match char {
            '\'' => is_in_string = !is_in_string,
            _ if is_in_string => {}
            ',' | ')' if depth == 0 => {
                let argument = text[start..index].trim();
                arguments.push(if has_operator { format!("({argument})") } else { argument.to_owned() });
                if char == ')' {
                    return Some((arguments, &text[index + 1..]));
                }
                (start, has_operator) = (index + 1, false);
            }
            '(' | '[' | '{' => depth += 1,
            ')' | ']' | '}' => depth -= 1,
            ' ' => has_operator |= depth == 0 && index > start,
            _ => {}
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_script_is_assembled_completely() {
        for (file, _) in LUA_FILES.iter().filter(|(file, _)| *file != "lib/value.lua") {
            let text = assemble_script(file);
            assert!(!text.contains("--") && !text.contains(LUA_VALUE_CODEC_PREFIX), "{file}: {text}");
        }
    }

    #[test]
    fn a_bug_marker_replaces_the_next_line_only_while_it_is_active() {
        let source = "a()\n  -- bug one: x:b(1)\n  -- bug two:\n  b()\nc()\n";
        assert_eq!(preprocess_lua(source, None, Form::default()), "a()\nb()\nc()\n");
        assert_eq!(preprocess_lua(source, Some("one"), Form::default()), "a()\nx:b(1)\nc()\n");
        assert_eq!(preprocess_lua(source, Some("two"), Form::default()), "a()\n\nc()\n");
    }

    #[test]
    fn tagged_code_is_only_in_its_form() {
        let source = "a()\n  -- frozen: b()\n-- shared: c()\n-- plain: d()\n";
        let text = |is_frozen, is_shared| preprocess_lua(source, None, Form { is_frozen, is_shared });
        assert_eq!(
            [text(false, false), text(true, false), text(true, true)],
            ["a()\nd()\n", "a()\nb()\nd()\n", "a()\nb()\nc()\n"]
        );
    }

    #[test]
    fn a_codec_call_is_replaced_by_its_expression() {
        let codec = "function Value.join(a, b) return (a .. 'a' .. b:sub(2)) end";
        let inlined = inline_lua_call("Value.join(f(1, ')'), x or y) + 1", codec);
        assert_eq!(inlined.as_deref(), Some("(f(1, ')') .. 'a' .. (x or y):sub(2)) + 1"));
        assert_eq!(inline_lua_call("Value.join(x)", codec), None);
        assert_eq!(inline_lua_call("Value.split(x, y)", codec), None);
    }
}
