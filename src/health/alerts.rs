//! Decides when to send a health alert: once when the status gets worse, and once when it recovers.

use super::{HealthLimits, Report, Status};

/// A change of health status to report.
#[derive(Debug, Clone, PartialEq)]
pub struct Alert {
    /// The status in the previous alert.
    pub before: Status,
    /// The current health report.
    pub report: Report,
}

/// The last alerted status, and for how many consecutive checks the status has differed from it.
#[derive(Debug)]
pub struct Alerts {
    told: Status,
    since: Option<(Status, u32)>,
}

impl Default for Alerts {
    fn default() -> Self {
        Alerts { told: Status::Ok, since: None }
    }
}

impl Alerts {
    /// Records a health check, and returns an alert if the status has differed for enough consecutive checks. A flapping status causes
    /// none.
    pub fn look(&mut self, report: &Report, limits: &HealthLimits) -> Option<Alert> {
        let status = report.status;
        if status == self.told {
            self.since = None;
            return None;
        }
        let looks = match self.since {
            // Keep counting while the status stays on the same side of the alerted one, for example from degraded to down.
            Some((before, looks)) if (before > self.told) == (status > self.told) => looks + 1,
            _ => 1,
        };
        self.since = Some((status, looks));
        let needed = if status > self.told { limits.error_threshold } else { limits.recovery_threshold };
        if looks < needed.max(1) {
            return None;
        }
        self.since = None;
        let before = std::mem::replace(&mut self.told, status);
        Some(Alert { before, report: report.clone() })
    }

    /// Records that `alert` could not be delivered, so that a later check raises it again.
    pub fn was_not_told(&mut self, alert: &Alert) {
        self.told = alert.before;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn looks(alerts: &mut Alerts, statuses: &[Status]) -> Vec<(usize, Status)> {
        let limits = HealthLimits { error_threshold: 3, recovery_threshold: 2, ..HealthLimits::default() };
        let look = |status| Report {
            status,
            score: 0,
            reasons: vec![],
            round_trip_ms: None,
            details: None,
            slow_commands: None,
            replicas_most: 0,
            masters: vec![],
        };
        let told = statuses.iter().enumerate().filter_map(|(number, status)| {
            alerts.look(&look(*status), &limits).map(|alert| (number, alert.report.status))
        });
        told.collect()
    }

    #[test]
    fn what_stays_wrong_is_told_once_and_once_more_when_it_is_over() {
        use Status::{Degraded, Down, Ok};
        let mut alerts = Alerts::default();
        assert_eq!(looks(&mut alerts, &[Ok, Down, Down, Down, Down, Down, Down]), [(3, Down)]);
        assert_eq!(looks(&mut alerts, &[Ok, Ok, Ok, Ok]), [(1, Ok)]);
        assert_eq!(looks(&mut alerts, &[Degraded, Down, Degraded, Ok, Ok]), [(2, Degraded), (4, Ok)], "never ok in between");
        assert_eq!(looks(&mut alerts, &[Degraded, Ok, Degraded, Ok, Degraded, Degraded, Ok]), [], "flapping");
        assert_eq!(looks(&mut alerts, &[Degraded, Degraded, Degraded, Down, Down, Down]), [(2, Degraded), (5, Down)]);
    }

    #[test]
    fn what_could_not_be_told_is_told_later() {
        let mut alerts = Alerts::default();
        let limits = HealthLimits { error_threshold: 1, ..HealthLimits::default() };
        let report = Report {
            status: Status::Down,
            score: 0,
            reasons: vec![],
            round_trip_ms: None,
            details: None,
            slow_commands: None,
            replicas_most: 0,
            masters: vec![],
        };
        let alert = alerts.look(&report, &limits).expect("an alert");
        assert_eq!(alerts.look(&report, &limits), None);
        alerts.was_not_told(&alert);
        assert_eq!(alerts.look(&report, &limits).as_ref(), Some(&alert));
    }
}
