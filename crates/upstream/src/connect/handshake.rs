//! The handshake of a new upstream connection: sets its user, protocol and database, and queries its client ID and the server's identity.
//!
//! If the default user has a password and the URL has none, each new link of a user who may not run `INFO` or `CLIENT ID` leaves entries in
//! the upstream's `ACL LOG`.

use std::rc::Rc;

use super::connection::{ConnectError, ConnectResult, ConnectedLink};
use super::key::{Credentials, Identity, LinkKey, service_credentials};
use crate::ReplicationInfo;
use crate::epoch::MasterIdentity;
use crate::servers::capacity::ServerConnections;
use crate::wire::{
    INFO_REPLICATION_COMMAND, command_bytes, info_field, info_shows_cluster, is_busy_error, is_noauth, parse_number,
    select_command, valkey_major_version,
};
use lockgate_config::url::Endpoint;
use lockgate_core::domain::Resp;
use lockgate_resp::protocol::frame::decode;

const HELLO_RESP3_COMMAND: &[u8] = b"*2\r\n$5\r\nHELLO\r\n$1\r\n3\r\n";
const RESERVED_SETTING: &[u8] = b"maxclients-reserved";
const SUBNETS_SETTING: &[u8] = b"priority-subnets";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HandshakeMode<'a> {
    /// Like `Full`, and also sends `CLIENT SETNAME` with this name. If the upstream rejects the name, the connection stays unnamed.
    Named(&'a str),
    /// Sets the user, protocol and database, and queries the client ID and server information.
    Full,
    /// Only sets the user, protocol and database. Sends nothing for a RESP2 client without credentials in database 0.
    Minimal,
    /// Only checks whether a new connection has to authenticate.
    AuthCheck,
}

/// The command that tests whether a connection has to authenticate. `HELLO` changes nothing, needs no permission, and works while a script
/// is running.
pub fn auth_check_command() -> Vec<u8> {
    command_bytes(&[b"HELLO"])
}

pub(super) struct LinkHandshake<'a> {
    pub link: &'a mut ConnectedLink,
    pub endpoint: &'a Endpoint,
    pub key: &'a LinkKey,
    pub mode: HandshakeMode<'a>,
}

impl LinkHandshake<'_> {
    /// Runs the handshake. With `masters_only`, it fails if the server reports that it is not a master.
    pub(super) async fn run(mut self, masters_only: bool) -> ConnectResult<()> {
        match self.mode {
            HandshakeMode::Full | HandshakeMode::Named(_) => self.run_with_id_queries().await?,
            HandshakeMode::Minimal => self.run_minimal().await?,
            HandshakeMode::AuthCheck => return self.run_auth_check().await,
        }
        self.link.requires_master = masters_only;
        if masters_only { self.require_master_role().await } else { Ok(()) }
    }

    /// Reads the role from `HELLO`, which needs no permission. A server that reports no role is accepted.
    async fn require_master_role(&mut self) -> ConnectResult<()> {
        let reply = self.link.request_one(&command_bytes(&[b"HELLO"])).await?;
        match decode(&reply).ok().and_then(|hello| hello.get("role")?.as_bytes()) {
            None | Some(b"master") => Ok(()),
            Some(role) => {
                Err(ConnectError::Unreachable(format!("the server is a {}, not a master", role.escape_ascii()).into()))
            }
        }
    }

    async fn run_minimal(&mut self) -> ConnectResult<()> {
        if matches!(self.key.identity, Identity::Mirrored(_))
            && let Some(service) = service_credentials(self.endpoint)
        {
            self.link.expect_ok(&service.auth_command()).await?;
        }
        self.authenticate().await?;
        if self.key.resp == Resp::V3 && self.key.identity != Identity::Unauthenticated {
            self.link.expect_ok(HELLO_RESP3_COMMAND).await?;
        }
        if self.key.db != 0 {
            self.link.expect_ok(&select_command(self.key.db)).await?;
        }
        Ok(())
    }

    async fn run_auth_check(&mut self) -> ConnectResult<()> {
        let reply = self.link.request_one(&auth_check_command()).await?;
        // A server without HELLO reports the unknown command before it checks authentication, so fall back to PING.
        self.link.needs_auth = is_noauth(&reply) || (reply.starts_with(b"-") && self.check_auth_required().await?);
        Ok(())
    }

    async fn run_with_id_queries(&mut self) -> ConnectResult<()> {
        let key = self.key;
        let mut has_protocol = key.resp == Resp::V2;
        let mut has_db = key.db == 0;
        let mut has_info = false;
        if matches!(key.identity, Identity::Named(_) | Identity::Mirrored(_)) {
            // Query the IDs with Lockgate's own credentials, because the client's user may not be allowed to.
            self.query_ids(service_credentials(self.endpoint)).await?;
            has_info = self.is_id_query_done();
            // Select the database before `AUTH`: the client's user may lack the SELECT permission, having selected it as another user.
            has_protocol = has_protocol || self.link.try_command(HELLO_RESP3_COMMAND).await?;
            has_db = has_db || self.link.try_command(&select_command(key.db)).await?;
        }
        if !self.authenticate().await? && self.check_auth_required().await? {
            has_info = self.query_ids_and_log_out().await?;
            self.link.needs_auth = !has_info || self.check_auth_required().await?;
        }
        // A link that has to authenticate carries only errors, which are the same in both protocols.
        if !has_protocol && !self.link.needs_auth {
            self.link.expect_ok(HELLO_RESP3_COMMAND).await?;
        }
        if !has_db && !self.link.needs_auth {
            self.link.expect_ok(&select_command(key.db)).await?;
        }
        if !has_info && self.query_ids(None).await?.starts_with(b"-NOPERM") {
            // `CLIENT ID` was denied. `HELLO` also reports the client ID, needs no permission and changes nothing.
            self.link.client_id = client_id_in_hello(&self.link.request_one(&auth_check_command()).await?).unwrap_or(0);
        }
        Ok(())
    }

    /// Sends `AUTH`, after creating the upstream user if Lockgate defines that user. Returns `false` if there are no credentials.
    async fn authenticate(&mut self) -> ConnectResult<bool> {
        if let Identity::Mirrored(mirrored) = &self.key.identity {
            self.link.expect_ok(&mirrored.create_user_command).await?;
        }
        let Some(credentials) = self.key.credentials(self.endpoint) else { return Ok(false) };
        self.link.expect_ok(&credentials.auth_command()).await.map(|()| true)
    }

    async fn check_auth_required(&mut self) -> ConnectResult<bool> {
        Ok(is_noauth(&self.link.request_one(&command_bytes(&[b"PING"])).await?))
    }

    /// Logs in as Lockgate's own user, queries the client ID and run ID, and logs out with `RESET`. Returns whether the query is done.
    async fn query_ids_and_log_out(&mut self) -> ConnectResult<bool> {
        let service = service_credentials(self.endpoint);
        let reset = command_bytes(&[b"RESET"]);
        if service.is_none() || !self.link.try_command(&reset).await? {
            return Ok(false);
        }
        self.query_ids(service).await?;
        self.link.expect_ok(&reset).await.map(|()| self.is_id_query_done())
    }

    /// Queries the client ID and server information, stores them in the link, and sets the connection's name. The queries run as the
    /// default user if `credentials` are rejected. Returns the reply to `CLIENT ID`.
    async fn query_ids(&mut self, credentials: Option<Credentials>) -> ConnectResult<Vec<u8>> {
        let mut requests: Vec<_> = credentials.iter().map(Credentials::auth_command).collect();
        let first = requests.len();
        requests.extend([command_bytes(&[b"CLIENT", b"ID"]), command_bytes(&[b"INFO", b"server"])]);
        requests.extend([INFO_REPLICATION_COMMAND.to_vec(), command_bytes(&[b"INFO", b"clients"])]);
        requests.push(command_bytes(&[b"INFO", b"persistence"]));
        if let HandshakeMode::Named(name) = self.mode {
            requests.push(command_bytes(&[b"CLIENT", b"SETNAME", name.as_bytes()]));
        }
        let replies = self.link.request_many(&requests.concat(), requests.len()).await?;
        let link = &mut *self.link;
        let id = &replies[first];
        let info = &replies[first + 1];
        link.client_id = decode(id).ok().and_then(|id| u64::try_from(id.as_integer()?).ok()).unwrap_or(0);
        link.is_server_busy = is_busy_error(id);
        link.run_id = info_field(info, "run_id").map(Rc::from);
        let replication = &replies[first + 2];
        if !replication.starts_with(b"-") {
            link.identity = MasterIdentity::from_info(info, replication);
            link.good_replicas = ReplicationInfo(replication).good_replicas();
        }
        link.server_connections = ServerConnections::from_info(&replies[first + 3]);
        link.is_server_loading = info_field(&replies[first + 4], "loading") == Some(b"1");
        link.server_time_us = info_field(info, "server_time_usec").and_then(parse_number);
        link.is_cluster_node = info_shows_cluster(info);
        link.may_stall_pipelines = valkey_major_version(info).is_some_and(|major| major >= 9);
        if let Some(connections) = link.server_connections
            && let Some(priority_count) = connections.priority_count
        {
            let reserved_for_others = self.query_reserved_for_others(priority_count).await?;
            self.link.server_connections = Some(ServerConnections { reserved_for_others, ..connections });
        }
        Ok(id.clone())
    }

    /// How many connections the server keeps for its `priority-subnets`, or 0 if this node is in them. `None` if the server refuses to tell.
    async fn query_reserved_for_others(&mut self, priority_count: u64) -> ConnectResult<Option<u64>> {
        let requests = [RESERVED_SETTING, SUBNETS_SETTING].map(|name| command_bytes(&[b"CONFIG", b"GET", name]));
        let replies = self.link.request_many(&requests.concat(), requests.len()).await?;
        let reserved = setting_in(&replies[0], RESERVED_SETTING).and_then(parse_number::<u64>);
        let Some((reserved, subnets)) = reserved.zip(setting_in(&replies[1], SUBNETS_SETTING)) else { return Ok(None) };
        let is_enforced = reserved > 0 && !subnets.trim_ascii().is_empty();
        let is_exempt = !is_enforced || (priority_count > 0 && self.query_has_priority().await?);
        Ok(Some(if is_exempt { 0 } else { reserved }))
    }

    /// Whether the server shows the flag `H` for this link. Its address cannot be compared with the subnets here, because of NAT.
    async fn query_has_priority(&mut self) -> ConnectResult<bool> {
        let id = self.link.client_id.to_string();
        let reply = self.link.request_one(&command_bytes(&[b"CLIENT", b"LIST", b"ID", id.as_bytes()])).await?;
        let flags = reply.split(|byte| *byte == b' ').find_map(|field| field.strip_prefix(b"flags="));
        Ok(flags.is_some_and(|flags| flags.contains(&b'H')))
    }

    /// Whether the client ID and run ID are known, or the server is too busy to report them. Asking again as another user is then useless.
    fn is_id_query_done(&self) -> bool {
        self.link.is_server_busy || (self.link.client_id > 0 && self.link.run_id.is_some())
    }
}

/// The value of `name` in a reply to `CONFIG GET`.
fn setting_in<'a>(reply: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    decode(reply).ok()?.get(name)?.as_bytes()
}

fn client_id_in_hello(reply: &[u8]) -> Option<u64> {
    const FIELD: &[u8] = b"$2\r\nid\r\n:";
    let number = &reply[memchr::memmem::find(reply, FIELD)? + FIELD.len()..];
    parse_number(number.split(|byte| *byte == b'\r').next()?)
}
