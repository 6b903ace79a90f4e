//! Turns the errors of rustls, many of which print only the name of a variant, into a cause and a fix. No I/O.

use rustls::pki_types::UnixTime;
use rustls::{AlertDescription, CertRevocationListError, CertificateError, Error, InvalidMessage};
use x509_parser::time::ASN1Time;

/// One end of a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    Server,
    Client,
}

impl Side {
    fn name(self) -> &'static str {
        match self {
            Side::Server => "server",
            Side::Client => "client",
        }
    }

    /// How to issue a certificate for this side.
    fn issue_advice(self) -> &'static str {
        match self {
            Side::Server => {
                "issue one with `configs/make-certs.sh --host HOST`, or give `openssl x509 -req` an `-extfile` with the \
                 line subjectAltName=DNS:HOST"
            }
            Side::Client => {
                "issue one with `configs/make-certs.sh --user NAME`, or give `openssl x509 -req` an `-extfile` with the \
                 line extendedKeyUsage=clientAuth"
            }
        }
    }

    /// Where the CAs are named that this side's certificate is verified against.
    fn ca_settings(self) -> &'static str {
        match self {
            Side::Server => "upstream_tls.ca for the upstream, --connect-ca for a command, or SSL_CERT_FILE",
            Side::Client => "tls.client_ca",
        }
    }
}

/// Explains why a connection to `peer` has failed.
pub(super) fn explain_connection_error(error: &Error, peer: Side) -> String {
    let name = peer.name();
    match error {
        Error::InvalidCertificate(fault) => format!("the {name}'s certificate {}", explain_certificate(fault, peer)),
        Error::InvalidCertRevocationList(fault) => format!("tls.client_crl is unusable: {}", explain_crl(fault)),
        Error::NoCertificatesPresented if peer == Side::Client => {
            "the client sent no certificate; give it one, or set tls.client_auth = \"optional\"".to_owned()
        }
        Error::AlertReceived(alert) => match explain_alert(*alert, peer) {
            Some(text) => format!("the {name} {text}"),
            None => error.to_string(),
        },
        Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            format!("the {name} sent something other than TLS; check the port, and that both sides use TLS")
        }
        Error::PeerIncompatible(why) => {
            format!("the {name} has no TLS version or cipher in common with Lockgate ({why:?}); enable TLS 1.2 or 1.3")
        }
        _ => error.to_string(),
    }
}

/// Completes a sentence that begins with a certificate of `owner`.
pub(super) fn explain_certificate(fault: &CertificateError, owner: Side) -> String {
    let issue = owner.issue_advice();
    let ca_settings = owner.ca_settings();
    let date = |time: &UnixTime| format_date(time.as_secs().cast_signed());
    match fault {
        CertificateError::ExpiredContext { not_after, .. } => format!("expired on {}; renew it", date(not_after)),
        CertificateError::Expired => "has expired; renew it".to_owned(),
        CertificateError::NotValidYetContext { not_before, .. } => {
            format!("is not valid before {}; check this machine's clock", date(not_before))
        }
        CertificateError::NotValidYet => "is not valid yet; check this machine's clock".to_owned(),
        CertificateError::UnknownIssuer => format!(
            "is not from a trusted CA; have the {} send its intermediate certificates, or name its CA in {ca_settings}",
            owner.name()
        ),
        CertificateError::BadSignature => format!(
            "has a signature that does not match; if its CA has the name of a trusted one but another key, name that CA \
             in {ca_settings}"
        ),
        CertificateError::NotValidForNameContext { presented, .. } if presented.is_empty() => {
            format!("has no subjectAltName, and the common name does not count; {issue}")
        }
        CertificateError::NotValidForNameContext { expected, presented } => format!(
            "is not valid for name '{}', only for {}; connect to one of those, set upstream_tls.server_name for the \
             upstream, or {issue}",
            expected.to_str(),
            presented.iter().map(|name| bare_name(name)).collect::<Vec<_>>().join(", ")
        ),
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            format!("lacks {}Auth in its extendedKeyUsage; {issue}", owner.name())
        }
        CertificateError::Revoked => "is revoked in tls.client_crl; issue a new one".to_owned(),
        CertificateError::BadEncoding => "is damaged; inspect it with `openssl x509 -noout -text`".to_owned(),
        CertificateError::UnsupportedSignatureAlgorithmContext { .. }
        | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            "is signed with an unsupported algorithm, such as SHA-1; sign it with SHA-256 and a key that is RSA of at \
             least 2048 bits, ECDSA P-256 or P-384, or Ed25519"
                .to_owned()
        }
        CertificateError::Other(other) => match other.0.downcast_ref() {
            Some(fault) => explain_webpki_error(fault, owner),
            None => format!("is not accepted ({other}); {issue}"),
        },
        _ => format!("is not accepted ({fault}); {issue}"),
    }
}

fn explain_webpki_error(fault: &webpki::Error, owner: Side) -> String {
    let issue = owner.issue_advice();
    match fault {
        webpki::Error::UnsupportedCertVersion => format!("is X.509 version 1, but version 3 is required; {issue}"),
        webpki::Error::CaUsedAsEndEntity if owner == Side::Server => format!(
            "is a CA's (CA:TRUE), as `openssl req -x509` makes them; name that very certificate in upstream_tls.ca or \
             --connect-ca, or {issue}"
        ),
        webpki::Error::CaUsedAsEndEntity => format!("is a CA's (CA:TRUE), as `openssl req -x509` makes them; {issue}"),
        webpki::Error::EndEntityUsedAsCa => {
            "was issued by a certificate that is no CA's; issue the intermediate with basicConstraints=CA:TRUE"
                .to_owned()
        }
        webpki::Error::UnsupportedCriticalExtension => {
            "has an unknown extension that is marked critical; issue it without that mark".to_owned()
        }
        webpki::Error::NameConstraintViolation | webpki::Error::PathLenConstraintViolated => {
            "breaks its CA's limits on names or on the length of the chain; have another CA issue it".to_owned()
        }
        _ => format!("is not accepted ({fault}); {issue}"),
    }
}

/// Strips the variant from a name as rustls reports it: `DnsName("a.example")` or `IpAddress(10.0.0.1)`.
fn bare_name(name: &str) -> &str {
    let inner = name.split_once('(').and_then(|(_, rest)| rest.strip_suffix(')'));
    inner.unwrap_or(name).trim_matches('"')
}

/// Completes a sentence that begins with the `peer` that has sent `alert`.
fn explain_alert(alert: AlertDescription, peer: Side) -> Option<&'static str> {
    Some(match alert {
        AlertDescription::CertificateRequired => {
            "requires a client certificate; for the upstream set upstream_tls.cert and upstream_tls.key, and for \
             --connect give --connect-cert and --connect-key"
        }
        AlertDescription::UnknownCA | AlertDescription::DecryptError => {
            "does not trust Lockgate's certificate; give it the CA, and put the intermediates into the certificate's file"
        }
        AlertDescription::CertificateExpired => {
            "finds Lockgate's certificate expired or not yet valid; renew it, or check the clocks"
        }
        AlertDescription::CertificateRevoked => "finds Lockgate's certificate revoked; issue a new one",
        AlertDescription::BadCertificate
        | AlertDescription::CertificateUnknown
        | AlertDescription::UnsupportedCertificate => match peer {
            Side::Server => {
                "rejects Lockgate's certificate; check its CA, and that its extendedKeyUsage has clientAuth"
            }
            Side::Client => {
                "rejects Lockgate's certificate; check that it trusts the CA, and that subjectAltName has the host name \
                 that it uses"
            }
        },
        AlertDescription::HandshakeFailure | AlertDescription::ProtocolVersion => {
            "refuses the handshake; check that it allows TLS 1.2 or 1.3 with ECDHE, and whether it requires a client \
             certificate"
        }
        _ => return None,
    })
}

pub(super) fn explain_crl(fault: &CertRevocationListError) -> String {
    match fault {
        CertRevocationListError::ParseError | CertRevocationListError::UnsupportedCrlVersion => {
            "a revocation list is damaged or of version 1; `openssl ca -gencrl` writes version 2 if its configuration \
             sets crlnumber"
                .to_owned()
        }
        CertRevocationListError::BadSignature | CertRevocationListError::IssuerInvalidForCrl => {
            "a revocation list is not signed by its CA, or the CA's keyUsage lacks cRLSign; issue it again".to_owned()
        }
        _ => format!("a revocation list is not supported ({fault:?}); use a complete list that the CA itself signs"),
    }
}

pub(super) fn format_date(unix_s: i64) -> String {
    ASN1Time::from_timestamp(unix_s).map_or_else(|_| unix_s.to_string(), |at| at.to_string())
}
