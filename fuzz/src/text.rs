//! Fuzz targets for text input: command arguments, ACL rules and configuration files.

use std::io::Write;
use std::sync::{Arc, LazyLock, Mutex, PoisonError};

use lockgate_acl::{Catalog, CommandLookup, Dialect, Request, Users, authorize};
use lockgate_config::{CliFlags, ConfigSources, dump_config, load};
use lockgate_resp::commands::lock_args::{LockArgLimits, LockRequest};
use lockgate_resp::commands::set_nx::SetNxArgs;

/// Parses `data`, one argument per line, as a `LOCK.*` command and as `SET`.
pub fn lock_arguments(data: &[u8]) {
    let args: Vec<&[u8]> = data.split(|byte| *byte == b'\n').collect();
    let _ = SetNxArgs::parse_set(args.iter().skip(1).copied());
    let Ok(request) = LockRequest::parse(&args) else { return };
    let upper_name = args[0].to_ascii_uppercase();
    let again: Vec<&[u8]> = std::iter::once(&upper_name[..]).chain(args[1..].iter().copied()).collect();
    assert_eq!(LockRequest::parse(&again).as_ref(), Ok(&request), "a name has no case");
    for key in request.keys() {
        assert!(args.contains(&&**key), "a key that nobody has named");
    }
    if let LockRequest::Engine(command) = &request {
        let _ = command.arg_too_long_error(&LockArgLimits { owner_max_bytes: 1 << 10, meta_max_bytes: 4 << 10 });
    }
}

static CATALOG: LazyLock<Arc<Catalog>> = LazyLock::new(|| Arc::new(Catalog::builtin()));

/// Checks that saving and reloading an ACL file keeps its permissions. `data` is the file, an empty line, and a command to authorize, with
/// one argument per line.
pub fn acl_rules(data: &[u8]) {
    let (file, command) = match data.windows(2).position(|two| two == b"\n\n") {
        Some(at) => (&data[..at], &data[at + 2..]),
        None => (data, &b"GET\nk"[..]),
    };
    let args: Vec<&[u8]> = command.split(|byte| *byte == b'\n').collect();
    for dialect in [Dialect::REDIS_7_0, Dialect::REDIS_7_2, Dialect::VALKEY_9_1] {
        let Ok(users) = Users::from_acl_file(file, "users.acl", CATALOG.clone(), dialect) else { continue };
        let Ok(saved) = users.to_acl_file() else { continue };
        let again = Users::from_acl_file(&saved, "users.acl", CATALOG.clone(), dialect);
        let again = again.unwrap_or_else(|error| panic!("what was saved: {}", String::from_utf8_lossy(&error)));
        assert_eq!(
            again.to_acl_file().expect("it was read").escape_ascii().to_string(),
            saved.escape_ascii().to_string()
        );
        let CommandLookup::Command(id) = CATALOG.find(&args) else { continue };
        for (user, same) in users.iter().zip(again.iter()) {
            let request = Request { command: id, args: &args, db: 0, database_count: 16 };
            assert_eq!(
                authorize(user, &CATALOG, request),
                authorize(same, &CATALOG, request),
                "a saved user has other rights"
            );
        }
    }
}

/// A temporary file for the input, because the configuration can only be loaded from a file.
static FILE: LazyLock<Mutex<tempfile::NamedTempFile>> =
    LazyLock::new(|| Mutex::new(tempfile::NamedTempFile::new().expect("a temporary file")));

/// Loads `data` as a configuration file.
pub fn configuration(data: &[u8]) {
    let mut file = FILE.lock().unwrap_or_else(PoisonError::into_inner);
    file.as_file().set_len(0).expect("an empty file");
    std::io::Seek::rewind(&mut *file).expect("its beginning");
    file.write_all(data).expect("the settings");
    let flags = CliFlags { config: Some(file.path().to_owned()), ..CliFlags::default() };
    match load(&ConfigSources { flags, ..ConfigSources::default() }) {
        Ok(loaded) => drop(dump_config(&loaded)),
        Err(problems) => assert!(problems.iter().all(|problem| !problem.to_string().is_empty())),
    }
}
