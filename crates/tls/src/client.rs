//! TLS for upstream connections, configured by `[upstream_tls]` and reloaded when its files change.

use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConfig, ClientConnection, RootCertStore};

use super::advice::Side;
use super::files::{PemReader, crypto_provider, load_certified_key};
use super::pinned::PinningVerifier;
use super::reload::{ConfigWithValidity, ReloadableConfig};
use super::{TlsError, TlsHandshake, TlsRole, ValidityPeriod};
use lockgate_config::{Config, UpstreamTlsConfig};

/// The TLS client configuration, shared by all upstream connections.
pub struct ClientTls {
    settings: UpstreamTlsConfig,
    reloadable_config: ReloadableConfig<ClientConfig>,
}

impl std::fmt::Debug for ClientTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ClientTls({:?})", self.settings.ca)
    }
}

impl ClientTls {
    /// Loads the files named in `settings`. Without `ca`, the system's CA certificates are used.
    pub fn load(settings: &UpstreamTlsConfig) -> Result<Arc<ClientTls>, TlsError> {
        let files = [&settings.cert, &settings.key, &settings.ca].into_iter().flatten().cloned().collect();
        let reloadable_config = ReloadableConfig::load(files, || build_client_config(settings))?;
        settings.server_name.as_deref().map(parse_server_name).transpose()?;
        Ok(Arc::new(ClientTls { settings: settings.clone(), reloadable_config }))
    }

    /// Loads the TLS configuration for the upstream in `config`; `None` if that upstream does not use TLS.
    pub fn load_for_upstream(config: &Config) -> Result<Option<Arc<ClientTls>>, TlsError> {
        config.upstream.uses_tls().then(|| ClientTls::load(&config.upstream_tls)).transpose()
    }

    /// Starts a handshake with `host`. A configured `server_name` overrides `host`.
    pub fn start_handshake(&self, stream: tokio::net::TcpStream, host: &str) -> Result<TlsHandshake, TlsError> {
        let name = parse_server_name(self.settings.server_name.as_deref().unwrap_or(host))?;
        Ok(TlsHandshake::new(stream, ClientConnection::new(self.reload_and_get_config(), name)?))
    }

    pub(super) fn periods(&self) -> Vec<ValidityPeriod> {
        // Reload changed files first, so that the health check sees a renewed certificate before the next link opens.
        self.reload_and_get_config();
        self.reloadable_config.periods()
    }

    /// The current configuration, reloaded first if the files have changed. New links are rare, so checking the files each time is cheap.
    fn reload_and_get_config(&self) -> Arc<ClientConfig> {
        match self.reloadable_config.reload_if_changed(|| build_client_config(&self.settings)) {
            Ok(false) => {}
            Ok(true) => tracing::info!("reloaded the upstream certificates; new links use them"),
            Err(error) => tracing::error!("could not reload the upstream certificates; keeping the old ones: {error}"),
        }
        self.reloadable_config.config()
    }
}

fn parse_server_name(name: &str) -> Result<ServerName<'static>, TlsError> {
    ServerName::try_from(name.to_owned()).map_err(|_| TlsError::InvalidServerName(name.to_owned()))
}

fn build_client_config(settings: &UpstreamTlsConfig) -> Result<ConfigWithValidity<ClientConfig>, TlsError> {
    let mut reader = PemReader::default();
    let roots =
        settings.ca.as_ref().map_or_else(system_root_store, |path| reader.read_root_store("upstream_tls.ca", path))?;
    let builder = ClientConfig::builder_with_provider(crypto_provider()).with_safe_default_protocol_versions()?;
    let builder = match &settings.ca {
        None => builder.with_root_certificates(roots),
        Some(path) => {
            let pinned = PemReader::default().certificates(TlsRole::Authority, "upstream_tls.ca", path)?;
            let standard = WebPkiServerVerifier::builder_with_provider(roots, crypto_provider()).build();
            let standard = standard.map_err(|error| TlsError::InvalidFile(path.clone(), error.to_string()))?;
            builder.dangerous().with_custom_certificate_verifier(Arc::new(PinningVerifier { pinned, standard }))
        }
    };
    let cert_setting = "upstream_tls.cert";
    let key_setting = "upstream_tls.key";
    let config = match (&settings.cert, &settings.key) {
        (None, None) => builder.with_no_client_auth(),
        (Some(cert), Some(key)) => {
            let certified = load_certified_key(
                Side::Client,
                reader.certificates(TlsRole::UpstreamClient, cert_setting, cert)?,
                cert,
                key,
            )?;
            builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(certified)))
        }
        (Some(_), None) => return Err(TlsError::MissingSetting { given: cert_setting, missing: key_setting }),
        (None, Some(_)) => return Err(TlsError::MissingSetting { given: key_setting, missing: cert_setting }),
    };
    Ok((Arc::new(config), reader.periods))
}

fn system_root_store() -> Result<Arc<RootCertStore>, TlsError> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(system_ca_certificates()?);
    Ok(Arc::new(roots))
}

/// The system's CA certificates, or those that `SSL_CERT_FILE` names. Fails unless at least one is usable.
pub fn system_ca_certificates() -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let loaded = rustls_native_certs::load_native_certs();
    if !loaded.certs.iter().any(|certificate| webpki::anchor_from_trusted_cert(certificate).is_ok()) {
        let cause = loaded.errors.first().map(|error| format!(" ({error})"));
        return Err(TlsError::NoSystemCas(cause.unwrap_or_default()));
    }
    Ok(loaded.certs)
}
