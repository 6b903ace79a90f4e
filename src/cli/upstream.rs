//! Direct connections to the configured upstream, for subcommands that bypass Lockgate.

use std::cell::RefCell;
use std::future::ready;
use std::io;
use std::process::ExitCode;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::client::{Client, ServerPlace};
use super::{FAILURE, refuse};
use crate::config::{self, Config, Sources};
use crate::domain::Db;
use crate::protocol::frame::{Value, decode};
use crate::store::companion::Layout;
use crate::text::print_error;
use crate::tls::ClientTls;
use crate::upstream::call::{CallError, Caller};
use crate::upstream::cluster::Seeds;
use crate::upstream::cluster::identity::ClusterIdentity;
use crate::upstream::cluster::map::{SlotMap, View};
use crate::upstream::cluster::slot::Slot;
use crate::upstream::dial::Connector;
use crate::upstream::url::{Address, Endpoint, Upstream};
use crate::upstream::{embedded, sentinel};

/// Timeout for connecting and for each reply.
pub(super) const ANSWER_MAX: Duration = Duration::from_secs(5);

/// A blocking connection to one upstream server.
#[derive(Clone)]
pub(super) struct Direct {
    client: Rc<RefCell<Client>>,
    /// The database of the URL.
    pub db: Db,
}

/// One connection to each master that stores locks.
pub(super) struct LockMasters {
    /// All masters of a cluster, the reachable masters of a quorum, or the single master.
    pub all: Vec<Direct>,
    /// The number of masters that must have a lock for it to count as held.
    pub most: usize,
    /// The slot map, if the upstream is a cluster.
    slots: Option<SlotMap>,
}

impl LockMasters {
    /// Loads the configuration and connects to its upstream. Prints any error to standard error.
    pub(super) fn open(sources: &Sources) -> Result<(Config, LockMasters), ExitCode> {
        let config = config::load(sources).map_err(|problems| refuse(&problems))?.config;
        match LockMasters::connect(&config) {
            Ok(masters) => Ok((config, masters)),
            Err(why) => {
                print_error(format_args!("could not query the upstream: {why}"));
                Err(ExitCode::from(FAILURE))
            }
        }
    }

    fn connect(config: &Config) -> Result<LockMasters, String> {
        let to = |place: &ServerPlace| {
            Direct::connect(place, ANSWER_MAX).map_err(|error| format!("could not connect to {place}: {error}"))
        };
        match &config.upstream {
            Upstream::Cluster(seeds) => {
                let tls = tls_of(config)?;
                let slots = slots_of(seeds, &tls, ANSWER_MAX)?;
                let all = nodes_of(seeds, &slots, &tls).iter().map(to).collect::<Result<_, _>>()?;
                Ok(LockMasters { all, most: 1, slots: Some(slots) })
            }
            Upstream::Quorum(members) => {
                let tls = tls_of(config)?;
                let places = members
                    .endpoints
                    .iter()
                    .map(|endpoint| ServerPlace { endpoint: endpoint.clone(), tls: tls.clone() });
                let (all, away): (Vec<_>, Vec<_>) = places.map(|place| to(&place)).partition(Result::is_ok);
                let most = members.endpoints.len() / 2 + 1;
                if all.len() < most {
                    let why: Vec<String> = away.into_iter().filter_map(Result::err).collect();
                    return Err(format!("too few quorum masters are reachable: {}", why.join("; ")));
                }
                Ok(LockMasters { all: all.into_iter().flatten().collect(), most, slots: None })
            }
            _ => Ok(LockMasters { all: vec![to(&master_of(config)?)?], most: 1, slots: None }),
        }
    }

    /// The master that serves `key`.
    pub(super) fn of(&self, key: &[u8]) -> &Direct {
        let place = self.slots.as_ref().and_then(|slots| slots.place(Slot::of(key)));
        &self.all[place.unwrap_or(0)]
    }

    /// The naming scheme of companion keys on this upstream.
    pub(super) fn layout(&self) -> Layout {
        if self.slots.is_some() { Layout::BySlot } else { Layout::Plain }
    }
}

/// Fetches the slot map of the cluster that most of the seed nodes belong to.
pub(super) fn slots_of(seeds: &Seeds, tls: &Option<Arc<ClientTls>>, limit: Duration) -> Result<SlotMap, String> {
    let mut identity = ClusterIdentity::new(&seeds.addresses);
    let (mut views, mut why) = (Vec::new(), Vec::new());
    for address in &seeds.addresses {
        if !identity.needs_vote(&views) {
            break;
        }
        let place =
            ServerPlace { endpoint: Endpoint { address: address.clone(), ..seeds.like.clone() }, tls: tls.clone() };
        let told = Direct::connect(&place, limit).and_then(|direct| direct.ask(&["CLUSTER", "NODES"]));
        let view = told.map_err(|error| error.to_string()).and_then(|reply| match decode(&reply) {
            Ok(Value::Error(line)) => Err(String::from_utf8_lossy(line).into_owned()),
            Ok(value) => Ok(View::read(value.as_str().unwrap_or_default(), address, seeds.like.is_tls)),
            Err(error) => Err(error.to_string()),
        });
        match view {
            Ok(view) if view.has_slots() => views.push((address.clone(), view)),
            Ok(_) => why.push(format!("{address}: no node of its cluster serves any slot")),
            Err(error) => why.push(format!("{address}: {error}")),
        }
    }
    if views.is_empty() {
        return Err(why.join("; "));
    }
    let views = identity.select(views);
    if views.is_empty() {
        return Err("the listed nodes belong to different clusters; correct the upstream URL".to_owned());
    }
    Ok(SlotMap::of(&views))
}

/// The masters of a cluster, in the order of `slots`.
pub(super) fn nodes_of(seeds: &Seeds, slots: &SlotMap, tls: &Option<Arc<ClientTls>>) -> Vec<ServerPlace> {
    let masters = slots.masters.iter().map(|master| ServerPlace {
        endpoint: Endpoint { address: master.address.clone(), ..seeds.like.clone() },
        tls: tls.clone(),
    });
    masters.collect()
}

/// The TLS settings for the upstream, or `None` if it does not use TLS.
pub(super) fn tls_of(config: &Config) -> Result<Option<Arc<ClientTls>>, String> {
    ClientTls::for_upstream(config).map_err(|error| error.to_string())
}

impl Direct {
    /// Connects within `timeout`.
    pub(super) fn connect(place: &ServerPlace, limit: Duration) -> io::Result<Direct> {
        let client = place.connect(limit)?;
        Ok(Direct { client: Rc::new(RefCell::new(client)), db: place.endpoint.db })
    }

    /// Pipelines the commands and returns their raw replies in order.
    pub(super) fn ask_all<W: AsRef<[u8]>>(&self, commands: &[Vec<W>]) -> io::Result<Vec<Vec<u8>>> {
        let mut client = self.client.borrow_mut();
        for words in commands {
            let words: Vec<&[u8]> = words.iter().map(AsRef::as_ref).collect();
            client.send(&words)?;
        }
        commands.iter().map(|_| client.reply(Instant::now() + ANSWER_MAX)).collect()
    }

    /// Subscribes to a channel and unsubscribes again. Returns the raw confirmation or error.
    pub(super) fn subscribes(&self, channel: &str) -> io::Result<Vec<u8>> {
        let mut client = self.client.borrow_mut();
        client.send(&[b"SUBSCRIBE", channel.as_bytes()])?;
        let told = client.frame(Instant::now() + ANSWER_MAX)?;
        if told.first() == Some(&b'>') {
            client.send(&[b"UNSUBSCRIBE", channel.as_bytes()])?;
            client.frame(Instant::now() + ANSWER_MAX)?;
        }
        Ok(told)
    }

    /// Sends one command and returns its raw reply.
    pub(super) fn ask<W: AsRef<[u8]>>(&self, words: &[W]) -> io::Result<Vec<u8>> {
        let mut client = self.client.borrow_mut();
        let words: Vec<&[u8]> = words.iter().map(AsRef::as_ref).collect();
        client.send(&words)?;
        client.reply(Instant::now() + ANSWER_MAX)
    }
}

/// Blocks inside `call` and returns a future that is already complete.
impl Caller for Direct {
    fn call(&self, request: Vec<u8>) -> impl Future<Output = Result<Vec<u8>, CallError>> + 'static {
        let mut client = self.client.borrow_mut();
        ready(match client.send_raw(&request) {
            Err(error) => Err(CallError::Unavailable(error.to_string())),
            Ok(()) => client.reply(Instant::now() + ANSWER_MAX).map_err(|error| CallError::Lost(error.to_string())),
        })
    }
}

/// Runs a future to completion on a temporary single-threaded runtime.
pub(super) fn run<T>(work: impl Future<Output = T>) -> io::Result<T> {
    Ok(tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(work))
}

/// Resolves the configured upstream's master, or the first one if there are several.
pub(super) fn master_of(config: &Config) -> Result<ServerPlace, String> {
    let tls = tls_of(config)?;
    let endpoint = match &config.upstream {
        Upstream::Standalone(endpoint) => endpoint.clone(),
        Upstream::Quorum(members) => members.first().clone(),
        Upstream::Embedded => {
            let socket = embedded::running(config.data_dir.as_deref())
                .ok_or("no embedded upstream is running in this data directory; set one with --upstream")?;
            Endpoint::at(Address::Unix(socket))
        }
        Upstream::Cluster(seeds) => {
            let slots = slots_of(seeds, &tls, ANSWER_MAX)?;
            return nodes_of(seeds, &slots, &tls)
                .into_iter()
                .next()
                .ok_or_else(|| "the cluster has no master".to_owned());
        }
        Upstream::Sentinel(sentinels) => {
            let connector = Connector::with_tls(tls.clone());
            run(sentinel::find(sentinels, &connector, ANSWER_MAX)).map_err(|error| error.to_string())??
        }
    };
    Ok(ServerPlace { endpoint, tls })
}
