//! Reports the permissions that the URL's user lacks on one server, and the command that grants them.

use super::findings::{CheckFinding, Severity, finding, ok_finding};
use crate::cli::client::ServerTarget;
use crate::cli::direct::DirectConnection;
use crate::cli::upstream::block_on;
use lockgate_config::Config;
use lockgate_config::url::Upstream;
use lockgate_core::domain::ReplicaRequirement;
use lockgate_store::permissions::{Deployment, Need, Permission, PermissionProbe, PermissionReport, grant_command};
use lockgate_upstream::call::CallError;
use lockgate_upstream::call::caller::CustomLink;
use lockgate_upstream::cluster::slot::Slot;

const TOPIC: &str = "permissions";

/// `slot` is one that the server serves in a cluster. Takes the connection, because it can be left in a transaction.
pub(super) fn check_permissions(
    connection: DirectConnection,
    server: &ServerTarget,
    slot: Option<Slot>,
    config: &Config,
) -> Vec<CheckFinding> {
    let waits_for_replicas = config.wait_replicas != ReplicaRequirement::NotRequired;
    let deployment = Deployment { is_cluster: slot.is_some(), waits_for_replicas };
    let is_tested = |permission: &Permission| permission.url_user.is_required(deployment) || is_optional(permission);
    let pipeline = async |requests: Vec<Vec<u8>>| {
        connection.pipeline_raw(&requests).map_err(|error| CallError::Lost(error.to_string()))
    };
    match block_on(PermissionProbe::new(is_tested, connection.db, slot).run(&connection.caller(), pipeline)) {
        Ok(report) => {
            let recovers = config.failover.reclaim && !matches!(config.upstream, Upstream::Quorum(_));
            evaluate_report(report, deployment, recovers, server.endpoint.user.as_deref())
        }
        Err(error) => {
            let advice = "remove the cause that the server names, and check again";
            vec![finding(Severity::Warning, TOPIC, &format!("could not be tested: {error}"), advice)]
        }
    }
}

fn is_optional(permission: &Permission) -> bool {
    permission.url_user == Need::Optional
}

/// A lack is a blocker only if it stops a recovery. If it stops locks, the lock that is tried shows that.
fn evaluate_report(
    report: PermissionReport,
    deployment: Deployment,
    recovers: bool,
    user: Option<&str>,
) -> Vec<CheckFinding> {
    let is_required = |permission: &Permission| permission.url_user.is_required(deployment);
    let to_finding = |severity, message: String, rules: Vec<_>| {
        let grant = grant_command(user, &rules).map(|command| format!("run on each server: {command}"));
        finding(severity, TOPIC, &message, grant.as_deref().unwrap_or("enable these commands on the server"))
    };
    let mut all = Vec::new();
    if let Some(lacks) = report.describe_lacks(is_required) {
        let (severity, message) = match report.describe_recovery_lacks(deployment).filter(|_| recovers) {
            Some(rules) => {
                (Severity::Blocker, format!("{lacks}; a recovery needs {rules}, so a failover can lose locks"))
            }
            None => (Severity::Warning, lacks),
        };
        all.push(to_finding(severity, message, report.denied_among(is_required)));
    }
    all.extend(
        report.describe_untested().map(|gap| to_finding(Severity::Warning, gap, report.needed_for_test.clone())),
    );
    let advice = "if the server has ACLs, make sure that they allow these";
    all.extend(report.describe_inconclusive().map(|gap| finding(Severity::Note, TOPIC, &gap, advice)));
    if all.is_empty() {
        all.push(ok_finding(TOPIC, "the URL's user has all required commands, and Lockgate's keys and channels"));
    }
    // Managed services lack optional commands, and nobody can grant those.
    let report = PermissionReport { absent: Vec::new(), ..report };
    all.extend(
        report
            .describe_lacks(is_optional)
            .map(|lacks| to_finding(Severity::Note, lacks, report.denied_among(is_optional))),
    );
    all
}
