//! Where alerts go, as the configuration writes it.

/// What an address has to be.
const FORM: &str = "http:// or https://host[:port]/path, without a user, spaces or non-ASCII characters";

/// Where alerts go: `http://host[:port]/path`, or `https://…`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Webhook {
    /// The whole address.
    pub url: String,
    /// It speaks TLS.
    pub is_tls: bool,
    /// A name, or an address without brackets.
    pub host: String,
    /// The port.
    pub port: u16,
    /// Host and port, as they stand in it.
    pub place: String,
    /// From its first slash on.
    pub path: String,
}

impl Webhook {
    /// Reads an address; what is wrong with it otherwise.
    pub fn parse(url: &str) -> Result<Webhook, &'static str> {
        let (is_tls, rest) = match (url.strip_prefix("http://"), url.strip_prefix("https://")) {
            (Some(rest), _) => (false, rest),
            (_, Some(rest)) => (true, rest),
            _ => return Err(FORM),
        };
        let at = rest.find(['/', '?']).unwrap_or(rest.len());
        let (place, path) = rest.split_at(at);
        let path = if path.starts_with('/') { path.to_owned() } else { format!("/{path}") };
        let is_plain = |text: &str| text.bytes().all(|byte| byte.is_ascii_graphic());
        let (host, port) = match place.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')) {
            Some((host, port)) => (host, port.parse().map_err(|_| FORM)?),
            None => (place, if is_tls { 443 } else { 80 }),
        };
        if host.is_empty() || place.contains('@') || !is_plain(place) || !is_plain(&path) {
            return Err(FORM);
        }
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        Ok(Webhook { url: url.to_owned(), is_tls, host, port, place: place.to_owned(), path })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_read_and_what_would_break_a_request_is_refused() {
        let webhook = Webhook::parse("http://alerts.example:8080/hook?x=1").expect("an address");
        assert_eq!((webhook.place.as_str(), webhook.path.as_str()), ("alerts.example:8080", "/hook?x=1"));
        for (url, is_tls, host, port, path) in [
            ("http://alerts.example", false, "alerts.example", 80, "/"),
            ("https://alerts.example?x=a:b", true, "alerts.example", 443, "/?x=a:b"),
            ("https://[::1]/x", true, "::1", 443, "/x"),
            ("http://[::1]:8080", false, "::1", 8080, "/"),
        ] {
            let webhook = Webhook::parse(url).expect("an address");
            assert_eq!((webhook.is_tls, &*webhook.host, webhook.port, &*webhook.path), (is_tls, host, port, path));
        }
        for wrong in [
            "",
            "ftp://x/",
            "http://",
            "https:///x",
            "http://u:p@x/",
            "http://x/a b",
            "http://x:y/",
            "http://x/\r\nhost: y",
        ] {
            assert!(Webhook::parse(wrong).is_err(), "{wrong:?}");
        }
    }
}
