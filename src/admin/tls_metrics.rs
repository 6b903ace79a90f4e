//! Certificate and revocation list validity for `/metrics`. A node without TLS files has none of these metrics.

use std::collections::BTreeMap;
use std::fmt;

use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;

use lockgate_tls::{TlsRole, ValidityPeriod, deciding_periods};

/// The TLS files in use at the time of a scrape.
#[derive(Debug)]
pub(super) struct TlsMetrics {
    pub periods: Vec<ValidityPeriod>,
    /// Unix time in s.
    pub now_s: i64,
}

impl TlsMetrics {
    pub(super) fn encode(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let listener = self.periods.iter().filter(|period| period.role == TlsRole::Listener);
        if let Some(at) = listener.map(|period| period.not_after).min() {
            let (name, help) = ("certificate_end_timestamp_seconds", "Expiry time of the TLS server certificate");
            ConstGauge::new(at).encode(encoder.encode_descriptor(name, help, None, MetricType::Gauge)?)?;
        }
        let help = "Expiry time of the certificates or revocation lists that a setting names";
        self.encode_minimum_by_setting(encoder, "tls_expiry_timestamp_seconds", help, |period| period.not_after)?;
        let help = "0 if a file that the setting names has expired or is not yet valid, else 1";
        self.encode_minimum_by_setting(encoder, "tls_valid", help, |period| period.is_valid_at(self.now_s).into())
    }

    fn encode_minimum_by_setting(
        &self,
        encoder: &mut DescriptorEncoder<'_>,
        name: &str,
        help: &str,
        read: impl Fn(&ValidityPeriod) -> i64,
    ) -> fmt::Result {
        let mut values = BTreeMap::new();
        for period in deciding_periods(&self.periods, self.now_s) {
            let value = values.entry(period.setting).or_insert(i64::MAX);
            *value = read(&period).min(*value);
        }
        if values.is_empty() {
            return Ok(());
        }
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
        for (setting, value) in values {
            ConstGauge::new(value).encode(family.encode_family(&[("setting", setting)])?)?;
        }
        Ok(())
    }
}
