//! Reports all problems with the configured TLS files at once. Normal loading stops at the first error.

use std::path::Path;

use super::advice::{Side, format_date};
use super::files::{PemReader, load_certified_key, read_private_key};
use super::{ClientTls, ServerTls, TlsError, TlsRole, ValidityPeriod, effective_validity_per_file};
use lockgate_config::Config;

/// The messages from checking the TLS files, each paired with the name of the setting that it is about.
#[derive(Debug, Default)]
pub struct TlsFindings {
    /// Problems that prevent startup or make every handshake fail.
    pub problems: Vec<(&'static str, String)>,
    /// Warnings about files that are out of date but still work.
    pub warnings: Vec<(&'static str, String)>,
}

impl TlsFindings {
    /// Records an error unless an earlier check found the same one.
    fn record_error<T>(&mut self, setting: &'static str, result: Result<T, TlsError>) -> Option<T> {
        if let Some(message) = result.as_ref().err().map(TlsError::to_string)
            && !self.problems.iter().any(|(_, known)| *known == message)
        {
            self.problems.push((setting, message));
        }
        result.ok()
    }
}

/// Checks the TLS files that `config` names, including whether they are valid at `now_s` (Unix time).
pub fn check_tls_files(config: &Config, now_s: i64) -> TlsFindings {
    let mut checker = TlsChecker::default();
    let Config { tls, upstream_tls, .. } = config;
    if config.listen_tls.is_some() {
        checker.check_key_pair(TlsRole::Listener, ("tls.cert", tls.cert.as_deref()), ("tls.key", tls.key.as_deref()));
        for path in &tls.more_certs {
            let combined_file = ("tls.more_certs", Some(Path::new(path)));
            checker.check_key_pair(TlsRole::Listener, combined_file, combined_file);
        }
        checker.check_ca_file("tls.client_ca", tls.client_ca.as_deref());
        if let (Some(_), Some(path)) = (&tls.client_ca, &tls.client_crl) {
            checker.findings.record_error("tls.client_crl", checker.pem_reader.read_revocation_lists(path));
        }
        // Skip the trial load if `cert` or `key` is unset, because the configuration check already reports that.
        if tls.cert.is_some() && tls.key.is_some() {
            checker.findings.record_error("listen_tls", ServerTls::load(tls));
        }
    }
    if config.upstream.uses_tls() {
        let cert = upstream_tls.cert.as_deref();
        let key = upstream_tls.key.as_deref();
        checker.check_key_pair(TlsRole::UpstreamClient, ("upstream_tls.cert", cert), ("upstream_tls.key", key));
        checker.check_ca_file("upstream_tls.ca", upstream_tls.ca.as_deref());
        checker.findings.record_error("upstream", ClientTls::load(upstream_tls));
    }
    let mut findings = checker.findings;
    for period in effective_validity_per_file(&checker.pem_reader.periods, now_s)
        .iter()
        .filter(|period| !period.is_valid_at(now_s))
    {
        let is_presented = matches!(period.file_role, TlsRole::Listener | TlsRole::UpstreamClient);
        let list = if is_presented { &mut findings.problems } else { &mut findings.warnings };
        list.push((period.setting_name, describe_invalid_period(period, now_s)));
    }
    findings
}

type SettingAndPath<'a> = (&'static str, Option<&'a Path>);

#[derive(Default)]
struct TlsChecker {
    findings: TlsFindings,
    pem_reader: PemReader,
}

impl TlsChecker {
    fn check_key_pair(
        &mut self,
        role: TlsRole,
        (cert_setting, cert): SettingAndPath,
        (key_setting, key): SettingAndPath,
    ) {
        let TlsChecker { findings, pem_reader } = self;
        let chain = cert
            .and_then(|path| findings.record_error(cert_setting, pem_reader.certificates(role, cert_setting, path)));
        let key = key.filter(|path| findings.record_error(key_setting, read_private_key(path)).is_some());
        if let (Some(chain), Some(cert), Some(key)) = (chain, cert, key) {
            let owner = if role == TlsRole::Listener { Side::Server } else { Side::Client };
            findings.record_error(key_setting, load_certified_key(owner, chain, cert, key));
        }
    }

    fn check_ca_file(&mut self, setting: &'static str, path: Option<&Path>) {
        if let Some(path) = path {
            self.findings.record_error(setting, self.pem_reader.read_root_store(setting, path));
        }
    }
}

fn describe_invalid_period(period: &ValidityPeriod, now_s: i64) -> String {
    let path = period.file_path.display();
    let name = &period.subject_or_issuer;
    if now_s < period.not_before {
        format!("{path} ({name}) is not valid before {}; check this machine's clock", format_date(period.not_before))
    } else {
        format!("{path} ({name}) expired on {}; renew it", format_date(period.not_after))
    }
}
