//! Addresses and upstream URLs.

mod address;
mod credentials;
mod endpoint;
mod error;
mod node_list;
mod options;
mod parse;
mod password;
mod scheme;
mod upstream;
pub mod webhook;

pub(crate) use self::address::AddressError;
pub use self::address::{Address, SOCKET_PATH_MAX};
pub(crate) use self::credentials::secret_format_warning;
pub use self::endpoint::Endpoint;
pub(crate) use self::endpoint::Secret;
pub(crate) use self::error::UrlError;

pub use self::node_list::{NodeListError, parse_node_list};
pub use self::password::{Password, RotatingPassword};
pub use self::upstream::{ClusterSeeds, QuorumMembers, Sentinels, Upstream};

#[cfg(test)]
mod tests {
    use super::*;

    fn standalone(url: &str) -> Endpoint {
        match Upstream::parse(url) {
            Ok(Upstream::Standalone(endpoint)) => endpoint,
            other => panic!("{url} is {other:?}"),
        }
    }

    #[test]
    fn the_embedded_server_has_to_be_named() {
        for blank in ["", " \n", "''", "\"\""] {
            assert_eq!(Upstream::parse(blank), Err(UrlError::Empty), "{blank:?}");
        }
        assert_eq!(Upstream::parse("embedded"), Ok(Upstream::Embedded));
    }

    #[test]
    fn a_tcp_url_gives_host_port_credentials_and_database() {
        let plain = standalone("redis://10.0.0.5");
        assert_eq!(plain.address, Address::Tcp { host: "10.0.0.5".into(), port: 6379 });
        assert_eq!((plain.current_password(), plain.user, plain.named_db), (None, None, None));

        let full = standalone("redis://app:p%40ss%3a%2f%25@db.example:7000/3");
        assert_eq!(full.address, Address::Tcp { host: "db.example".into(), port: 7000 });
        assert_eq!(full.user.as_deref(), Some("app"));
        assert_eq!(full.current_password().as_deref(), Some("p@ss:/%"));
        assert_eq!(full.named_db, Some(3));

        let ipv6 = standalone("redis://:secret@[::1]:6380/");
        assert_eq!(ipv6.address, Address::Tcp { host: "::1".into(), port: 6380 });
        assert_eq!((ipv6.current_password().as_deref(), ipv6.user), (Some("secret"), None));
        assert_eq!(standalone("redis://a:b@c@host").current_password().as_deref(), Some("b@c"));
        assert_eq!(standalone("redis://host?db=4").named_db, Some(4));
        assert_eq!(standalone("redis://host/0").named_db, Some(0));
        assert_eq!(standalone("valkey://host:1").address, Address::Tcp { host: "host".into(), port: 1 });
    }

    #[test]
    fn a_sentinel_url_gives_the_sentinels_and_the_master_name() {
        let Ok(Upstream::Sentinel(plain)) = Upstream::parse("redis-sentinel://s1,s2:1,[::1]/my%2Fmaster") else {
            panic!("a good URL")
        };
        let shown: Vec<String> = plain.addresses.iter().map(ToString::to_string).collect();
        assert_eq!(shown, ["s1:26379", "s2:1", "[::1]:26379"]);
        assert_eq!(
            (plain.name.as_str(), plain.master_template.db(), plain.master_template.current_password()),
            ("my/master", 0, None)
        );
        let url = "redis-sentinel://app:s3cret@s1/main/4?sentinel_user=w&sentinel_password=s3cret";
        let Ok(full) = Upstream::parse(url) else { panic!("a good URL") };
        assert_eq!(full.to_string(), "redis-sentinel://app:***@s1:26379/main/4?sentinel_user=w&sentinel_password=***");
        assert!(!format!("{full:?}").contains("s3cret"));
        for (url, expected) in [
            ("redis-sentinel://s1", "no master name"),
            ("redis-sentinel://s1,/m", "empty Sentinel address"),
            ("redis-sentinel:///m", "empty Sentinel address"),
            ("redis-sentinel://s1/m?x=1", "sentinel_password"),
            ("redis-sentinel://s1/m/x", "database number"),
            ("redis-sentinel://s1:x/m", "port that is not a number"),
        ] {
            let error = Upstream::parse(url).expect_err(url).to_string();
            assert!(error.contains(expected), "{url}: {error}");
        }
    }

    #[test]
    fn a_quorum_url_names_three_or_five_masters() {
        let display = |url: &str| match Upstream::parse(url) {
            Ok(upstream @ Upstream::Quorum(_)) => upstream.to_string(),
            other => panic!("{url}: {other:?}"),
        };
        assert_eq!(display("redis-quorum://a,b:1,[::1]"), "redis-quorum://a:6379,b:1,[::1]:6379");
        assert_eq!(
            display("valkeys-quorum://u:s3cret@a,b,c,d,e/2?persistent=1"),
            "rediss-quorum://u:***@a:6379,b:6379,c:6379,d:6379,e:6379/2?persistent=1"
        );
        for (url, expected) in [
            ("redis-quorum://a,b", "lists 2 masters"),
            ("redis-quorum://a,b,c,d", "lists 4 masters"),
            ("redis-quorum://a,,c", "empty master address"),
            ("redis-quorum://a,b,a:6379", "a:6379 twice"),
            ("redis-quorum://a,b,c?persistent=maybe", "persistent; use true or false"),
            ("redis-quorum://a,b,c/x", "database number"),
        ] {
            let error = Upstream::parse(url).expect_err(url).to_string();
            assert!(error.contains(expected), "{url}: {error}");
        }
    }

    #[test]
    fn a_cluster_url_names_some_of_its_nodes() {
        for (url, shown) in [
            ("redis-cluster://a", "redis-cluster://a:6379"),
            ("redis-cluster://a,b:1,[::1]:2", "redis-cluster://a:6379,b:1,[::1]:2"),
            ("valkeys-cluster://u:s3cret@a,b/2", "rediss-cluster://u:***@a:6379,b:6379/2"),
        ] {
            match Upstream::parse(url) {
                Ok(upstream @ Upstream::Cluster(_)) => {
                    assert_eq!(upstream.to_string(), shown);
                    assert!(!format!("{upstream:?}").contains("s3cret"));
                }
                other => panic!("{url}: {other:?}"),
            }
        }
        for (url, expected) in [
            ("redis-cluster://", "empty node address"),
            ("redis-cluster://a,,b", "empty node address"),
            ("redis-cluster://a:x", "port that is not a number"),
            ("redis-cluster://a?persistent=1", "needs redis-quorum://"),
        ] {
            let error = Upstream::parse(url).expect_err(url).to_string();
            assert!(error.contains(expected), "{url}: {error}");
        }
    }

    #[test]
    fn rediss_schemes_enable_tls() {
        for url in ["rediss://h:1", "valkeys://h:1"] {
            assert!(standalone(url).is_tls);
            assert_eq!(standalone(url).to_string(), "rediss://h:1");
        }
        assert!(!standalone("redis://h").is_tls);
        for (url, master, sentinels) in [
            ("rediss-sentinel://s1:1/m", true, true),
            ("rediss-sentinel://s1:1/m?sentinel_tls=false", true, false),
            ("redis-sentinel://s1:1/m?sentinel_tls=true", false, true),
            ("redis-sentinel://s1:1/m", false, false),
        ] {
            let Ok(Upstream::Sentinel(read)) = Upstream::parse(url) else { panic!("{url} is a good URL") };
            assert_eq!((read.master_template.is_tls, read.is_tls), (master, sentinels));
            assert_eq!(Upstream::Sentinel(read).to_string(), url);
        }
    }

    #[test]
    fn a_unix_url_gives_path_credentials_and_database() {
        let plain = standalone("unix:///run/re@dis.sock");
        assert_eq!(plain.address, Address::Unix("/run/re@dis.sock".into()));
        let full = standalone("unix://u:p@/run/a%20b.sock?db=2");
        assert_eq!(full.address, Address::Unix("/run/a b.sock".into()));
        assert_eq!((full.user.as_deref(), full.current_password().as_deref(), full.db()), (Some("u"), Some("p"), 2));
    }

    #[test]
    fn invalid_urls_explain_the_fix_and_never_quote_a_secret() {
        for (url, expected) in [
            ("6379", "redis://host:port"),
            ("http://h", "unknown scheme 'http://'"),
            ("redis://", "has no host"),
            ("redis://h:port", "port that is not a number"),
            ("redis://h:70000", "0 to 65535"),
            ("redis://h/x", "database number"),
            ("redis://::1:6379", "brackets"),
            ("redis://[::1", "brackets"),
            ("unix://relative", "absolute path"),
            ("unix://", "absolute path"),
            ("s3cret@h://x", "not an upstream URL"),
        ] {
            let error = Upstream::parse(url).expect_err(url).to_string();
            assert!(error.contains(expected), "{url}: {error}");
            assert!(!error.contains("s3cret"), "{error}");
        }
        let long = format!("unix:///{}", "x".repeat(120));
        assert!(Upstream::parse(&long).expect_err("too long").to_string().contains("121 bytes"));
    }

    #[test]
    fn neither_debug_nor_display_shows_a_password() {
        let upstream = Upstream::parse("redis://app:s3cret@h/1").expect("a good URL");
        assert_eq!(upstream.to_string(), "redis://app:***@h:6379/1");
        assert!(!format!("{upstream:?}").contains("s3cret"));
    }

    #[test]
    fn listening_addresses() {
        assert_eq!(Address::parse("localhost:0"), Ok(Address::Tcp { host: "localhost".into(), port: 0 }));
        assert_eq!(Address::parse("[::1]:7379").map(|a| a.to_string()), Ok("[::1]:7379".to_owned()));
        assert_eq!(Address::parse("unix:///run/x.sock"), Ok(Address::Unix("/run/x.sock".into())));
        for (text, expected) in [
            ("7379", "127.0.0.1:7379"),
            (":7379", "127.0.0.1:7379"),
            ("localhost", "host:port"),
            ("/run/x.sock", "unix:///"),
            ("redis://h:1", "unix:///"),
            ("::1:7379", "brackets"),
        ] {
            let error = Address::parse(text).expect_err(text).to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
