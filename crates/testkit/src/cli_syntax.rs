//! Parses and prints commands in redis-cli syntax. Arguments are separated by spaces and are bare, double-quoted with escapes, or
//! single-quoted. A bare `;` ends a command.

/// Splits a line into commands, and each command into arguments.
#[track_caller]
pub fn split_commands(text: &str) -> Vec<Vec<Vec<u8>>> {
    split_args_and_separators(text)
        .split(Option::is_none)
        .map(|command| command.iter().flatten().cloned().collect())
        .collect()
}

/// Splits a line that contains one command into its arguments.
#[track_caller]
pub fn split_args(text: &str) -> Vec<Vec<u8>> {
    split_args_and_separators(text).into_iter().map(|arg| arg.expect("one command only")).collect()
}

/// Splits a line into arguments. `None` stands for a bare `;` between two commands.
#[track_caller]
pub fn split_args_and_separators(text: &str) -> Vec<Option<Vec<u8>>> {
    let mut found = Vec::new();
    let mut bytes = text.bytes().peekable();
    while let Some(&first) = bytes.peek() {
        if first == b' ' {
            bytes.next();
            continue;
        }
        let mut arg = Vec::new();
        let mut bare = true;
        while let Some(byte) = bytes.next_if(|byte| *byte != b' ') {
            match byte {
                b'"' => {
                    bare = false;
                    loop {
                        match bytes.next().unwrap_or_else(|| panic!("an open quote: {text}")) {
                            b'"' => break,
                            b'\\' => arg.push(escape(&mut bytes)),
                            other => arg.push(other),
                        }
                    }
                }
                b'\'' => {
                    bare = false;
                    arg.extend(bytes.by_ref().take_while(|byte| *byte != b'\''));
                }
                other => arg.push(other),
            }
        }
        found.push(if bare && arg == b";" { None } else { Some(arg) });
    }
    found
}

fn escape(bytes: &mut impl Iterator<Item = u8>) -> u8 {
    match bytes.next().expect("something after a backslash") {
        b'r' => b'\r',
        b'n' => b'\n',
        b't' => b'\t',
        b'0' => 0,
        b'x' => {
            let digits = [bytes.next().unwrap(), bytes.next().unwrap()];
            u8::from_str_radix(std::str::from_utf8(&digits).unwrap(), 16).unwrap()
        }
        other => other,
    }
}

/// Formats an argument so that it parses back unchanged: bare if possible, otherwise in double quotes.
pub fn quoted(arg: &[u8]) -> String {
    let is_bare = |byte: &u8| byte.is_ascii_graphic() && !matches!(byte, b'"' | b'\'' | b'\\');
    if !arg.is_empty() && arg != b";" && arg.iter().all(is_bare) {
        return String::from_utf8_lossy(arg).into_owned();
    }
    let mut out = String::from("\"");
    for &byte in arg {
        match byte {
            b'\r' => out.push_str("\\r"),
            b'\n' => out.push_str("\\n"),
            b'"' | b'\\' => out.extend(['\\', byte as char]),
            b' '..=b'~' => out.push(byte as char),
            other => out.push_str(&format!("\\x{other:02x}")),
        }
    }
    out.push('"');
    out
}
