//! Tracks whether the upstream can support locks, as seen by the watch link. If it cannot, calls that need Lockgate's own links fail
//! immediately instead of waiting.

use tokio::sync::watch;

use crate::upstream::misfit::Misfit;

/// The latest result of each check.
#[derive(Default)]
struct FoundMisfits {
    handshake: Option<Misfit>,
    role: Option<Misfit>,
    scripts: Option<Misfit>,
}

/// The checks that the watch link runs.
#[derive(Clone, Copy)]
pub(super) enum FitPart {
    Handshake,
    Role,
    Scripts,
}

/// The upstream's compatibility, shared by all workers.
pub(super) struct Fit(watch::Sender<FoundMisfits>);

impl FoundMisfits {
    fn worst(&self) -> Option<&Misfit> {
        [&self.handshake, &self.role, &self.scripts].into_iter().find_map(Option::as_ref)
    }
}

impl Fit {
    pub fn new() -> Fit {
        Fit(watch::Sender::default())
    }

    /// The most serious known incompatibility.
    pub fn misfit(&self) -> Option<Misfit> {
        self.0.borrow().worst().cloned()
    }

    /// Whether no incompatibility is known. Individual failures are logged only then.
    pub fn is_good(&self) -> bool {
        self.0.borrow().worst().is_none()
    }

    /// Records the result of a check, and logs any change.
    pub fn found(&self, part: FitPart, now: Option<Misfit>) {
        self.0.send_if_modified(|found| {
            let before = found.worst().cloned();
            match part {
                FitPart::Handshake => found.handshake = now,
                FitPart::Role => found.role = now,
                FitPart::Scripts => found.scripts = now,
            }
            let after = found.worst();
            let has_changed = before.as_ref() != after;
            match after {
                Some(misfit) if has_changed => tracing::error!("{misfit}"),
                None if has_changed => tracing::info!("the upstream is usable again"),
                _ => {}
            }
            has_changed
        });
    }

    /// Resolves with the first incompatibility that is not transient.
    pub async fn turns_bad(&self) -> Misfit {
        let mut found = self.0.subscribe();
        loop {
            if let Some(misfit) = found.borrow_and_update().worst().filter(|misfit| !misfit.may_pass()) {
                return misfit.clone();
            }
            // `self` owns the sender, so the channel cannot close during this await.
            if found.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }
}
