//! Checks the upstream's ACL for `LOCK.*` commands that have no key.

use super::{Gone, Session};
use crate::commands::lock_rights::Needed;
use crate::events::Deed;
use crate::protocol::args::encode_command;
use crate::protocol::frame;
use crate::protocol::unavailable::{self, Upshot};
use crate::upstream::call::CallError;
use crate::upstream::links::OwnError;

impl Session {
    /// Asks the upstream whether the client has the permission that the command `name` needs. Returns `false` if the client has received an
    /// error.
    pub(super) async fn is_entitled(&mut self, name: &[u8], needed: Needed) -> Result<bool, Gone> {
        if let Some((why, may_look)) = self.worker.router().speaker().cannot_judge(&self.key.identity) {
            // Read-only status commands stay available during an outage, when they are needed most.
            if !(may_look && needed.is_for_a_look()) {
                self.is_unavailable(&CallError::Unavailable(why.to_string()));
                return Ok(false);
            }
            return Ok(true);
        }
        let mut question = Vec::new();
        encode_command(needed.question, &mut question);
        let judged = match needed.has_effect {
            true => self.judge_queued(&question).await?,
            false => self.ask(question).await?,
        };
        let refusal = match judged {
            Ok(reply) => needed.refusal(name, &reply),
            Err(error) => {
                self.is_unavailable(&error);
                return Ok(false);
            }
        };
        let Some(refusal) = refusal else { return Ok(true) };
        if refusal.starts_with(b"NOPERM") {
            self.has_done(&Deed::denied(name, &refusal), self.user());
        }
        let mut out = Vec::new();
        frame::error(refusal, &mut out);
        self.answer(&out);
        Ok(false)
    }

    /// A `LOCK.*` command gets an error during an outage, and keeps its connection.
    fn is_unavailable(&mut self, error: &CallError) {
        self.answer_line(&format!("-{}", unavailable::because(error, Upshot::TryAgain)));
    }

    /// Queues `request` in a transaction and discards it, so that the upstream checks permissions without running it. A user that may not
    /// run `MULTI` is denied.
    async fn judge_queued(&mut self, question: &[u8]) -> Result<Result<Vec<u8>, CallError>, Gone> {
        let links = self.worker.router().speaker();
        let key = self.key.clone();
        let mut link = match self.guard(links.take_own_now(&key)).await? {
            Ok(link) => link,
            Err(OwnError::Unavailable(away)) => return Ok(Err(CallError::Unavailable(away.0.to_string()))),
            Err(error) => return Ok(Err(CallError::Unavailable(unavailable::cause(&error.to_string()).to_owned()))),
        };
        let judged = self.guard(async {
            let opened = link.ask(b"*1\r\n$5\r\nMULTI\r\n").await?;
            if opened.first() != Some(&b'+') {
                return Ok((opened, false));
            }
            let judged = link.ask(question).await?;
            let discarded = link.ask(b"*1\r\n$7\r\nDISCARD\r\n").await?;
            Ok((judged, discarded.first() == Some(&b'+')))
        });
        Ok(match judged.await? {
            Ok((judged, is_as_new)) => {
                if is_as_new {
                    links.give_back(link);
                }
                Ok(judged)
            }
            Err(error) => {
                let error: std::io::Error = error;
                Err(CallError::Unavailable(error.to_string()))
            }
        })
    }
}
