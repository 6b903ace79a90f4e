//! Derives a client's user name from its certificate.

use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

/// Maximum length of a user name taken from a certificate, in bytes.
const MAX_USER_NAME_BYTES: usize = 256;

/// The certificate field that holds the user name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UserNameSource {
    /// No field: the certificate only permits the connection.
    Disabled,
    /// The subject's common name (CN).
    CommonName,
    /// The first DNS name among the subject alternative names (SAN), or else the first e-mail address.
    AlternativeName,
}

impl UserNameSource {
    /// The user name in a certificate that has already been verified. `None` if the name is missing, invalid, or ambiguous because there
    /// are several common names.
    pub fn user_name(self, certificate: &[u8]) -> Option<String> {
        let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
        let name = match self {
            UserNameSource::Disabled => return None,
            UserNameSource::CommonName => {
                let mut names = certificate.subject().iter_common_name();
                let name = names.next()?.as_str().ok()?.to_owned();
                if names.next().is_some() {
                    return None;
                }
                name
            }
            UserNameSource::AlternativeName => alternative_name(&certificate)?,
        };
        is_valid_user_name(&name).then_some(name)
    }
}

/// The DNS names that a certificate is valid for, in lowercase.
pub(super) fn dns_names(certificate: &[u8]) -> Vec<String> {
    let Ok((_, certificate)) = X509Certificate::from_der(certificate) else { return Vec::new() };
    let Ok(Some(names)) = certificate.subject_alternative_name() else { return Vec::new() };
    let names = names.value.general_names.iter().filter_map(|name| match name {
        GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
        _ => None,
    });
    names.collect()
}

fn alternative_name(certificate: &X509Certificate<'_>) -> Option<String> {
    let names = &certificate.subject_alternative_name().ok()??.value.general_names;
    let dns = names.iter().find_map(|name| match name {
        GeneralName::DNSName(name) => Some(*name),
        _ => None,
    });
    let mail = || {
        names.iter().find_map(|name| match name {
            GeneralName::RFC822Name(name) => Some(*name),
            _ => None,
        })
    };
    dns.or_else(mail).map(str::to_owned)
}

/// Whether `name` is a valid ACL user name: not empty or too long, and without whitespace or NUL bytes.
fn is_valid_user_name(name: &str) -> bool {
    !name.is_empty()
        && name.len() <= MAX_USER_NAME_BYTES
        && !name.bytes().any(|byte| byte == 0 || byte.is_ascii_whitespace())
}
