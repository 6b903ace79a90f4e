//! Tracks whether the upstream can support locks, as seen by the watch link. If it cannot, calls that need Lockgate's own links fail
//! immediately instead of waiting.

use lockgate_upstream::incompatibility::Incompatibility;
use tokio::sync::watch;

/// The latest result of each check.
#[derive(Default)]
struct Incompatibilities {
    handshake: Option<Incompatibility>,
    role: Option<Incompatibility>,
    scripts: Option<Incompatibility>,
}

/// The checks that the watch link runs.
#[derive(Clone, Copy)]
pub enum CompatibilityCheck {
    Handshake,
    Role,
    Scripts,
}

/// The upstream's compatibility, shared by all workers.
#[derive(Default)]
pub struct Compatibility(watch::Sender<Incompatibilities>);

impl Incompatibilities {
    fn worst(&self) -> Option<&Incompatibility> {
        [&self.handshake, &self.role, &self.scripts].into_iter().find_map(Option::as_ref)
    }
}

impl Compatibility {
    /// The most serious known incompatibility.
    pub fn incompatibility(&self) -> Option<Incompatibility> {
        self.0.borrow().worst().cloned()
    }

    /// Whether no incompatibility is known. Individual failures are logged only then.
    pub fn is_compatible(&self) -> bool {
        self.0.borrow().worst().is_none()
    }

    /// Records the result of a check, and logs any change.
    pub fn record(&self, check: CompatibilityCheck, result: Option<Incompatibility>) {
        self.0.send_if_modified(|found| {
            let before = found.worst().cloned();
            match check {
                CompatibilityCheck::Handshake => found.handshake = result,
                CompatibilityCheck::Role => found.role = result,
                CompatibilityCheck::Scripts => found.scripts = result,
            }
            let after = found.worst();
            let has_changed = before.as_ref() != after;
            match after {
                Some(incompatibility) if has_changed => tracing::error!("{incompatibility}"),
                None if has_changed => tracing::info!("the upstream is usable again"),
                _ => {}
            }
            has_changed
        });
    }

    /// Resolves with the first incompatibility that is not transient.
    pub async fn wait_until_incompatible(&self) -> Incompatibility {
        let mut found = self.0.subscribe();
        loop {
            if let Some(incompatibility) =
                found.borrow_and_update().worst().filter(|incompatibility| !incompatibility.is_transient())
            {
                return incompatibility.clone();
            }
            // `self` owns the sender, so the channel cannot close during this await.
            if found.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }
}
