//! Reports what a failover or a restart of the master can lose under this configuration. No I/O.

use super::findings::{CheckFinding, Severity, finding, ok_finding};
use lockgate_config::Config;
use lockgate_config::url::Upstream;
use lockgate_core::domain::ReplicaRequirement;

/// Returns `None` for a quorum, which needs no recovery.
pub(super) fn check_failover_protection(config: &Config) -> Option<CheckFinding> {
    const TOPIC: &str = "failover";
    if matches!(config.upstream, Upstream::Quorum(_)) {
        return None;
    }
    if !config.failover.reclaim {
        let advice =
            "set failover.reclaim = true: a lock that the master loses in a failover or restart can be granted twice";
        return Some(finding(Severity::Warning, TOPIC, "failover.reclaim is off", advice));
    }
    let message = "running nodes restore their locks";
    let can_fail_over = matches!(config.upstream, Upstream::Sentinel(_) | Upstream::Cluster(_));
    Some(if can_fail_over && config.wait_replicas == ReplicaRequirement::NotRequired {
        let advice = "set wait_replicas to count every promotable replica: a failover can still lose the locks of a dead or \
                      cut-off node, and data that LOCK.GUARD wrote";
        finding(Severity::Note, TOPIC, message, advice)
    } else {
        ok_finding(TOPIC, message)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_severity_follows_what_can_be_lost() {
        for (url, reclaim, wait_replicas, severity) in [
            ("redis://a", true, ReplicaRequirement::NotRequired, Some(Severity::Ok)),
            ("redis://a", false, ReplicaRequirement::NotRequired, Some(Severity::Warning)),
            ("redis-sentinel://a/main", true, ReplicaRequirement::NotRequired, Some(Severity::Note)),
            ("redis-cluster://a", true, ReplicaRequirement::Majority, Some(Severity::Ok)),
            ("redis-quorum://a,b,c", false, ReplicaRequirement::NotRequired, None),
        ] {
            let mut config = Config { upstream: Upstream::parse(url).unwrap(), wait_replicas, ..Config::default() };
            config.failover.reclaim = reclaim;
            assert_eq!(check_failover_protection(&config).map(|found| found.severity), severity, "{url}");
        }
    }
}
