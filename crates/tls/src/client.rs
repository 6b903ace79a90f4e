//! TLS for upstream connections, configured by `[upstream_tls]` and reloaded when its files change.

use std::sync::Arc;

use rustls::pki_types::ServerName;
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConfig, ClientConnection, RootCertStore};

use super::files::{crypto_provider, read_certificates, read_certified_key, read_root_store};
use super::reload::{Built, Reloadable};
use super::{Handshake, TlsError, TlsRole, ValidityPeriod};
use lockgate_config::{Config, UpstreamTlsConfig};

/// The TLS client configuration, shared by all upstream connections.
pub struct ClientTls {
    settings: UpstreamTlsConfig,
    server_name: Option<ServerName<'static>>,
    current: Reloadable<ClientConfig>,
}

impl std::fmt::Debug for ClientTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ClientTls({:?})", self.settings.ca)
    }
}

impl ClientTls {
    /// Loads the files named in `settings`. Without `ca`, the system's CA certificates are used.
    pub fn load(settings: &UpstreamTlsConfig) -> Result<Arc<ClientTls>, TlsError> {
        let server_name = settings
            .server_name
            .as_ref()
            .map(|name| ServerName::try_from(name.clone()).map_err(|_| TlsError::InvalidServerName(name.clone())));
        let files = [&settings.cert, &settings.key, &settings.ca].into_iter().flatten().cloned().collect();
        let current = Reloadable::load(files, || build_config(settings))?;
        Ok(Arc::new(ClientTls { settings: settings.clone(), server_name: server_name.transpose()?, current }))
    }

    /// Loads the TLS configuration for the upstream in `config`; `None` if that upstream does not use TLS.
    pub fn for_upstream(config: &Config) -> Result<Option<Arc<ClientTls>>, TlsError> {
        config.upstream.uses_tls().then(|| ClientTls::load(&config.upstream_tls)).transpose()
    }

    /// Starts a handshake with `host`. A configured `server_name` overrides `host`.
    pub fn start_handshake(&self, stream: tokio::net::TcpStream, host: &str) -> Result<Handshake, TlsError> {
        Ok(Handshake::new(stream, self.new_connection(host)?))
    }

    /// Creates the TLS state for a connection to `host` without a socket, for callers that use blocking I/O.
    pub fn new_connection(&self, host: &str) -> Result<ClientConnection, TlsError> {
        let name = match &self.server_name {
            Some(name) => name.clone(),
            None => ServerName::try_from(host.to_owned()).map_err(|_| TlsError::InvalidServerName(host.to_owned()))?,
        };
        Ok(ClientConnection::new(self.config(), name)?)
    }

    pub(super) fn periods(&self) -> Vec<ValidityPeriod> {
        // Reloads changed files, so that health recovers without waiting for a new link.
        self.config();
        self.current.periods()
    }

    /// The current configuration, reloaded first if the files have changed. New links are rare, so checking the files each time is cheap.
    fn config(&self) -> Arc<ClientConfig> {
        match self.current.reload(|| build_config(&self.settings)) {
            Ok(false) => {}
            Ok(true) => tracing::info!("reloaded the upstream certificates; new links use them"),
            Err(error) => tracing::error!("could not reload the upstream certificates; keeping the old ones: {error}"),
        }
        self.current.config()
    }
}

fn build_config(settings: &UpstreamTlsConfig) -> Result<Built<ClientConfig>, TlsError> {
    let mut periods = Vec::new();
    let roots = match &settings.ca {
        Some(path) => {
            periods = ValidityPeriod::parse_all(TlsRole::Authority, "upstream_tls.ca", path, &read_certificates(path)?);
            read_root_store(path)?
        }
        None => system_root_store()?,
    };
    let builder = ClientConfig::builder_with_provider(crypto_provider()).with_safe_default_protocol_versions()?;
    let builder = builder.with_root_certificates(roots);
    let config = match (&settings.cert, &settings.key) {
        (None, None) => builder.with_no_client_auth(),
        (Some(cert), Some(key)) => {
            let certified = read_certified_key(cert, key)?;
            periods.extend(ValidityPeriod::parse_all(
                TlsRole::UpstreamClient,
                "upstream_tls.cert",
                cert,
                &certified.cert,
            ));
            builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(certified)))
        }
        (Some(_), None) => {
            return Err(TlsError::MissingSetting { given: "upstream_tls.cert", missing: "upstream_tls.key" });
        }
        (None, Some(_)) => {
            return Err(TlsError::MissingSetting { given: "upstream_tls.key", missing: "upstream_tls.cert" });
        }
    };
    Ok((Arc::new(config), periods))
}

fn system_root_store() -> Result<Arc<RootCertStore>, TlsError> {
    let mut roots = RootCertStore::empty();
    let loaded = rustls_native_certs::load_native_certs();
    roots.add_parsable_certificates(loaded.certs);
    if roots.is_empty() {
        let cause = loaded.errors.first().map(|error| format!(" ({error})"));
        return Err(TlsError::NoSystemCas(cause.unwrap_or_default()));
    }
    Ok(Arc::new(roots))
}
