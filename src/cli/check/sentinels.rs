//! Reports how many Sentinels know the master, and why the others do not say so.

use std::time::Duration;

use redis::Value;

use super::findings::{CheckFinding, Severity, finding};
use crate::cli::client::{ServerTarget, error_text};
use lockgate_config::url::Sentinels;

/// The variants with a text have the error.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum SentinelAnswer {
    KnowsMaster,
    NeedsPassword(String),
    RefusesLogin(String),
    DeniesCommand(String),
    Failed(String),
    Silent,
}

impl SentinelAnswer {
    fn of_error(error: String) -> Self {
        match error.split(' ').next().unwrap_or_default() {
            "NOAUTH" => SentinelAnswer::NeedsPassword(error),
            "WRONGPASS" => SentinelAnswer::RefusesLogin(error),
            "NOPERM" => SentinelAnswer::DeniesCommand(error),
            _ => SentinelAnswer::Failed(error),
        }
    }

    fn error(&self) -> Option<&str> {
        use SentinelAnswer::{DeniesCommand, Failed, KnowsMaster, NeedsPassword, RefusesLogin, Silent};
        match self {
            KnowsMaster => None,
            NeedsPassword(error) | RefusesLogin(error) | DeniesCommand(error) | Failed(error) => Some(error),
            Silent => Some("timed out"),
        }
    }

    fn login_advice(&self) -> Option<&'static str> {
        Some(match self {
            SentinelAnswer::NeedsPassword(_) => {
                "the Sentinels need a password: add ?sentinel_password=PASSWORD to 'upstream', and &sentinel_user=USER if they \
                 have ACL users. The password before the @ is only for the Redis servers"
            }
            SentinelAnswer::RefusesLogin(_) => {
                "the Sentinels refuse the login: correct sentinel_password and sentinel_user in 'upstream'"
            }
            SentinelAnswer::DeniesCommand(_) => {
                "give the sentinel_user in 'upstream' the permissions on the Sentinels that docs/deploy/production.md lists"
            }
            _ => return None,
        })
    }
}

pub(super) fn query_sentinel(server: &ServerTarget, name: &str, timeout: Duration) -> SentinelAnswer {
    let reply = server.connect(timeout).and_then(|mut client| client.call(&[b"SENTINEL", b"MASTER", name.as_bytes()]));
    match reply {
        Ok(Value::Map(_) | Value::Array(_)) => SentinelAnswer::KnowsMaster,
        Ok(other) => SentinelAnswer::of_error(error_text(&other).unwrap_or_else(|| "unexpected reply".to_owned())),
        Err(error) => SentinelAnswer::of_error(error.to_string()),
    }
}

/// Whether no Sentinel names the master, and the credentials are to blame.
pub(super) fn are_all_logins_refused(answers: &[SentinelAnswer]) -> bool {
    !answers.contains(&SentinelAnswer::KnowsMaster) && answers.iter().any(|answer| answer.login_advice().is_some())
}

/// `answers` are in the order of the URL's addresses.
pub(super) fn evaluate_answers(sentinels: &Sentinels, answers: &[SentinelAnswer]) -> CheckFinding {
    let describe = |(address, answer): (_, &SentinelAnswer)| Some(format!("{address}: {}", answer.error()?));
    let errors: Vec<String> = sentinels.addresses.iter().zip(answers).filter_map(describe).collect();
    let count = answers.len();
    let known_count = answers.len() - errors.len();
    let causes = if errors.is_empty() { String::new() } else { format!(" ({})", errors.join("; ")) };
    let message = format!("{known_count} of {count} know the master '{}'{causes}", sentinels.name);
    let (severity, advice) = if known_count == 0 {
        (Severity::Blocker, "make sure they are running and that 'upstream' has the right addresses and master name")
    } else if known_count < count {
        (Severity::Warning, "start the others: a failover needs a majority of them")
    } else if count < 3 {
        (Severity::Note, "use at least three, on different machines: fewer cannot outvote one that is wrong")
    } else {
        (Severity::Ok, "")
    };
    finding(severity, "sentinels", &message, answers.iter().find_map(SentinelAnswer::login_advice).unwrap_or(advice))
}
