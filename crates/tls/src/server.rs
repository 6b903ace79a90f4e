//! TLS for client connections, configured by `[tls]` and reloaded when its files change. Open connections keep their configuration.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustls::server::{VerifierBuilderError, WebPkiClientVerifier};
use rustls::{ServerConfig, ServerConnection};

use super::advice::{Side, explain_crl};
use super::certificate::UserNameSource;
use super::files::{PemReader, crypto_provider, load_certified_key};
use super::reload::{ConfigWithValidity, ReloadableConfig};
use super::sni::SniResolver;
use super::{TlsError, TlsHandshake, TlsRole, ValidityPeriod};
use lockgate_config::{ClientCertPolicy, ListenerTlsConfig};

/// How often the certificate and key files are checked for changes.
const RELOAD_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The TLS server configuration, shared by all workers.
pub struct ServerTls {
    settings: ListenerTlsConfig,
    reloadable_config: ReloadableConfig<ServerConfig>,
}

impl ServerTls {
    pub fn load(settings: &ListenerTlsConfig) -> Result<Arc<ServerTls>, TlsError> {
        let files = [&settings.cert, &settings.key, &settings.client_ca, &settings.client_crl].into_iter().flatten();
        let files = files.cloned().chain(settings.more_certs.iter().map(PathBuf::from)).collect();
        let reloadable_config = ReloadableConfig::load(files, || build_server_config(settings))?;
        Ok(Arc::new(ServerTls { settings: settings.clone(), reloadable_config }))
    }

    pub fn start_handshake(&self, stream: tokio::net::TcpStream) -> Result<TlsHandshake, TlsError> {
        Ok(TlsHandshake::new(stream, ServerConnection::new(self.reloadable_config.config())?))
    }

    pub(super) fn periods(&self) -> Vec<ValidityPeriod> {
        self.reloadable_config.periods()
    }

    /// The field of a client certificate that holds the user name.
    pub fn user_name_source(&self) -> UserNameSource {
        UserNameSource(self.settings.client_user)
    }

    /// Reloads the files if they have changed. An error is logged once, and the previous configuration stays in use.
    pub fn reload_if_changed(&self) {
        match self.reloadable_config.reload_if_changed(|| build_server_config(&self.settings)) {
            Ok(false) => {}
            Ok(true) => tracing::info!("reloaded the server certificates; new connections use them"),
            Err(error) => tracing::error!("could not reload the server certificates; keeping the old ones: {error}"),
        }
    }
}

/// Spawns a thread that reloads changed files until `tls` is dropped.
pub fn spawn_reload_thread(tls: &Arc<ServerTls>) -> std::io::Result<()> {
    let tls = Arc::downgrade(tls);
    std::thread::Builder::new().name("certificates".to_owned()).spawn(move || {
        while let Some(tls) = tls.upgrade() {
            tls.reload_if_changed();
            drop(tls);
            std::thread::sleep(RELOAD_CHECK_INTERVAL);
        }
    })?;
    Ok(())
}

fn build_server_config(settings: &ListenerTlsConfig) -> Result<ConfigWithValidity<ServerConfig>, TlsError> {
    let (cert, key) = match (&settings.cert, &settings.key) {
        (Some(cert), Some(key)) => (cert, key),
        (Some(_), None) => return Err(TlsError::MissingSetting { given: "tls.cert", missing: "tls.key" }),
        (None, _) => return Err(TlsError::MissingSetting { given: "listen_tls", missing: "tls.cert" }),
    };
    let mut reader = PemReader::default();
    let builder = ServerConfig::builder_with_provider(crypto_provider()).with_safe_default_protocol_versions()?;
    let builder = match &settings.client_ca {
        None => builder.with_no_client_auth(),
        Some(path) => {
            let roots = reader.read_root_store("tls.client_ca", path)?;
            let mut verifier = WebPkiClientVerifier::builder_with_provider(roots, crypto_provider());
            if settings.client_auth == ClientCertPolicy::Optional {
                verifier = verifier.allow_unauthenticated();
            }
            if let Some(lists) = &settings.client_crl {
                // Accept certificates whose CA has no revocation list in the file.
                verifier = verifier.with_crls(reader.read_revocation_lists(lists)?).allow_unknown_revocation_status();
            }
            let verifier = verifier.build().map_err(|error| match (&error, &settings.client_crl) {
                (VerifierBuilderError::InvalidCrl(fault), Some(lists)) => {
                    TlsError::InvalidFile(lists.clone(), explain_crl(fault))
                }
                _ => TlsError::InvalidFile(path.clone(), error.to_string()),
            })?;
            builder.with_client_cert_verifier(verifier)
        }
    };
    let mut resolver = SniResolver::new(load_certified_key(
        Side::Server,
        reader.certificates(TlsRole::Listener, "tls.cert", cert)?,
        cert,
        key,
    )?);
    for path in settings.more_certs.iter().map(Path::new) {
        resolver.add_cert(load_certified_key(
            Side::Server,
            reader.certificates(TlsRole::Listener, "tls.more_certs", path)?,
            path,
            path,
        )?);
    }
    let mut config = builder.with_cert_resolver(Arc::new(resolver));
    // Use new ticket keys on each load, so that a session accepted under the previous CAs cannot be resumed.
    config.ticketer = rustls::crypto::ring::Ticketer::new()?;
    Ok((Arc::new(config), reader.periods))
}
