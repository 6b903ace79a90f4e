//! Recognizes lock scripts in the commands that a test sees on the wire.

use lockgate_core::value::owner_of;

use super::{BATCH, RELEASE, RENEW, RESTORE, Script, TRANSFER};

/// Returns the owner (`None` for `LOCK.FORCE`) and fence of each release of `key` in a release or batch command.
pub fn releases_in_command<'a>(argv: &[&'a [u8]], key: &[u8]) -> Vec<(Option<&'a [u8]>, Option<u64>)> {
    let runs_script = |script: &Script| is_call_of(script, argv);
    let release = |owner: &'a [u8], terms: &[u8]| {
        let conditions: Vec<&str> =
            std::str::from_utf8(terms).expect("a well-formed script call").split('\x1f').collect();
        ((conditions[2] != "1").then_some(owner), conditions[0].parse().ok())
    };
    if !runs_script(&BATCH) && !runs_script(&RELEASE) {
        return Vec::new();
    }
    let args_start = 3 + String::from_utf8_lossy(argv[2]).parse::<usize>().expect("a well-formed script call");
    if runs_script(&RELEASE) {
        return vec![release(argv[args_start + 2], argv[args_start + 3])];
    }
    let mut index = args_start + 4;
    let mut releases = Vec::new();
    let lines = argv[args_start + 3].split(|byte| *byte == b'\n');
    for ((kind, lock), line) in argv[args_start + 2].iter().zip(&argv[3..]).zip(lines) {
        let (found, arg_count) = match kind {
            b'K' => (Some(release(owner_of(argv[index]), line)), 1),
            b'R' => (Some(release(argv[index], argv[index + 1])), 2),
            b'S' => (None, 2),
            _ => (None, 3),
        };
        releases.extend(found.filter(|_| *lock == key));
        index += arg_count;
    }
    releases
}

/// The arguments of a batch that have a letter and a line for each call. `None` for any other command.
pub fn batch_letters_and_lines<'a>(argv: &[&'a [u8]]) -> Option<(&'a [u8], &'a [u8])> {
    let key_count: usize = std::str::from_utf8(argv.get(2)?).ok()?.parse().ok()?;
    let letters = argv.get(key_count.checked_add(5)?)?;
    let lines = argv.get(key_count + 6)?;
    (key_count > 2 * letters.len() && is_call_of(&BATCH, argv)).then_some((letters, lines))
}

pub fn is_renew_script_call(argv: &[&[u8]]) -> bool {
    is_call_of(&RENEW, argv)
}

pub fn is_transfer_script_call(argv: &[&[u8]]) -> bool {
    is_call_of(&TRANSFER, argv)
}

pub fn is_restore_script_call(argv: &[&[u8]]) -> bool {
    is_call_of(&RESTORE, argv)
}

fn is_call_of(script: &Script, argv: &[&[u8]]) -> bool {
    argv.get(1).is_some_and(|arg| [script, script.numbered()].iter().any(|form| form.source.matches_text_or_sha(arg)))
}
