//! The validity periods of the certificates and revocation lists that are in use.

use std::path::{Path, PathBuf};

use x509_parser::prelude::{CertificateRevocationList, FromDer, X509Certificate};

/// What a certificate or revocation list is used for. The use determines what breaks when it expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TlsRole {
    /// A certificate presented to clients, or an intermediate in its chain.
    Listener,
    /// The certificate presented to the upstream, or an intermediate in its chain.
    UpstreamClient,
    /// A trusted CA.
    Authority,
    RevocationList,
}

/// The validity period of one certificate or revocation list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ValidityPeriod {
    pub file_role: TlsRole,
    /// The setting that names the file.
    pub setting_name: &'static str,
    pub file_path: PathBuf,
    pub subject_or_issuer: String,
    /// The start of the validity period, as Unix time in seconds.
    pub not_before: i64,
    /// The end of the validity period, as Unix time in seconds. For a revocation list, the time when its next update is due.
    pub not_after: i64,
}

impl ValidityPeriod {
    /// Reads the validity period from `der`. Returns `None` if `der` is invalid, or is a revocation list without a next update.
    pub(super) fn parse(file_role: TlsRole, setting_name: &'static str, path: &Path, der: &[u8]) -> Option<Self> {
        let (subject_or_issuer, not_before, not_after) = if file_role == TlsRole::RevocationList {
            let (_, list) = CertificateRevocationList::from_der(der).ok()?;
            // A list applies as soon as it is loaded, whatever its date of issue.
            (list.issuer().to_string(), i64::MIN, list.next_update()?.timestamp())
        } else {
            let (_, certificate) = X509Certificate::from_der(der).ok()?;
            let validity = certificate.validity();
            (certificate.subject().to_string(), validity.not_before.timestamp(), validity.not_after.timestamp())
        };
        Some(ValidityPeriod {
            file_role,
            setting_name,
            file_path: path.to_owned(),
            subject_or_issuer,
            not_before,
            not_after,
        })
    }

    /// Whether `now_s` (Unix time) is within the period.
    pub fn is_valid_at(&self, now_s: i64) -> bool {
        (self.not_before..=self.not_after).contains(&now_s)
    }
}

/// Returns one validity period per file. For a chain it is the worst one at `now_s`, because a chain needs all its certificates. For a CA
/// bundle it is the best one, because a bundle keeps expired CAs beside their successors.
pub fn effective_validity_per_file(periods: &[ValidityPeriod], now_s: i64) -> Vec<ValidityPeriod> {
    let rank = |period: &&ValidityPeriod| (period.is_valid_at(now_s), period.not_after);
    let files = periods.chunk_by(|a, b| (a.setting_name, &a.file_path) == (b.setting_name, &b.file_path));
    let deciding = files.filter_map(|file| match file[0].file_role {
        TlsRole::Authority => file.iter().max_by_key(rank),
        _ => file.iter().min_by_key(rank),
    });
    deciding.cloned().collect()
}
