//! Selects the server certificate by the name that the client requests (SNI).

use std::sync::Arc;

use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use super::certificate::dns_names;

/// The certificates that the listener can present.
#[derive(Debug)]
pub(super) struct ShownCertificates {
    /// Presented if no other certificate matches.
    pub usual: Arc<CertifiedKey>,
    /// Checked in order; the first match is presented.
    pub more: Vec<NamedCertificate>,
}

/// A certificate and the DNS names that it is valid for.
#[derive(Debug)]
pub(super) struct NamedCertificate {
    names: Vec<String>,
    shown: Arc<CertifiedKey>,
}

impl NamedCertificate {
    /// Takes the names from the leaf certificate.
    pub fn new(shown: CertifiedKey) -> NamedCertificate {
        let names = shown.cert.first().map(|first| dns_names(first)).unwrap_or_default();
        NamedCertificate { names, shown: Arc::new(shown) }
    }
}

impl ResolvesServerCert for ShownCertificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let asked = hello.server_name().map(str::to_ascii_lowercase);
        let named = |asked: String| self.more.iter().find(|one| one.names.iter().any(|name| covers(name, &asked)));
        Some(asked.and_then(named).map_or(&self.usual, |one| &one.shown).clone())
    }
}

/// Whether the certificate name `name` matches `requested`. A leading `*.` matches exactly one label.
fn covers(name: &str, asked: &str) -> bool {
    match name.strip_prefix("*.") {
        Some(domain) => asked.split_once('.').is_some_and(|(first, rest)| !first.is_empty() && rest == domain),
        None => name == asked,
    }
}

#[cfg(test)]
mod tests {
    use super::covers;

    #[test]
    fn a_star_stands_for_one_word() {
        assert!(covers("a.example.org", "a.example.org") && covers("*.example.org", "a.example.org"));
        for other in ["example.org", "b.a.example.org", "a.example.com", ".example.org"] {
            assert!(!covers("*.example.org", other), "{other}");
        }
    }
}
