//! `LOCK.CONFIG SETALL`: changes settings on all nodes. Each node applies the change as if it had received the command itself.

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use super::Coordinator;
use super::peers::Question;
use crate::domain::LockKey;
use crate::events::{By, Deed};

/// How long to wait for the peers' responses.
const ANSWER_MAX: Duration = Duration::from_secs(1);
const DONE: &[u8] = b"OK";

/// Setting names and values.
pub type Pairs = [(String, String)];

/// Applies settings to this node's live configuration. The error is a message for the user.
type ChangeHere = Box<dyn Fn(&Pairs) -> Result<(), String> + Send + Sync>;

/// The callback that applies settings received from peers.
#[derive(Default)]
pub(super) struct Configured(OnceLock<ChangeHere>);

impl fmt::Debug for Configured {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Configured({})", self.0.get().is_some())
    }
}

impl Coordinator {
    /// Registers the callback that applies settings received from peers.
    pub fn is_configured_by(&self, change: impl Fn(&Pairs) -> Result<(), String> + Send + Sync + 'static) {
        let _ = self.configured.0.set(Box::new(change));
    }

    /// Sets `pairs` on all peers. Returns the peers that failed, with their reasons.
    pub async fn configure_others(&self, pairs: &Pairs) -> Vec<(Arc<str>, String)> {
        if self.nodes.is_alone() {
            return Vec::new();
        }
        let (asked, not_asked) = self.others(&[]);
        let question = Question::Configure(pairs.to_vec());
        let answers = self.nodes.talk.ask_within(ANSWER_MAX, asked, &LockKey::new(0, b""), &question).await;
        let refused = answers.came.into_iter().filter_map(|(node, words)| match words.first() {
            Some(word) if word == DONE => None,
            Some(why) => Some((node, String::from_utf8_lossy(why).into_owned())),
            None => Some((node, "it has no configuration to change".to_owned())),
        });
        let silent = answers.silent.into_iter().chain(not_asked).map(|node| (node, "no reply".to_owned()));
        refused.chain(silent).collect()
    }

    /// Applies the settings sent by the node `by`, and returns the RPC response.
    pub(super) fn is_told_to_set(&self, pairs: &Pairs, by: &str) -> Vec<Vec<u8>> {
        let Some(change) = self.configured.0.get() else { return Vec::new() };
        match change(pairs) {
            Ok(()) => {
                let author = By { session: 0, user: format!("(node {by})").as_bytes().into() };
                for (name, value) in pairs {
                    let deed = Deed::Configured { name: name.clone(), value: value.clone() };
                    self.events.is_done(&deed, &author, self.unix_ms());
                    tracing::info!(name, value, node = by, "LOCK.CONFIG SETALL on another node");
                }
                vec![DONE.to_vec()]
            }
            Err(why) => vec![why.into_bytes()],
        }
    }
}
