//! Selects the server certificate by the name that the client requests (SNI).

use std::sync::Arc;

use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use super::certificate::certificate_dns_names;

/// The certificates that the listener can present.
#[derive(Debug)]
pub(super) struct SniResolver {
    /// The certificate to present if no other one matches the requested name.
    default_cert: Arc<CertifiedKey>,
    /// DNS names with their certificates. The first match is presented.
    certs_by_name: Vec<(String, Arc<CertifiedKey>)>,
}

impl SniResolver {
    pub fn new(default: CertifiedKey) -> Self {
        SniResolver { default_cert: Arc::new(default), certs_by_name: Vec::new() }
    }

    /// Adds a certificate chain, to be presented for each DNS name in its leaf certificate.
    pub fn add_cert(&mut self, certified: CertifiedKey) {
        let certified = Arc::new(certified);
        let names = certified.cert.first().map(|leaf| certificate_dns_names(leaf)).unwrap_or_default();
        self.certs_by_name.extend(names.into_iter().map(|name| (name, certified.clone())));
    }
}

impl ResolvesServerCert for SniResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let requested = hello.server_name().map(str::to_ascii_lowercase);
        let found = requested
            .and_then(|requested| self.certs_by_name.iter().find(|(name, _)| matches_dns_name(name, &requested)));
        Some(found.map_or(&self.default_cert, |(_, certified)| certified).clone())
    }
}

/// Whether the certificate name `name` matches `requested`. A leading `*.` matches exactly one label.
fn matches_dns_name(name: &str, requested: &str) -> bool {
    match name.strip_prefix("*.") {
        Some(domain) => requested.split_once('.').is_some_and(|(first, rest)| !first.is_empty() && rest == domain),
        None => name == requested,
    }
}

#[cfg(test)]
mod tests {
    use super::matches_dns_name;

    #[test]
    fn a_wildcard_matches_exactly_one_label() {
        assert!(
            matches_dns_name("a.example.org", "a.example.org") && matches_dns_name("*.example.org", "a.example.org")
        );
        for other in ["example.org", "b.a.example.org", "a.example.com", ".example.org"] {
            assert!(!matches_dns_name("*.example.org", other), "{other}");
        }
    }
}
