//! TLS: what is read from files, and a connection that is encrypted by it. Clients and upstreams use the same kind of connection.

mod certificate;
mod check;
mod client;
mod files;
mod names;
mod pem;
mod server;
mod stream;
mod validity;

pub use certificate::CertificateUser;
pub use check::{TlsFindings, check_files};
pub use client::ClientTls;
pub use server::{ServerTls, follow};
pub use stream::{Handshake, Secured};
pub use validity::{TlsInUse, TlsRole, ValidityPeriod, deciding_periods};

use std::path::PathBuf;

use crate::text::TextFileError;

/// Why TLS cannot be spoken.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file that cannot be read.
    #[error(transparent)]
    Unreadable(#[from] TextFileError),
    /// A file without what it should hold.
    #[error("{path} contains no {what} in PEM format: {why}", path = .path.display())]
    Empty {
        /// Which.
        path: PathBuf,
        /// What was looked for.
        what: &'static str,
        /// The cause and the fix.
        why: String,
    },
    /// A file with something in it that makes no sense.
    #[error("{path} is invalid: {why}", path = .path.display())]
    Broken {
        /// Which.
        path: PathBuf,
        /// What is wrong with it.
        why: String,
    },
    /// Certificate and key that do not belong together, or that cannot be used.
    #[error("{cert} and {key} cannot be used together: {why}", cert = .cert.display(), key = .key.display())]
    Pair {
        /// The certificate's file.
        cert: PathBuf,
        /// The key's file.
        key: PathBuf,
        /// The cause and the fix.
        why: String,
    },
    /// One of two files that go together.
    #[error("{given} is set, but {missing} is not; set both or neither")]
    Half {
        /// The key that is set.
        given: &'static str,
        /// The key that is not.
        missing: &'static str,
    },
    /// No authority that could vouch for anybody.
    #[error(
        "this system has no CA certificates{0}; install the package ca-certificates, or name a CA file in SSL_CERT_FILE \
         (upstream_tls.ca for the upstream, --connect-ca for --connect)"
    )]
    NoAuthorities(String),
    /// What is set as the name of the upstream is no name.
    #[error("'{0}' is not a host name or address; correct upstream_tls.server_name")]
    ServerName(String),
    /// Anything else.
    #[error(transparent)]
    Other(#[from] rustls::Error),
}
