//! TLS for upstream connections, configured by `[upstream_tls]` and reloaded when its files change.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};

use rustls::pki_types::ServerName;
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConfig, ClientConnection, RootCertStore};

use super::files::{Looks, authorities, certificates, certified_key, provider};
use super::{Handshake, TlsError, TlsRole, ValidityPeriod};
use crate::config::{Config, UpstreamTls};

/// The TLS client configuration, shared by all upstream connections.
pub struct ClientTls {
    wanted: UpstreamTls,
    server_name: Option<ServerName<'static>>,
    in_force: Mutex<ClientInForce>,
}

struct ClientInForce {
    config: Arc<ClientConfig>,
    periods: Vec<ValidityPeriod>,
    looks: Looks,
}

impl std::fmt::Debug for ClientTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ClientTls({:?})", self.wanted.ca)
    }
}

impl ClientTls {
    /// Loads the files named in `settings`. Without `ca`, the system's CA certificates are used.
    pub fn load(wanted: &UpstreamTls) -> Result<Arc<ClientTls>, TlsError> {
        let server_name = wanted
            .server_name
            .as_ref()
            .map(|name| ServerName::try_from(name.clone()).map_err(|_| TlsError::ServerName(name.clone())));
        let looks = Looks::of(&files(wanted));
        let (config, periods) = read(wanted)?;
        let in_force = Mutex::new(ClientInForce { config, periods, looks });
        Ok(Arc::new(ClientTls { wanted: wanted.clone(), server_name: server_name.transpose()?, in_force }))
    }

    /// Loads the TLS configuration for the upstream in `config`; `None` if that upstream does not use TLS.
    pub fn for_upstream(config: &Config) -> Result<Option<Arc<ClientTls>>, TlsError> {
        config.upstream.speaks_tls().then(|| ClientTls::load(&config.upstream_tls)).transpose()
    }

    /// Starts a handshake with `host`. A configured `server_name` overrides `host`.
    pub fn begin(&self, stream: tokio::net::TcpStream, host: &str) -> Result<Handshake, TlsError> {
        Ok(Handshake::new(stream, self.session(host)?))
    }

    /// Creates the TLS state for a connection to `host` without a socket, for callers that use blocking I/O.
    pub fn session(&self, host: &str) -> Result<ClientConnection, TlsError> {
        let name = match &self.server_name {
            Some(name) => name.clone(),
            None => ServerName::try_from(host.to_owned()).map_err(|_| TlsError::ServerName(host.to_owned()))?,
        };
        Ok(ClientConnection::new(self.config(), name)?)
    }

    pub(super) fn periods(&self) -> Vec<ValidityPeriod> {
        // Reloads changed files, so that health recovers without waiting for a new link.
        self.config();
        self.in_force.lock().unwrap_or_else(PoisonError::into_inner).periods.clone()
    }

    /// The current configuration, reloaded first if the files have changed. New links are rare, so checking the files each time is cheap.
    fn config(&self) -> Arc<ClientConfig> {
        let looks = Looks::of(&files(&self.wanted));
        let mut in_force = self.in_force.lock().unwrap_or_else(PoisonError::into_inner);
        if in_force.looks != looks {
            in_force.looks = looks;
            match read(&self.wanted) {
                Ok((config, periods)) => {
                    (in_force.config, in_force.periods) = (config, periods);
                    tracing::info!("reloaded the upstream certificates; new links use them");
                }
                Err(error) => {
                    tracing::error!("could not reload the upstream certificates; keeping the old ones: {error}");
                }
            }
        }
        in_force.config.clone()
    }
}

fn files(wanted: &UpstreamTls) -> Vec<&PathBuf> {
    [&wanted.cert, &wanted.key, &wanted.ca].into_iter().flatten().collect()
}

fn read(wanted: &UpstreamTls) -> Result<(Arc<ClientConfig>, Vec<ValidityPeriod>), TlsError> {
    let mut periods = Vec::new();
    let roots = match &wanted.ca {
        Some(path) => {
            periods.extend(ValidityPeriod::all(TlsRole::Authority, "upstream_tls.ca", path, &certificates(path)?));
            authorities(path)?
        }
        None => system_authorities()?,
    };
    let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()?;
    let builder = builder.with_root_certificates(roots);
    let config = match (&wanted.cert, &wanted.key) {
        (None, None) => builder.with_no_client_auth(),
        (Some(cert), Some(key)) => {
            let certified = certified_key(cert, key)?;
            periods.extend(ValidityPeriod::all(TlsRole::UpstreamClient, "upstream_tls.cert", cert, &certified.cert));
            builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(certified)))
        }
        (Some(_), None) => {
            return Err(TlsError::Half { given: "upstream_tls.cert", missing: "upstream_tls.key" });
        }
        (None, Some(_)) => {
            return Err(TlsError::Half { given: "upstream_tls.key", missing: "upstream_tls.cert" });
        }
    };
    Ok((Arc::new(config), periods))
}

fn system_authorities() -> Result<Arc<RootCertStore>, TlsError> {
    let mut roots = RootCertStore::empty();
    let loaded = rustls_native_certs::load_native_certs();
    roots.add_parsable_certificates(loaded.certs);
    if roots.is_empty() {
        let cause = loaded.errors.first().map(|error| format!(" ({error})"));
        return Err(TlsError::NoAuthorities(cause.unwrap_or_default()));
    }
    Ok(Arc::new(roots))
}
