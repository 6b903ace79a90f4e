//! TLS for client connections, configured by `[tls]` and reloaded when its files change. Open connections keep their configuration.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use rustls::server::{VerifierBuilderError, WebPkiClientVerifier};
use rustls::{ServerConfig, ServerConnection};

use super::certificate::CertificateUser;
use super::files::{Looks, authorities, certificates, certified_key, provider, revocations};
use super::names::{NamedCertificate, ShownCertificates};
use super::{Handshake, TlsError, TlsRole, ValidityPeriod};
use crate::config::{ClientAuth, ClientUser, Tls};

/// How often the files are checked for changes.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The TLS server configuration, shared by all workers.
pub struct ServerTls {
    wanted: Tls,
    in_force: Mutex<ServerInForce>,
}

struct ServerInForce {
    config: Arc<ServerConfig>,
    periods: Vec<ValidityPeriod>,
    /// The file stamps at the last load, whether or not it succeeded.
    looks: Looks,
}

impl std::fmt::Debug for ServerTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ServerTls({:?})", self.wanted.cert)
    }
}

impl ServerTls {
    /// Loads the files named in `settings`.
    pub fn load(wanted: &Tls) -> Result<Arc<ServerTls>, TlsError> {
        // Stat before reading, so that a concurrent change triggers another reload.
        let looks = Looks::of(&files(wanted));
        let (config, periods) = read(wanted)?;
        let in_force = Mutex::new(ServerInForce { config, periods, looks });
        Ok(Arc::new(ServerTls { wanted: wanted.clone(), in_force }))
    }

    /// Starts the handshake with a client.
    pub fn begin(&self, stream: tokio::net::TcpStream) -> Result<Handshake, TlsError> {
        let config = self.in_force.lock().unwrap_or_else(PoisonError::into_inner).config.clone();
        Ok(Handshake::new(stream, ServerConnection::new(config)?))
    }

    pub(super) fn periods(&self) -> Vec<ValidityPeriod> {
        self.in_force.lock().unwrap_or_else(PoisonError::into_inner).periods.clone()
    }

    /// The field of a client certificate that holds the user name.
    pub fn user_is(&self) -> CertificateUser {
        match self.wanted.client_user {
            ClientUser::None => CertificateUser::Nobody,
            ClientUser::Cn => CertificateUser::CommonName,
            ClientUser::San => CertificateUser::AlternativeName,
        }
    }

    /// Reloads the files if they have changed. An error is logged once, and the previous configuration stays in use.
    pub fn look_again(&self) {
        let looks = Looks::of(&files(&self.wanted));
        let mut in_force = self.in_force.lock().unwrap_or_else(PoisonError::into_inner);
        if in_force.looks == looks {
            return;
        }
        in_force.looks = looks;
        match read(&self.wanted) {
            Ok((config, periods)) => {
                (in_force.config, in_force.periods) = (config, periods);
                tracing::info!("reloaded the server certificates; new connections use them");
            }
            Err(error) => {
                tracing::error!("could not reload the server certificates; keeping the old ones: {error}");
            }
        }
    }
}

/// Spawns a thread that reloads changed files until `tls` is dropped.
pub fn follow(tls: &Arc<ServerTls>) -> std::io::Result<()> {
    let tls = Arc::downgrade(tls);
    std::thread::Builder::new().name("certificates".to_owned()).spawn(move || {
        while let Some(tls) = tls.upgrade() {
            tls.look_again();
            drop(tls);
            std::thread::sleep(LOOK_EVERY);
        }
    })?;
    Ok(())
}

fn files(wanted: &Tls) -> Vec<&Path> {
    let single = [&wanted.cert, &wanted.key, &wanted.client_ca, &wanted.client_crl];
    single.into_iter().flatten().map(PathBuf::as_path).chain(wanted.more_certs.iter().map(Path::new)).collect()
}

fn read(wanted: &Tls) -> Result<(Arc<ServerConfig>, Vec<ValidityPeriod>), TlsError> {
    let (cert, key) = match (&wanted.cert, &wanted.key) {
        (Some(cert), Some(key)) => (cert, key),
        (Some(_), None) => return Err(TlsError::Half { given: "tls.cert", missing: "tls.key" }),
        (None, _) => return Err(TlsError::Half { given: "listen_tls", missing: "tls.cert" }),
    };
    let mut periods = Vec::new();
    let builder = ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()?;
    let builder = match &wanted.client_ca {
        None => builder.with_no_client_auth(),
        Some(path) => {
            let mut verifier = WebPkiClientVerifier::builder_with_provider(authorities(path)?, provider());
            periods.extend(ValidityPeriod::all(TlsRole::Authority, "tls.client_ca", path, &certificates(path)?));
            if wanted.client_auth == ClientAuth::Optional {
                verifier = verifier.allow_unauthenticated();
            }
            if let Some(lists) = &wanted.client_crl {
                let crls = revocations(lists)?;
                periods.extend(ValidityPeriod::all(TlsRole::RevocationList, "tls.client_crl", lists, &crls));
                // Accept certificates whose CA has no revocation list in the file.
                verifier = verifier.with_crls(crls).allow_unknown_revocation_status();
            }
            let verifier = verifier.build().map_err(|error| {
                let lists = wanted.client_crl.as_ref().filter(|_| matches!(error, VerifierBuilderError::InvalidCrl(_)));
                TlsError::Broken { path: lists.unwrap_or(path).clone(), why: error.to_string() }
            })?;
            builder.with_client_cert_verifier(verifier)
        }
    };
    let usual = certified_key(cert, key)?;
    let more = wanted.more_certs.iter().map(Path::new);
    let more = more.map(|both| certified_key(both, both)).collect::<Result<Vec<_>, _>>()?;
    periods.extend(ValidityPeriod::all(TlsRole::Listener, "tls.cert", cert, &usual.cert));
    for (path, shown) in wanted.more_certs.iter().zip(&more) {
        periods.extend(ValidityPeriod::all(TlsRole::Listener, "tls.more_certs", Path::new(path), &shown.cert));
    }
    let more = more.into_iter().map(NamedCertificate::new).collect();
    let mut config = builder.with_cert_resolver(Arc::new(ShownCertificates { usual: Arc::new(usual), more }));
    // Use new ticket keys on each load, so that a session accepted under the previous CAs cannot be resumed.
    config.ticketer = rustls::crypto::ring::Ticketer::new()?;
    Ok((Arc::new(config), periods))
}
