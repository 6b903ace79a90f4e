//! Errors in the TLS configuration or its files.

use std::path::PathBuf;

use lockgate_config::text_file::TextFileError;

#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file that cannot be read.
    #[error(transparent)]
    Unreadable(#[from] TextFileError),
    /// A file that contains no PEM item of the expected kind.
    #[error("{path} contains no {what} in PEM format: {why}", path = .path.display())]
    MissingPemItem {
        path: PathBuf,
        /// The kind of item that was expected.
        what: &'static str,
        /// The cause and the fix.
        why: String,
    },
    #[error("{path} is invalid: {why}", path = .path.display())]
    InvalidFile { path: PathBuf, why: String },
    /// A certificate and key that do not match or cannot be used.
    #[error("{cert} and {key} cannot be used together: {why}", cert = .cert.display(), key = .key.display())]
    InvalidKeyPair {
        /// The certificate's file.
        cert: PathBuf,
        /// The key's file.
        key: PathBuf,
        /// The cause and the fix.
        why: String,
    },
    /// Only one of two settings that require each other is set.
    #[error("{given} is set, but {missing} is not; set both or neither")]
    MissingSetting { given: &'static str, missing: &'static str },
    #[error(
        "this system has no CA certificates{0}; install the package ca-certificates, or name a CA file in SSL_CERT_FILE \
         (upstream_tls.ca for the upstream, --connect-ca for --connect)"
    )]
    NoSystemCas(String),
    #[error("'{0}' is not a host name or address; correct upstream_tls.server_name")]
    InvalidServerName(String),
    #[error(transparent)]
    Other(#[from] rustls::Error),
}
