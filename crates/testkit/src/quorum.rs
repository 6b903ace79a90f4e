//! Independent masters, and a Lockgate in front of them.

use super::lockgate::Lockgate;
use super::reply::Reply;
use super::server::{RedisServer, ServerKind};

pub struct Quorum {
    pub lockgate: Lockgate,
    pub masters: Vec<RedisServer>,
    options: String,
}

impl Quorum {
    /// Three masters that know nothing of one another.
    pub fn start() -> Self {
        Self::with(ServerKind::Redis70, "", "")
    }

    /// With what follows the `?` in the URL, and lines for Lockgate's configuration.
    pub fn with(kind: ServerKind, options: &str, config: &str) -> Self {
        Self::of((0..3).map(|_| RedisServer::start_with(kind, &[])).collect(), options, config)
    }

    /// In front of these.
    pub fn of(masters: Vec<RedisServer>, options: &str, config: &str) -> Self {
        let lockgate = Lockgate::serve(&["--upstream", &url(&masters, options)], Some(config));
        Self { lockgate, masters, options: options.to_owned() }
    }

    /// One more Lockgate before the same masters.
    pub fn another(&self, config: &str) -> Lockgate {
        Lockgate::serve(&["--upstream", &url(&self.masters, &self.options)], Some(config))
    }

    /// Who holds `key` on each master, as its value says.
    pub fn holders(&self, key: &str) -> Vec<Option<String>> {
        let holder = |master: &RedisServer| match master.side_wire().run(&format!("GET {key}")) {
            Reply::Nil => None,
            value => value.text().split('\x1f').next().map(str::to_owned),
        };
        self.masters.iter().map(holder).collect()
    }
}

fn url(masters: &[RedisServer], options: &str) -> String {
    let places: Vec<String> = masters.iter().map(|master| master.addr().to_string()).collect();
    format!("redis-quorum://{}{}{options}", places.join(","), if options.is_empty() { "" } else { "?" })
}
