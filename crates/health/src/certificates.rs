//! Health reasons for TLS files that are outside their validity period, or will be soon. No I/O.

use super::{HealthReason, HealthReport};
use lockgate_tls::{TlsRole, ValidityPeriod};

const SECONDS_PER_DAY: i64 = 86_400;
/// How long before a certificate expires the health report warns, in seconds. Matches the alert `LockgateCertificateEnds`.
const CERT_EXPIRY_WARNING_S: i64 = 14 * SECONDS_PER_DAY;
/// Points off the health score if TLS handshakes fail. Open connections and the plain listener still work, so the status is not `down`.
const HANDSHAKE_FAILURE_PENALTY: u8 = 50;
/// Points off the health score for a CA certificate or revocation list that is outside its validity period but still in use.
const EXPIRED_CA_PENALTY: u8 = 25;
/// Points off the health score for a certificate that expires soon. The status stays `ok`.
const CERT_EXPIRING_PENALTY: u8 = 10;

impl HealthReport {
    /// Adds a reason for each certificate that is invalid or about to expire at `now_s` (Unix time). Only the worst certificate lowers the
    /// score, because one expired intermediate is often in several files.
    pub fn with_certificate_reasons(self, periods: &[ValidityPeriod], now_s: i64) -> HealthReport {
        let mut added: Vec<_> = periods.iter().filter_map(|period| certificate_reason(period, now_s)).collect();
        added.sort_by_key(|reason| std::cmp::Reverse(reason.penalty));
        added.iter_mut().skip(1).for_each(|reason| reason.penalty = 0);
        let reasons = [self.reasons.as_slice(), &added].concat();
        self.with_reasons(reasons)
    }
}

fn certificate_reason(period: &ValidityPeriod, now_s: i64) -> Option<HealthReason> {
    let ValidityPeriod { file_role, setting_name, file_path, subject_or_issuer, not_before, not_after } = period;
    let (subject, penalty, effect) = match file_role {
        TlsRole::Listener => ("the certificate", HANDSHAKE_FAILURE_PENALTY, "TLS clients refuse to connect"),
        TlsRole::UpstreamClient => {
            ("the certificate", HANDSHAKE_FAILURE_PENALTY, "the upstream refuses new connections")
        }
        TlsRole::Authority => ("the CA certificate", EXPIRED_CA_PENALTY, "other TLS software rejects what it signed"),
        TlsRole::RevocationList => ("the revocation list of", EXPIRED_CA_PENALTY, "newer revocations are not enforced"),
    };
    let (code, penalty, problem) = if now_s > *not_after {
        let code = if *file_role == TlsRole::RevocationList { "crl_expired" } else { "certificate_expired" };
        (code, penalty, format!("expired {} ago: {effect}; replace the file", format_duration(now_s - not_after)))
    } else if now_s < *not_before {
        let wait = format_duration(not_before - now_s);
        let problem = format!("is not yet valid, for another {wait}: {effect}; check the clock, or replace the file");
        ("certificate_not_yet_valid", penalty, problem)
    } else if not_after - now_s < CERT_EXPIRY_WARNING_S && *file_role != TlsRole::RevocationList {
        // Revocation lists get no early warning, because they are normally valid for only a few days.
        let problem = format!("expires in {}; replace the file", format_duration(not_after - now_s));
        ("certificate_expiring", CERT_EXPIRING_PENALTY, problem)
    } else {
        return None;
    };
    let message = format!(
        "{subject} '{subject_or_issuer}' in {} ({setting_name}) {problem}, which needs no restart",
        file_path.display()
    );
    Some(HealthReason { code, penalty, message })
}

fn format_duration(seconds: i64) -> String {
    match seconds {
        ..120 => format!("{seconds} s"),
        120..7200 => format!("{} minutes", seconds / 60),
        _ if seconds < 2 * SECONDS_PER_DAY => format!("{} hours", seconds / 3600),
        _ => format!("{} days", seconds / SECONDS_PER_DAY),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::HealthStatus;
    use lockgate_tls::effective_validity_per_file;

    /// The report on day 0 for one file with certificates that are valid from and to these days.
    fn report(file_role: TlsRole, days: &[(i64, i64)]) -> (HealthStatus, u8, Vec<&'static str>) {
        let period = |(from, to): &(i64, i64)| ValidityPeriod {
            file_role,
            setting_name: "tls.cert",
            file_path: "a.crt".into(),
            subject_or_issuer: "CN=a".into(),
            not_before: from * SECONDS_PER_DAY,
            not_after: to * SECONDS_PER_DAY,
        };
        let periods: Vec<_> = days.iter().map(period).collect();
        let report = HealthReport::default().with_certificate_reasons(&effective_validity_per_file(&periods, 0), 0);
        (report.status, report.score, report.reasons.iter().map(|reason| reason.code).collect())
    }

    #[test]
    fn the_worst_certificate_of_a_chain_decides() {
        let chain = |days| report(TlsRole::Listener, days);
        assert_eq!(chain(&[(0, 14)]), (HealthStatus::Ok, 100, vec![]));
        assert_eq!(chain(&[(-9, 90), (-9, 0)]), (HealthStatus::Ok, 90, vec!["certificate_expiring"]));
        assert_eq!(chain(&[(-9, 90), (-9, -1)]), (HealthStatus::Degraded, 50, vec!["certificate_expired"]));
        assert_eq!(chain(&[(-9, 5), (1, 90)]), (HealthStatus::Degraded, 50, vec!["certificate_not_yet_valid"]));
    }

    #[test]
    fn the_best_ca_of_a_bundle_decides() {
        let bundle = |days| report(TlsRole::Authority, days);
        assert_eq!(bundle(&[(-9, -1), (-9, 90), (5, 900)]), (HealthStatus::Ok, 100, vec![]));
        assert_eq!(bundle(&[(-9, -1), (-9, -2)]), (HealthStatus::Degraded, 75, vec!["certificate_expired"]));
    }

    #[test]
    fn a_revocation_list_counts_only_once_it_is_overdue() {
        assert_eq!(report(TlsRole::RevocationList, &[(-6, 1)]), (HealthStatus::Ok, 100, vec![]));
        assert_eq!(report(TlsRole::RevocationList, &[(-8, -1)]), (HealthStatus::Degraded, 75, vec!["crl_expired"]));
    }
}
