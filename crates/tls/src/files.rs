//! Reads certificates and keys from PEM files.

use std::path::Path;
use std::sync::Arc;

use rustls::RootCertStore;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;

use super::TlsError;
use super::pem::{self, PemKind};
use lockgate_config::text_file;

/// Maximum size of a PEM file, in MB.
const FILE_MAX_MB: u64 = 1;

/// The provider of the cipher suites and key exchanges for TLS 1.2 and 1.3.
pub(super) fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Reads the PEM items in a file. Fails if there are none.
fn read_pem_items<T: PemObject>(path: &Path, kind: PemKind) -> Result<Vec<T>, TlsError> {
    let content = text_file::read(path, FILE_MAX_MB)?;
    pem::parse(&content, kind, path).map_err(|why| TlsError::MissingPemItem {
        path: path.to_owned(),
        what: kind.name(),
        why,
    })
}

/// Reads all certificates in a file. Fails if there are none.
pub(super) fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    read_pem_items(path, PemKind::Certificate)
}

/// Reads the first private key in a file.
pub(super) fn read_private_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    read_pem_items(path, PemKind::PrivateKey).map(|mut keys| keys.swap_remove(0))
}

/// Reads the certificate revocation lists in a file. Fails if there are none.
pub(super) fn read_revocation_lists(path: &Path) -> Result<Vec<CertificateRevocationListDer<'static>>, TlsError> {
    read_pem_items(path, PemKind::RevocationList)
}

/// Reads a certificate chain and its key. Both paths may name the same file.
pub(super) fn read_certified_key(cert: &Path, key: &Path) -> Result<CertifiedKey, TlsError> {
    CertifiedKey::from_der(read_certificates(cert)?, read_private_key(key)?, &crypto_provider()).map_err(|error| {
        let (cert_file, key_file) = (cert.display(), key.display());
        let why = match error {
            rustls::Error::InconsistentKeys(_) => format!(
                "the key does not match the file's first certificate, which must come before its CAs; compare \
                 `openssl x509 -noout -pubkey -in {cert_file}` with `openssl pkey -pubout -in {key_file}`"
            ),
            rustls::Error::InvalidCertificate(why) => format!(
                "the certificate is damaged or not X.509 version 3 ({why}); inspect it with \
                 `openssl x509 -noout -text -in {cert_file}`"
            ),
            error => format!("{error}; use an RSA key of 2048 to 4096 bits, ECDSA P-256 or P-384, or Ed25519"),
        };
        TlsError::InvalidKeyPair { cert: cert.to_owned(), key: key.to_owned(), why }
    })
}

/// Reads a file of trusted CA certificates.
pub(super) fn read_root_store(path: &Path) -> Result<Arc<RootCertStore>, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in read_certificates(path)? {
        roots
            .add(certificate)
            .map_err(|error| TlsError::InvalidFile { path: path.to_owned(), why: error.to_string() })?;
    }
    Ok(Arc::new(roots))
}
