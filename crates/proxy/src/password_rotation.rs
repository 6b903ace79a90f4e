//! Reads the upstream's password again while Lockgate runs.

use std::io;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use lockgate_config::url::{Password, RotatingPassword};
use lockgate_config::{Config, PasswordSource};
use lockgate_engine::LockService;
use lockgate_engine::signing::SigningKey;

const FILE_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A command that has failed is run again this soon.
const COMMAND_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// The least pause between two reads, however often the upstream refuses the password.
const READ_PAUSE_MIN: Duration = Duration::from_millis(100);
/// How long node messages are also signed with the password before, for nodes whose file is replaced later.
const PREVIOUS_KEY_LIFETIME: Duration = Duration::from_secs(600);

struct PasswordReader {
    source: PasswordSource,
    password: Arc<RotatingPassword>,
    interval: Duration,
    /// Node messages are signed with the password.
    is_signing_secret: bool,
    lock_service: Weak<LockService>,
}

/// Starts the thread that follows the password, if that comes from a file or a command. It ends with `lock_service`.
pub fn spawn_password_reader(config: &Config, lock_service: &Arc<LockService>) -> io::Result<()> {
    let password = config.upstream.password().and_then(Password::as_rotating).cloned();
    let Some((source, password)) = PasswordSource::of_config(config).zip(password) else { return Ok(()) };
    let is_file = matches!(source, PasswordSource::File(_));
    let reader = PasswordReader {
        source,
        password,
        interval: if is_file { FILE_POLL_INTERVAL } else { config.upstream_password_refresh },
        is_signing_secret: is_file && config.nodes.secret.signs_with_default(),
        lock_service: Arc::downgrade(lock_service),
    };
    std::thread::Builder::new().name("password".to_owned()).spawn(move || reader.run()).map(drop)
}

impl PasswordReader {
    fn run(self) {
        let mut last_error = None;
        let mut rotated_at = None::<Instant>;
        loop {
            self.password.begin_read(if last_error.is_some() {
                self.interval.min(COMMAND_RETRY_INTERVAL)
            } else {
                self.interval
            });
            let read = self.source.read();
            let setting = self.source.setting();
            let has_changed = self.password.finish_read(read.as_deref().ok());
            let Some(lock_service) = self.lock_service.upgrade() else { return };
            match &read {
                Err(error) if last_error != Some(error.to_string()) => {
                    tracing::error!("{setting}: {error}; keeping the last password")
                }
                Ok(new) if has_changed => {
                    tracing::info!("{setting} has a new password");
                    if self.is_signing_secret {
                        lock_service.membership().rotate_signing_key(SigningKey::from_secret(new.as_bytes()));
                        rotated_at = Some(Instant::now());
                    }
                }
                _ => {}
            }
            if rotated_at.take_if(|at| at.elapsed() > PREVIOUS_KEY_LIFETIME).is_some() {
                lock_service.membership().drop_previous_signing_key();
            }
            last_error = read.err().map(|error| error.to_string());
            drop(lock_service);
            std::thread::sleep(READ_PAUSE_MIN);
        }
    }
}
