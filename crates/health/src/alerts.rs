//! Decides when to send a health alert: once when the status gets worse, and once when it recovers.

use super::{HealthReport, HealthStatus, HealthThresholds};

/// A change of health status that is reported to the alert webhook.
#[derive(Debug, Clone, PartialEq)]
pub struct HealthAlert {
    pub previous_status: HealthStatus,
    pub report: HealthReport,
}

/// Remembers the status of the last alert, and counts the consecutive health checks that found another status.
#[derive(Debug, Default)]
pub struct AlertTracker {
    alerted_status: HealthStatus,
    pending_status_change: Option<(HealthStatus, u32)>,
}

impl AlertTracker {
    /// Records a health check. Returns an alert once enough consecutive checks found a changed status, so flapping causes no alert.
    pub fn record_health_check(&mut self, report: &HealthReport, limits: &HealthThresholds) -> Option<HealthAlert> {
        let status = report.status;
        if status == self.alerted_status {
            self.pending_status_change = None;
            return None;
        }
        let check_count = match self.pending_status_change {
            // Keep counting while the status stays worse (or stays better) than that of the last alert, as from degraded to down.
            Some((before, count)) if (before > self.alerted_status) == (status > self.alerted_status) => count + 1,
            _ => 1,
        };
        self.pending_status_change = Some((status, check_count));
        let needed =
            if status > self.alerted_status { limits.checks_before_alert } else { limits.checks_before_recovery };
        if check_count < needed.max(1) {
            return None;
        }
        self.pending_status_change = None;
        Some(HealthAlert {
            previous_status: std::mem::replace(&mut self.alerted_status, status),
            report: report.clone(),
        })
    }

    /// Records that `alert` could not be delivered, so that a later check raises it again.
    pub fn mark_undelivered(&mut self, alert: &HealthAlert) {
        self.alerted_status = alert.previous_status;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run_checks(alerts: &mut AlertTracker, statuses: &[HealthStatus]) -> Vec<(usize, HealthStatus)> {
        let limits =
            HealthThresholds { checks_before_alert: 3, checks_before_recovery: 2, ..HealthThresholds::default() };
        let report_with = |status| HealthReport { status, ..HealthReport::default() };
        let raised = statuses.iter().enumerate().filter_map(|(number, status)| {
            alerts.record_health_check(&report_with(*status), &limits).map(|alert| (number, alert.report.status))
        });
        raised.collect()
    }

    #[test]
    fn a_lasting_problem_alerts_once_and_again_on_recovery() {
        use HealthStatus::{Degraded, Down, Ok};
        let mut alerts = AlertTracker::default();
        assert_eq!(run_checks(&mut alerts, &[Ok, Down, Down, Down, Down, Down, Down]), [(3, Down)]);
        assert_eq!(run_checks(&mut alerts, &[Ok, Ok, Ok, Ok]), [(1, Ok)]);
        assert_eq!(
            run_checks(&mut alerts, &[Degraded, Down, Degraded, Ok, Ok]),
            [(2, Degraded), (4, Ok)],
            "never ok in between"
        );
        assert_eq!(run_checks(&mut alerts, &[Degraded, Ok, Degraded, Ok, Degraded, Degraded, Ok]), [], "flapping");
        assert_eq!(
            run_checks(&mut alerts, &[Degraded, Degraded, Degraded, Down, Down, Down]),
            [(2, Degraded), (5, Down)]
        );
    }

    #[test]
    fn an_undelivered_alert_is_raised_again() {
        let mut alerts = AlertTracker::default();
        let limits = HealthThresholds { checks_before_alert: 1, ..HealthThresholds::default() };
        let report = HealthReport { status: HealthStatus::Down, ..HealthReport::default() };
        let alert = alerts.record_health_check(&report, &limits).expect("an alert");
        assert_eq!(alerts.record_health_check(&report, &limits), None);
        alerts.mark_undelivered(&alert);
        assert_eq!(alerts.record_health_check(&report, &limits).as_ref(), Some(&alert));
    }
}
