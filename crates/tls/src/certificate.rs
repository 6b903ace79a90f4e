//! Reads the names in a certificate.

use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

use lockgate_config::CertUserField;

const MAX_USER_NAME_BYTES: usize = 256;

/// The certificate field that holds the user name.
pub struct UserNameSource(pub(super) CertUserField);

impl UserNameSource {
    /// The user name in a certificate that has already been verified. `None` if the name is missing, invalid, or ambiguous because there
    /// are several common names.
    pub fn user_name(self, certificate: &[u8]) -> Option<String> {
        let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
        let name = match self.0 {
            CertUserField::None => return None,
            CertUserField::Cn => match certificate.subject().iter_common_name().collect::<Vec<_>>()[..] {
                [name] => name.as_str().ok()?,
                _ => return None,
            },
            CertUserField::San => {
                let names = subject_alt_names(&certificate);
                names.iter().find_map(as_dns_name).or_else(|| names.iter().find_map(as_email_address))?
            }
        };
        let has_invalid_byte = name.bytes().any(|byte| byte == 0 || byte.is_ascii_whitespace());
        ((1..=MAX_USER_NAME_BYTES).contains(&name.len()) && !has_invalid_byte).then(|| name.to_owned())
    }
}

/// The DNS names that a certificate is valid for, in lowercase.
pub(super) fn certificate_dns_names(certificate: &[u8]) -> Vec<String> {
    let Ok((_, certificate)) = X509Certificate::from_der(certificate) else { return Vec::new() };
    subject_alt_names(&certificate).iter().filter_map(as_dns_name).map(str::to_ascii_lowercase).collect()
}

fn subject_alt_names<'a>(certificate: &'a X509Certificate<'_>) -> &'a [GeneralName<'a>] {
    certificate.subject_alternative_name().ok().flatten().map_or(&[], |names| &names.value.general_names)
}

fn as_dns_name<'a>(name: &GeneralName<'a>) -> Option<&'a str> {
    if let GeneralName::DNSName(name) = name { Some(name) } else { None }
}

fn as_email_address<'a>(name: &GeneralName<'a>) -> Option<&'a str> {
    if let GeneralName::RFC822Name(address) = name { Some(address) } else { None }
}
