//! The Lockgate nodes that a subcommand connects to: URLs separated by commas, each with one or several hosts.

use thiserror::Error;

use super::address::without_quotes;
use super::parse::parse_url_with_default_kind;
use super::scheme::{UpstreamKind, UrlScheme};
use super::{Endpoint, Upstream, UrlError};

#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum NodeListError {
    #[error("the URL of --connect {0}")]
    Url(UrlError),
    #[error("--connect must point to Lockgate nodes; use redis://[user:password@]host:port, rediss:// or unix:///path")]
    NotANode,
    #[error("the URLs of --connect select different databases, which have different locks; use the same one in all")]
    DifferentDatabases,
}

/// Parses the values of `--connect`. The hosts of one URL share its credentials, database and TLS setting. If one URL names database
/// 0, so do those that name none.
pub fn parse_node_list(values: &[&str]) -> Result<Vec<Endpoint>, NodeListError> {
    let mut nodes: Vec<Endpoint> = Vec::new();
    for url in values.iter().flat_map(|value| split_urls(value)) {
        for node in parse_nodes(url)? {
            if nodes.first().is_some_and(|first| first.db() != node.db()) {
                return Err(NodeListError::DifferentDatabases);
            }
            if !nodes.contains(&node) {
                nodes.push(node);
            }
        }
    }
    let named_db = nodes.iter().find_map(|node| node.named_db);
    Ok(nodes.into_iter().map(|node| Endpoint { named_db, ..node }).collect())
}

/// Splits only at commas that a scheme follows, because passwords, host lists and connection strings contain commas too.
fn split_urls(value: &str) -> Vec<&str> {
    let starts_url =
        |rest: &str| UrlScheme::split_from_url(rest.trim_start()).is_ok_and(|(scheme, _)| scheme.is_explicit);
    let list = without_quotes(value.trim());
    let mut urls = Vec::new();
    let mut start = 0;
    for (comma, _) in list.match_indices(',').filter(|(comma, _)| starts_url(&list[comma + 1..])) {
        urls.push(&list[start..comma]);
        start = comma + 1;
    }
    // A single URL stays untrimmed, because whitespace at its end can belong to a password.
    urls.push(if start == 0 { value } else { &list[start..] });
    urls
}

fn parse_nodes(url: &str) -> Result<Vec<Endpoint>, NodeListError> {
    let error = match Upstream::parse(url) {
        Ok(Upstream::Standalone(endpoint)) => return Ok(vec![endpoint]),
        Ok(_) | Err(UrlError::Empty) => return Err(NodeListError::NotANode),
        Err(error) => error,
    };
    // Several hosts are written like a cluster's seeds.
    match parse_url_with_default_kind(url, UpstreamKind::Cluster) {
        Ok((Upstream::Cluster(seeds), _)) => {
            Ok(seeds.addresses.into_iter().map(|address| Endpoint { address, ..seeds.template.clone() }).collect())
        }
        Err(cause) if error == UrlError::SeveralHosts => Err(NodeListError::Url(cause)),
        _ => Err(NodeListError::Url(error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_are_separated_by_commas_or_repeated() {
        let lists: [(&[&str], &str); 8] = [
            (&["a:1", "b:2/0"], "redis://a:1/0 redis://b:2/0"),
            (&["a:1,b:2"], "redis://a:1 redis://b:2"),
            (&["redis://a:1", "b:2", "a:1"], "redis://a:1 redis://b:2"),
            (&["\"redis://a:1, rediss://b:2,unix:///c\""], "redis://a:1 rediss://b:2 unix:///c"),
            (&["rediss://ci:pw@a:1,[::1]:2/3"], "rediss://ci:***@a:1/3 rediss://ci:***@[::1]:2/3"),
            (&["redis://a:1,redis://:pw@b:2"], "redis://a:1 redis://:***@b:2"),
            (&["redis://:p,w@a:1"], "redis://:***@a:1"),
            (&["a:1,password=pw,ssl=true"], "rediss://:***@a:1"),
        ];
        for (values, expected) in lists {
            let nodes: Vec<String> = parse_node_list(values).unwrap().iter().map(ToString::to_string).collect();
            assert_eq!(nodes.join(" "), expected);
        }
    }

    #[test]
    fn a_bad_list_is_rejected() {
        for (value, expected) in [
            ("", "must point to Lockgate nodes"),
            ("redis://a:1,redis-cluster://b:2", "must point to Lockgate nodes"),
            ("redis://a:1/1,redis://b:2", "different databases"),
            ("redis://a:1,", "has no host"),
            ("redis://a:1,b:x", "port"),
            ("redis://a:1,b:2/x", "database number"),
        ] {
            let error = parse_node_list(&[value]).expect_err(value).to_string();
            assert!(error.contains(expected), "{value}: {error}");
        }
    }
}
