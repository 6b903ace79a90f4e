//! Selects the server certificate by the name that the client requests (SNI).

use std::sync::Arc;

use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use super::certificate::dns_names;

/// The certificates that the listener can present.
#[derive(Debug)]
pub(super) struct SniResolver {
    /// Presented if no other certificate matches.
    pub default_cert: Arc<CertifiedKey>,
    /// Checked in order; the first match is presented.
    pub additional: Vec<NamedCertificate>,
}

/// A certificate and the DNS names that it is valid for.
#[derive(Debug)]
pub(super) struct NamedCertificate {
    names: Vec<String>,
    certified_key: Arc<CertifiedKey>,
}

impl NamedCertificate {
    /// Takes the names from the leaf certificate.
    pub fn new(certified_key: CertifiedKey) -> NamedCertificate {
        let names = certified_key.cert.first().map(|first| dns_names(first)).unwrap_or_default();
        NamedCertificate { names, certified_key: Arc::new(certified_key) }
    }
}

impl ResolvesServerCert for SniResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let requested = hello.server_name().map(str::to_ascii_lowercase);
        let find_match = |requested: String| {
            self.additional
                .iter()
                .find(|certificate| certificate.names.iter().any(|name| matches_name(name, &requested)))
        };
        Some(
            requested.and_then(find_match).map_or(&self.default_cert, |certificate| &certificate.certified_key).clone(),
        )
    }
}

/// Whether the certificate name `name` matches `requested`. A leading `*.` matches exactly one label.
fn matches_name(name: &str, requested: &str) -> bool {
    match name.strip_prefix("*.") {
        Some(domain) => requested.split_once('.').is_some_and(|(first, rest)| !first.is_empty() && rest == domain),
        None => name == requested,
    }
}

#[cfg(test)]
mod tests {
    use super::matches_name;

    #[test]
    fn a_wildcard_matches_exactly_one_label() {
        assert!(matches_name("a.example.org", "a.example.org") && matches_name("*.example.org", "a.example.org"));
        for other in ["example.org", "b.a.example.org", "a.example.com", ".example.org"] {
            assert!(!matches_name("*.example.org", other), "{other}");
        }
    }
}
