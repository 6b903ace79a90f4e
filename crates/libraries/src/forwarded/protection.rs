//! Gives a forwarded attempt the admission of a `SET NX`, and the leases that a forwarded command has set the confirmation of a native one.

use futures_util::future::{LocalBoxFuture, try_join_all};
use lockgate_core::domain::Resp;
use lockgate_locks::confirmation::LeaseChange;
use lockgate_node::error::{LockError, Unconfirmed};
use lockgate_store::forwarded::{ObservedWrite, WriteEffect};
use lockgate_upstream::call::caller::LinkCaller;

use super::observation::{Interests, KeyAttempt, Observation};
use crate::admission::{AttemptForm, LibraryAttempt, Stops, Verdict};
use crate::logic::fair::RefusalReply;

/// Who reads the keys of an attempt that may be stopped.
#[derive(Clone, Copy)]
pub struct AdmissionCallers<'a> {
    pub client: &'a LinkCaller,
    pub service: &'a LinkCaller,
}

impl Observation {
    /// If not, the command is sent without [`Self::admit`].
    #[inline]
    pub fn may_be_stopped(&self) -> bool {
        let store = &self.interests.targets.node.store;
        self.write.keys.iter().zip(&self.interests.keys).any(|(key, interest)| {
            interest.taking.is_some_and(|taking| LibraryAttempt::new(store, &key.key, taking.stops).may_be_stopped())
        })
    }

    /// Returns the reply of a command that must not run. `resp` is `None` if the command has no reply of its own, as in a transaction.
    pub async fn admit(
        &mut self,
        callers: AdmissionCallers<'_>,
        resp: Option<Resp>,
    ) -> Result<Option<Vec<u8>>, LockError> {
        let Observation { write, interests, .. } = self;
        let Interests { targets, client, keys, .. } = interests;
        let script = keys.iter().zip(&write.keys).find_map(|(interest, key)| Some((interest.attempt.clone()?.1, key)));
        let is_waiting = script.as_ref().is_some_and(|(script, _)| script.is_waiting());
        for (key, interest) in write.keys.iter().zip(keys) {
            let Some(KeyAttempt { stops, is_set_nx }) = interest.taking else { continue };
            let stops = match (stops, resp) {
                (Stops::NamedFreeze, None) => continue,
                (_, None) => Stops::Guard,
                (stops, Some(_)) => stops,
            };
            let (form, caller) = match is_set_nx {
                true => (AttemptForm::SetNx, callers.client),
                false => (
                    AttemptForm::Script {
                        tokens: &write.tokens,
                        caches: &*targets.detection_table,
                        node: &targets.node,
                    },
                    callers.service,
                ),
            };
            let attempt = LibraryAttempt::new(&targets.node.store, &key.key, stops);
            let stop = match attempt.admit(form, is_waiting, caller).await {
                Verdict::Run => continue,
                Verdict::RefuseAsHeld(stop) if stops == Stops::NamedFreeze || !is_set_nx => stop,
                // A `SET NX` refuses by itself, in whichever form it has.
                Verdict::RefuseAsHeld(_) | Verdict::RunExempt => {
                    interest.taking = None;
                    continue;
                }
                Verdict::Fail(stop) => return Err(stop),
            };
            let refusal = resp.and_then(|resp| match &script {
                Some((script, first)) => script.refuse_while_stopped(&targets.fair, (&first.key, client), resp),
                None => is_set_nx.then(|| RefusalReply::Nil.encode(resp, 0)),
            });
            return refusal.map(Some).ok_or(stop);
        }
        Ok(None)
    }
}

impl Interests {
    /// What the client's reply has to wait for, if anything.
    #[inline]
    pub(super) fn confirmation(
        &self,
        write: &ObservedWrite,
        effects: &[WriteEffect],
    ) -> Option<LocalBoxFuture<'static, Result<(), Unconfirmed>>> {
        let confirmation = &self.targets.fair.confirmation;
        let leases = write.keys.iter().zip(&self.keys).zip(effects).filter_map(|((key, interest), effect)| {
            let lease_ms = effect.set_lease_ms.filter(|ms| confirmation.is_needed_for_forwarded(&key.key, *ms))?;
            let change = match interest.taking {
                Some(taking) if taking.stops != Stops::NamedFreeze => LeaseChange::Granted,
                _ if effect.is_shortened => LeaseChange::Shortened,
                _ => LeaseChange::Extended,
            };
            Some((key.key.clone(), lease_ms, change))
        });
        let leases: Vec<_> = leases.collect();
        let confirmation = (!leases.is_empty()).then(|| confirmation.clone())?;
        Some(Box::pin(async move {
            let all = leases.iter().map(|(key, ms, change)| confirmation.confirm_forwarded(key, *ms, *change));
            try_join_all(all).await.map(drop)
        }))
    }
}
