//! Reads certificates and keys from PEM files.

use std::path::Path;
use std::sync::Arc;

use rustls::RootCertStore;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;

use super::advice::{Side, explain_certificate};
use super::pem::{self, PemKind};
use super::{TlsError, TlsRole, ValidityPeriod};
use lockgate_config::text_file;

const PEM_FILE_MAX_MB: u64 = 1;

/// The provider of the cipher suites and key exchanges for TLS 1.2 and 1.3.
#[expect(
    deprecated,
    reason = "it lacks post-quantum key exchange, but the other provider adds a large C library to every build"
)]
pub fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Reads PEM files, and collects the validity periods of their contents. Each `setting` parameter is the config key that names the file.
#[derive(Default)]
pub(super) struct PemReader {
    pub periods: Vec<ValidityPeriod>,
}

impl PemReader {
    pub fn certificates(
        &mut self,
        role: TlsRole,
        setting: &'static str,
        path: &Path,
    ) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        let chain: Vec<CertificateDer> = read_pem_items(path, PemKind::Certificate)?;
        self.periods.extend(chain.iter().filter_map(|der| ValidityPeriod::parse(role, setting, path, der)));
        Ok(chain)
    }

    pub fn read_revocation_lists(
        &mut self,
        path: &Path,
    ) -> Result<Vec<CertificateRevocationListDer<'static>>, TlsError> {
        let lists: Vec<CertificateRevocationListDer> = read_pem_items(path, PemKind::RevocationList)?;
        for der in &lists {
            self.periods.extend(ValidityPeriod::parse(TlsRole::RevocationList, "tls.client_crl", path, der));
        }
        Ok(lists)
    }

    /// Reads a file of trusted CA certificates. Their validity periods are recorded only if the whole file is valid.
    pub fn read_root_store(&mut self, setting: &'static str, path: &Path) -> Result<Arc<RootCertStore>, TlsError> {
        let mut roots = RootCertStore::empty();
        let mut reader = PemReader::default();
        for (number, certificate) in (1..).zip(reader.certificates(TlsRole::Authority, setting, path)?) {
            let why = || format!("its certificate number {number} is damaged; copy the file again");
            roots.add(certificate).map_err(|_| TlsError::InvalidFile(path.to_owned(), why()))?;
        }
        self.periods.extend(reader.periods);
        Ok(Arc::new(roots))
    }
}

/// Reads the PEM items in a file. Fails if there are none.
fn read_pem_items<T: PemObject>(path: &Path, kind: PemKind) -> Result<Vec<T>, TlsError> {
    let missing = |why| TlsError::MissingPemItem { path: path.to_owned(), what: kind.name(), why };
    let content = text_file::read_text_file(path, PEM_FILE_MAX_MB)?;
    let items = match pem::parse_items(&content, kind, path) {
        Err(pem::PemError::NoBeginLine) => Err(missing(pem::PemError::NoBeginLine)),
        parsed => Ok(parsed.map_err(missing)?),
    };
    // The parser skips whatever it does not recognize, which could be an intermediate or a list of revoked certificates.
    // A zero byte also explains why no BEGIN line was found. Some programs end the file with a zero byte, like a C string.
    text_file::ensure_no_zero_byte(path, content.strip_suffix(b"\0").unwrap_or(&content))?;
    let items = items?;
    if pem::has_unread_item(&content, kind, items.len()) {
        let why = format!("the BEGIN line of a {} is damaged or missing; copy the file again", kind.name());
        return Err(TlsError::InvalidFile(path.to_owned(), why));
    }
    Ok(items)
}

/// Reads the first private key in a file.
pub(super) fn read_private_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    read_pem_items(path, PemKind::PrivateKey).map(|mut keys| keys.swap_remove(0))
}

/// Pairs the certificate `chain` from the file `cert` with the private key in the file `key`. Both paths may name the same file.
pub(super) fn load_certified_key(
    owner: Side,
    chain: Vec<CertificateDer<'static>>,
    cert: &Path,
    key: &Path,
) -> Result<CertifiedKey, TlsError> {
    CertifiedKey::from_der(chain, read_private_key(key)?, &crypto_provider()).map_err(|error| {
        let cert_file = cert.display();
        let key_file = key.display();
        let why = match error {
            rustls::Error::InconsistentKeys(_) => format!(
                "the key does not match the file's first certificate, which must come before its CAs; compare \
                 `openssl x509 -noout -pubkey -in {cert_file}` with `openssl pkey -pubout -in {key_file}`"
            ),
            rustls::Error::InvalidCertificate(fault) => {
                let why = format!("the certificate {}", explain_certificate(&fault, owner));
                return TlsError::InvalidFile(cert.to_owned(), why);
            }
            error => format!("{error}; use an RSA key of 2048 to 4096 bits, ECDSA P-256 or P-384, or Ed25519"),
        };
        TlsError::InvalidKeyPair { cert: cert.to_owned(), key: key.to_owned(), why }
    })
}
