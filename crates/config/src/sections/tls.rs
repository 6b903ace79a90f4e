//! TLS for clients and for the upstream.

use std::path::PathBuf;

/// `[tls]`: TLS for clients on `listen_tls`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ListenerTlsConfig {
    /// The server certificate, followed by its intermediates.
    pub cert: Option<PathBuf>,
    /// The private key of `cert`.
    pub key: Option<PathBuf>,
    /// Additional certificate files, each with its key, selected by SNI.
    pub more_certs: Vec<String>,
    /// CA certificates for verifying clients. With `None`, no client certificate is requested.
    pub client_ca: Option<PathBuf>,
    /// Certificate revocation lists of the client CAs.
    pub client_crl: Option<PathBuf>,
    pub client_auth: ClientAuth,
    pub client_user: ClientUserField,
}

/// Whether clients must present a certificate when `tls.client_ca` is set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClientAuth {
    /// Clients without a certificate are rejected.
    #[default]
    Required,
    /// Clients without a certificate are accepted, but an untrusted certificate is rejected.
    Optional,
}

/// The field of a client certificate that names the user.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClientUserField {
    /// Certificates do not identify a user.
    #[default]
    None,
    /// The common name.
    Cn,
    /// The first subject alternative name.
    San,
}

/// `[upstream_tls]`: TLS to the upstream, if its URL asks for it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct UpstreamTlsConfig {
    /// CA certificates for verifying the upstream; `None` uses the system trust store.
    pub ca: Option<PathBuf>,
    /// The client certificate to present to the upstream.
    pub cert: Option<PathBuf>,
    /// The private key of `cert`.
    pub key: Option<PathBuf>,
    /// The name expected in the upstream's certificate; `None` uses the URL's host.
    pub server_name: Option<String>,
}
