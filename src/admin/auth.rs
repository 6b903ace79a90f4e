//! Decides from its method, path and headers who has sent an admin request, and what that caller has yet to prove. No I/O.

use axum::http::{HeaderMap, Method, StatusCode, header};
use base64::Engine;
use subtle::ConstantTimeEq;

use lockgate_config::url::{Address, Password};
use lockgate_config::{ClientCertPolicy, Config};

/// Health probe paths, which need no token.
const UNAUTHENTICATED_PATHS: [&str; 2] = ["/healthz", "/readyz"];
/// Exempt from the `Host` check, because metrics contain no lock names. They count the locks of all users, so no user's password opens them.
const METRICS_PATH: &str = "/metrics";
/// Like the metrics, these show no lock, and stay open on the loopback when nobody can log in.
const HEALTH_PATHS: [&str; 2] = ["/api/health", "/api/health/detailed"];
/// The only paths for which `terraform.token` is valid.
pub(super) const TERRAFORM_STATE_PREFIX: &str = "/api/terraform-state/";

/// The access rules of the admin server.
#[derive(Default)]
pub(super) struct AdminAuth {
    listens_on_loopback: bool,
    /// The `admin_token` setting.
    token: Option<String>,
    /// Takes the place of `token` if that is not set.
    upstream_password: Option<Password>,
    /// The user of the upstream URL.
    upstream_user: String,
    terraform_token: Option<String>,
    /// The Redis port is a unix socket, whose file mode may keep out a process that reaches the loopback.
    is_redis_port_private: bool,
    /// A password alone does not open the Redis port.
    requires_certificates: bool,
}

/// What an accepted request has shown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Admission {
    /// It needs no credential.
    Public,
    /// It has a credential with all rights, which may be the password of the upstream's `user`.
    AllRights { user: Option<Vec<u8>> },
    /// It has a name and a password, which have yet to be checked.
    IfPasswordIsRight(Credential),
    /// It has no valid credential, and is allowed only if a client of the Redis port needs none either.
    IfRedisPortIsOpen,
}

/// The content of an `Authorization` header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Credential {
    /// Empty for a token.
    pub name: Vec<u8>,
    /// Never empty. It is bytes, because a password need not be ASCII.
    pub secret: Vec<u8>,
}

/// Why a request is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Rejection {
    #[error("missing or wrong credential; send the admin_token as Authorization: Bearer …{}", or_user(*.0))]
    AdminToken(TakesUsers),
    #[error("missing or wrong password; send the upstream's password as Authorization: Bearer …{}", or_user(*.0))]
    UpstreamPassword(TakesUsers),
    #[error("not everybody may use the Redis port, so this needs a credential too; set admin_token and restart Lockgate{}", or_user(*.0))]
    NoTokenConfigured(TakesUsers),
    #[error("missing or wrong terraform.token; set it as the backend's password")]
    TerraformToken,
    #[error("cross-site request rejected: Origin does not match Host")]
    CrossSite,
    #[error("unexpected Host header; use localhost or 127.0.0.1, or send a credential")]
    Host,
}

/// Whether a user's name and password would be accepted.
type TakesUsers = bool;

fn or_user(takes_users: TakesUsers) -> &'static str {
    if takes_users { ", or send a user's name and password as basic authentication" } else { "" }
}

impl Rejection {
    pub(super) fn status(self) -> StatusCode {
        if matches!(self, Rejection::CrossSite | Rejection::Host) {
            StatusCode::FORBIDDEN
        } else {
            StatusCode::UNAUTHORIZED
        }
    }
}

impl AdminAuth {
    pub(super) fn new(config: &Config, listens_on_loopback: bool) -> AdminAuth {
        AdminAuth {
            listens_on_loopback,
            token: config.admin_token.as_ref().map(|token| token.0.clone()),
            upstream_password: config.upstream.password().cloned(),
            upstream_user: config
                .upstream
                .endpoint()
                .and_then(|url| url.user.clone())
                .unwrap_or_else(|| "default".into()),
            terraform_token: config.terraform.token.as_ref().map(|token| token.0.clone()),
            is_redis_port_private: matches!(config.listen, Address::Unix(_)),
            requires_certificates: config.listen_tls.is_some()
                && config.tls.client_ca.is_some()
                && config.tls.client_auth == ClientCertPolicy::Required,
        }
    }

    /// Decides on a request. `is_static_file` means that `path` is a part of the dashboard, which has to load before anybody can sign in.
    pub(super) fn authorize(
        &self,
        method: &Method,
        path: &str,
        headers: &HeaderMap,
        is_static_file: bool,
    ) -> Result<Admission, Rejection> {
        let is_write = is_write(method);
        // DNS rebinding protection: a site whose name resolves to this host could otherwise use a loopback listener.
        let host = headers.get(header::HOST).map(|host| host.to_str().unwrap_or_default());
        let is_host_allowed = !self.listens_on_loopback || host.is_none_or(is_loopback_host);
        let is_local_read = self.listens_on_loopback && !is_write;
        let is_local_health = is_local_read && HEALTH_PATHS.contains(&path);
        if UNAUTHENTICATED_PATHS.contains(&path)
            || (is_static_file && !is_write)
            || (is_local_read && path == METRICS_PATH)
            || (is_local_health && is_host_allowed)
        {
            return Ok(Admission::Public);
        }
        // CSRF protection: another site can make a browser send a write request, but cannot forge where that comes from.
        if is_write && !is_same_origin(headers) {
            return Err(Rejection::CrossSite);
        }
        let takes_users = !self.requires_certificates && path != METRICS_PATH;
        let credential = Credential::parse(headers);
        let presents =
            |secret: &str| credential.as_ref().is_some_and(|sent| sent.secret.ct_eq(secret.as_bytes()).into());
        if self.token.as_deref().is_some_and(presents) {
            return Ok(Admission::AllRights { user: None });
        }
        // A state contains secrets that are not in Redis, so neither the loopback nor any password of Redis opens it.
        if let Some(token) = self.terraform_token.as_ref().filter(|_| path.starts_with(TERRAFORM_STATE_PREFIX)) {
            return presents(token).then_some(Admission::AllRights { user: None }).ok_or(Rejection::TerraformToken);
        }
        if self.token.is_none() && self.upstream_password.as_ref().is_some_and(|password| presents(&password.current()))
        {
            let user = credential
                .map(|sent| sent.name)
                .filter(|name| !name.is_empty() && name == self.upstream_user.as_bytes());
            return Ok(Admission::AllRights { user });
        }
        match credential {
            Some(credential) if takes_users && !credential.name.is_empty() => {
                Ok(Admission::IfPasswordIsRight(credential))
            }
            _ if is_local_health => Err(Rejection::Host),
            _ if !self.listens_on_loopback || self.token.is_some() || self.is_redis_port_private => {
                Err(self.rejection_without_credential(takes_users))
            }
            _ if !is_host_allowed => Err(Rejection::Host),
            _ => Ok(Admission::IfRedisPortIsOpen),
        }
    }

    /// The rejection that tells a caller which credential to send.
    pub(super) fn missing_credential(&self) -> Rejection {
        self.rejection_without_credential(!self.requires_certificates)
    }

    fn rejection_without_credential(&self, takes_users: TakesUsers) -> Rejection {
        match (&self.token, &self.upstream_password) {
            (Some(_), _) => Rejection::AdminToken(takes_users),
            (None, Some(password)) if !password.current().is_empty() => Rejection::UpstreamPassword(takes_users),
            (None, _) => Rejection::NoTokenConfigured(takes_users),
        }
    }
}

impl Credential {
    pub(super) fn parse(headers: &HeaderMap) -> Option<Credential> {
        let value = headers.get(header::AUTHORIZATION)?.as_bytes();
        let (scheme, content) = value.split_at(value.iter().position(|byte| *byte == b' ')?);
        let credential = match &scheme.to_ascii_lowercase()[..] {
            b"bearer" => Credential { name: Vec::new(), secret: content.trim_ascii_start().to_vec() },
            // Terraform's HTTP backend supports only this scheme, so the password can also be a token.
            b"basic" => {
                let pair = base64::engine::general_purpose::STANDARD.decode(content.trim_ascii()).ok()?;
                let (name, rest) = pair.split_at(pair.iter().position(|byte| *byte == b':')?);
                Credential { name: name.to_vec(), secret: rest[1..].to_vec() }
            }
            _ => return None,
        };
        (!credential.secret.is_empty()).then_some(credential)
    }
}

pub(super) fn is_write(method: &Method) -> bool {
    !matches!(*method, Method::GET | Method::HEAD)
}

fn is_same_origin(headers: &HeaderMap) -> bool {
    let Some(origin) = headers.get(header::ORIGIN) else { return true };
    let host = headers.get(header::HOST).and_then(|host| host.to_str().ok());
    // Behind a proxy that replaces `Host`, only the browser's own verdict is left.
    headers.get("sec-fetch-site").is_some_and(|site| site == "same-origin")
        || origin.to_str().unwrap_or_default().split_once("://").is_some_and(|(_, authority)| Some(authority) == host)
}

fn is_loopback_host(host: &str) -> bool {
    let name = match host.strip_prefix('[') {
        Some(rest) => rest.split(']').next().unwrap_or_default(),
        None => host.rsplit_once(':').map_or(host, |(name, _)| name),
    };
    name.eq_ignore_ascii_case("localhost") || name.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

/// The name in the `From` header, which may be percent-encoded. Nothing verifies it, as with `CLIENT SETNAME`.
pub(super) fn stated_name(headers: &HeaderMap) -> Vec<u8> {
    headers
        .get(header::FROM)
        .map(|name| percent_encoding::percent_decode(name.as_bytes()).collect())
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &str)]) -> HeaderMap {
        pairs
            .iter()
            .map(|(name, value)| (header::HeaderName::from_static(name), value.as_bytes().try_into().unwrap()))
            .collect()
    }

    fn auth(listens_on_loopback: bool, token: Option<&str>) -> AdminAuth {
        AdminAuth { listens_on_loopback, token: token.map(str::to_owned), ..AdminAuth::default() }
    }

    /// The status while the Redis port needs no login.
    fn status_for(auth: &AdminAuth, method: Method, pairs: &[(&'static str, &str)]) -> u16 {
        auth.authorize(&method, "/api/stats", &headers(pairs), false).map_or_else(|why| why.status().as_u16(), |_| 200)
    }

    #[test]
    fn on_loopback_a_token_is_needed_once_it_is_set() {
        let open = auth(true, None);
        assert_eq!(status_for(&open, Method::GET, &[("host", "localhost:7380")]), 200);
        assert_eq!(status_for(&open, Method::DELETE, &[("host", "127.0.0.1:7380")]), 200);
        let guarded = auth(true, Some("s3cret"));
        assert_eq!(status_for(&guarded, Method::GET, &[]), 401);
        assert_eq!(status_for(&guarded, Method::GET, &[("authorization", "bearer  s3cret")]), 200);
        assert_eq!(status_for(&guarded, Method::DELETE, &[]), 401);
        assert_eq!(status_for(&guarded, Method::DELETE, &[("authorization", "Bearer s3cret")]), 200);
        assert_eq!(status_for(&guarded, Method::DELETE, &[("authorization", "Bearer s3cre")]), 401);
        assert_eq!(status_for(&guarded, Method::POST, &[("authorization", "Basic dXNlcjpzM2NyZXQ=")]), 200);
    }

    #[test]
    fn the_upstream_password_is_a_credential_only_without_a_token_and_never_for_a_state() {
        let admission = |token, password: &str, path, sent| {
            let upstream_password = Some(Password::Fixed(password.to_owned()));
            let auth = AdminAuth { upstream_password, terraform_token: Some("tf".to_owned()), ..auth(true, token) };
            auth.authorize(&Method::GET, path, &headers(&[("authorization", sent)]), false)
        };
        assert_eq!(admission(None, "pä ss", "/api/stats", "Bearer pä ss"), Ok(Admission::AllRights { user: None }));
        assert_eq!(admission(Some("s3cret"), "pw", "/api/stats", "Bearer pw"), Err(Rejection::AdminToken(true)));
        assert_eq!(admission(None, "", "/api/stats", "Basic Og=="), Ok(Admission::IfRedisPortIsOpen));
        assert_eq!(admission(None, "pw", "/api/terraform-state/a", "Bearer pw"), Err(Rejection::TerraformToken));
    }

    #[test]
    fn a_users_password_opens_neither_the_metrics_nor_a_state_nor_what_needs_a_certificate() {
        let sent = headers(&[("authorization", "basic YW5uOnA6dw==")]);
        let auth = AdminAuth { terraform_token: Some("tf".to_owned()), ..auth(false, Some("s3cret")) };
        let ann = Credential { name: b"ann".to_vec(), secret: b"p:w".to_vec() };
        assert_eq!(auth.authorize(&Method::GET, "/api/locks", &sent, false), Ok(Admission::IfPasswordIsRight(ann)));
        assert_eq!(auth.authorize(&Method::GET, "/metrics", &sent, false), Err(Rejection::AdminToken(false)));
        assert_eq!(
            auth.authorize(&Method::GET, "/api/terraform-state/a", &sent, false),
            Err(Rejection::TerraformToken)
        );
        let auth = AdminAuth { requires_certificates: true, ..auth };
        assert_eq!(auth.authorize(&Method::GET, "/api/locks", &sent, false), Err(Rejection::AdminToken(false)));
    }

    #[test]
    fn off_loopback_everything_but_probes_needs_the_token() {
        let remote = auth(false, Some("s3cret"));
        assert_eq!(status_for(&remote, Method::GET, &[]), 401);
        assert_eq!(status_for(&remote, Method::GET, &[("authorization", "Bearer s3cret")]), 200);
        for path in UNAUTHENTICATED_PATHS {
            assert_eq!(remote.authorize(&Method::GET, path, &HeaderMap::new(), false), Ok(Admission::Public), "{path}");
        }
    }

    #[test]
    fn dns_rebinding_cannot_read_without_the_token() {
        let pairs = [("host", "evil.example:7380")];
        assert_eq!(status_for(&auth(true, None), Method::GET, &pairs), 403);
        assert_eq!(status_for(&auth(true, Some("s3cret")), Method::GET, &pairs), 401);
        let with_token = [pairs[0], ("authorization", "Bearer s3cret")];
        assert_eq!(status_for(&auth(true, Some("s3cret")), Method::GET, &with_token), 200);
        for path in ["/metrics", "/healthz"] {
            let admission = auth(true, None).authorize(&Method::GET, path, &headers(&pairs), false);
            assert_eq!(admission, Ok(Admission::Public), "{path}");
        }
    }

    #[test]
    fn cross_site_writes_are_rejected() {
        let open = auth(true, None);
        for (pairs, status) in [
            (&[("host", "localhost:7380"), ("origin", "http://localhost:7380")][..], 200),
            (&[("host", "localhost:7380"), ("origin", "http://evil.example")], 403),
            (&[("host", "localhost:7380"), ("origin", "null")], 403),
            (
                &[("host", "localhost:7380"), ("origin", "https://locks.example"), ("sec-fetch-site", "same-origin")],
                200,
            ),
            (
                &[("host", "localhost:7380"), ("origin", "https://a.locks.example"), ("sec-fetch-site", "same-site")],
                403,
            ),
            (&[("host", "evil.example"), ("origin", "http://evil.example"), ("sec-fetch-site", "same-origin")], 403),
            (&[("host", "evil.example:7380"), ("origin", "http://evil.example:7380")], 403),
            (&[("host", "[::1]:7380")], 200),
            (&[("host", "127.0.0.2")], 200),
        ] {
            assert_eq!(status_for(&open, Method::DELETE, pairs), status, "{pairs:?}");
        }
    }
}
