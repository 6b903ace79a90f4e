//! Finds the rules that the URL's user lacks on one master, without running the commands and without the `ACL` command.
//!
//! From Redis 7 on, a script can ask the ACL. Other servers, and users that may not run that script, queue the commands in a transaction that
//! is discarded. Neither way causes an error unless something is missing.

use std::sync::LazyLock;

use super::list::{
    DISCARD, EVAL, EXEC, MULTI, OWN_CHANNELS, OWN_KEYS, PERMISSIONS, PUBLISH, Permission, Rule, SUBSCRIBE,
};
use super::report::PermissionReport;
use crate::companion;
use crate::error::{ErrorKind, Result, StoreError, unexpected_reply};
use crate::plain::call;
use crate::reply::{Reply, command_to_resp};
use crate::script::loader::assemble_script;
use lockgate_core::domain::Db;
use lockgate_upstream::call::CallError;
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::cluster::slot::Slot;

static SCRIPT: LazyLock<String> = LazyLock::new(|| assemble_script("permissions.lua"));

/// A transaction runs these instead of queueing them.
const TRANSACTION_RULES: [Rule; 3] = [MULTI, EXEC, DISCARD];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Allowed,
    Denied,
    /// The command is allowed, but not Lockgate's keys.
    KeyDenied,
    Absent,
    /// The server refuses to test this command, for example because it allows it in no transaction.
    Inconclusive,
}

pub struct PermissionProbe {
    /// Each rule with the command that tests it.
    tests: Vec<(Rule, String)>,
    key: String,
}

impl PermissionProbe {
    /// Tests the permissions that `is_selected` accepts. In a cluster, `slot` is one that the master serves.
    pub fn new(is_selected: impl Fn(&Permission) -> bool, db: Db, slot: Option<Slot>) -> PermissionProbe {
        let key = String::from_utf8_lossy(&companion::test_lock_name("permissions", slot)).into_owned();
        let rules =
            PERMISSIONS.iter().filter(|permission| is_selected(permission)).flat_map(|permission| permission.rules);
        let command = |rule: &Rule| rule.test.replace("DB", &db.to_string()).replace("KEY", &key);
        let tests = rules.filter(|rule| !rule.test.is_empty()).map(|rule| (*rule, command(rule))).collect();
        PermissionProbe { tests, key }
    }

    /// Fails if the server gives no verdict, for example because it is busy.
    ///
    /// `pipeline` returns the raw replies to its requests. It must use one connection that nothing else uses meanwhile, and that may be
    /// reused only if the last reply was `+OK`, because it can be left in a transaction.
    pub async fn run(
        &self,
        caller: &LinkCaller,
        pipeline: impl AsyncFnMut(Vec<Vec<u8>>) -> Result<Vec<Vec<u8>>, CallError>,
    ) -> Result<PermissionReport> {
        let mut script: Vec<&[u8]> = vec![b"EVAL", SCRIPT.as_bytes(), b"1", self.key.as_bytes()];
        script.extend(self.tests.iter().map(|(_, command)| command.as_bytes()));
        let script_verdict = match call(caller, &script).await {
            Ok(Reply::Array(replies)) if replies.len() == self.tests.len() => {
                let verdicts =
                    self.tests.iter().zip(&replies).map(|((rule, _), reply)| Ok((*rule, parse_script_verdict(reply)?)));
                return Ok(to_report(&verdicts.collect::<Result<Vec<_>>>()?));
            }
            Ok(Reply::Nil) => Verdict::Allowed,
            Ok(_) => return Err(unexpected_reply()),
            Err(error) => parse_refusal(error)?,
        };
        if let Some(report) = self.run_in_transaction(pipeline).await? {
            return Ok(report);
        }
        let report = to_report(&[(EVAL, script_verdict)]);
        let needed_for_test = if report.denied.is_empty() { vec![MULTI, DISCARD] } else { report.denied.clone() };
        Ok(PermissionReport { needed_for_test, ..report })
    }

    /// Returns `None` if the user cannot open a transaction.
    async fn run_in_transaction(
        &self,
        mut pipeline: impl AsyncFnMut(Vec<Vec<u8>>) -> Result<Vec<Vec<u8>>, CallError>,
    ) -> Result<Option<PermissionReport>> {
        let mut ask = async |commands: Vec<&str>| -> Result<Vec<Verdict>> {
            let encode = |command: &&str| command_to_resp(&command.split(' ').map(str::as_bytes).collect::<Vec<_>>());
            let replies = pipeline(commands.iter().map(encode).collect()).await?;
            replies.iter().map(|reply| parse_raw_verdict(reply)).collect()
        };
        // The commands would really run outside a transaction, so they are sent only once it is known to be open.
        if ask(vec![MULTI.test]).await? != [Verdict::Allowed] {
            return Ok(None);
        }
        let queued = self.tests.iter().filter(|(rule, _)| !TRANSACTION_RULES.contains(rule));
        let (mut rules, mut commands): (Vec<Rule>, Vec<&str>) =
            queued.map(|(rule, command)| (*rule, command.as_str())).unzip();
        rules.push(DISCARD);
        commands.push(DISCARD.test);
        let mut verdicts: Vec<(Rule, Verdict)> = rules.into_iter().zip(ask(commands).await?).collect();
        // `EXEC` is tested on an empty transaction, so the first one must have ended.
        if verdicts.last() == Some(&(DISCARD, Verdict::Allowed)) && self.tests.iter().any(|(rule, _)| *rule == EXEC) {
            verdicts.extend(ask(vec![MULTI.test, EXEC.test]).await?.pop().map(|verdict| (EXEC, verdict)));
        }
        Ok(Some(to_report(&verdicts)))
    }
}

fn parse_script_verdict(reply: &Reply) -> Result<Verdict> {
    match reply {
        Reply::Integer(1) => Ok(Verdict::Allowed),
        Reply::Integer(0) => Ok(Verdict::Denied),
        Reply::Text(error) if memchr::memmem::find(error, b"Invalid command").is_some() => Ok(Verdict::Absent),
        Reply::Text(_) => Ok(Verdict::Inconclusive),
        _ => Err(unexpected_reply()),
    }
}

fn parse_raw_verdict(reply: &[u8]) -> Result<Verdict> {
    match reply {
        b"+OK\r\n" | b"+QUEUED\r\n" | b"*0\r\n" => Ok(Verdict::Allowed),
        _ if reply.starts_with(b"-EXECABORT Transaction discarded because of: NOPERM") => Ok(Verdict::Denied),
        _ if reply.starts_with(b"-ERR ") && ErrorKind::from_raw_reply(reply) == Some(ErrorKind::Other) => {
            Ok(Verdict::Inconclusive)
        }
        [b'-', ..] => parse_refusal(StoreError::from_raw_reply(reply)),
        _ => Err(unexpected_reply()),
    }
}

/// Fails with an error that says nothing about permissions.
fn parse_refusal(error: StoreError) -> Result<Verdict> {
    match error.kind() {
        Some(ErrorKind::KeyDenied) => Ok(Verdict::KeyDenied),
        Some(ErrorKind::CommandDenied) => Ok(Verdict::Denied),
        Some(ErrorKind::UnknownCommand) => Ok(Verdict::Absent),
        _ => Err(error),
    }
}

fn to_report(verdicts: &[(Rule, Verdict)]) -> PermissionReport {
    let having = |wanted: Verdict| -> Vec<Rule> {
        verdicts.iter().filter(|(_, verdict)| *verdict == wanted).map(|(rule, _)| *rule).collect()
    };
    let mut denied = having(Verdict::Denied);
    denied.extend((!having(Verdict::KeyDenied).is_empty()).then_some(OWN_KEYS));
    // The ACL does not tell a script whether it denies the command or the channel.
    denied.extend((denied.contains(&PUBLISH) && denied.contains(&SUBSCRIBE)).then_some(OWN_CHANNELS));
    PermissionReport {
        denied,
        absent: having(Verdict::Absent),
        inconclusive: having(Verdict::Inconclusive),
        needed_for_test: Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_error_counts_as_allowed() {
        for (reply, verdict) in [
            ("+QUEUED", Some(Verdict::Allowed)),
            ("-NOPERM this user has no permissions to run the 'type' command or its subcommand", Some(Verdict::Denied)),
            ("-NOPERM No permissions to access a key", Some(Verdict::KeyDenied)),
            ("-ERR unknown command 'GETRANGE'", Some(Verdict::Absent)),
            ("-ERR Command not allowed inside a transaction", Some(Verdict::Inconclusive)),
            ("-OOM command not allowed when used memory > 'maxmemory'.", None),
            ("-NOAUTH Authentication required.", None),
            ("-MOVED 1 127.0.0.1:1", None),
            (":1", None),
        ] {
            assert_eq!(parse_raw_verdict(format!("{reply}\r\n").as_bytes()).ok(), verdict, "{reply}");
        }
    }
}
