//! Authentication and authorization of a client as one of Lockgate's own users. `AUTH`, `HELLO … AUTH` and `ACL …` are answered locally.
//! The upstream sees Lockgate's identity, the user's (`upstream_auth = "passthrough"`), or a mirror user with the same permissions if it
//! has to authorize scripts.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use super::handshake::{Hello, HelloOption, credentials_of};
use super::kept::Kept;
use super::own::selected;
use super::queued::{marker, not_in_multi, not_while_subscribed, refused};
use super::transaction::Entry;
use super::{Gone, Session};
use crate::access::{
    AclAsker, AuthError, Context, Judge, Permitted, Reason, Refusal, Rights, Scripts, User, Users, auth,
    may_stay_subscribed, needs_mirror,
};
use crate::commands::lock_args::LockRequest;
use crate::domain::Db;
use crate::events::{By, Deed};
use crate::protocol::args::{args, encode_command};
use crate::protocol::frame;
use crate::proxy::accounts::{Accounts, AclOutcome};
use crate::proxy::client_list::Listed;
use crate::proxy::registry::Card;
use crate::proxy::worker::Worker;
use crate::upstream::call::Caller;
use crate::upstream::dial::{Credentials, Identity, LinkKey, service_credentials};

/// How long the first client waits for a reachable upstream's command table before it is authorized without it.
const LEARNS_WITHIN: Duration = Duration::from_secs(1);

/// The error for a `HELLO` without credentials from a client that must authenticate.
fn hello_noauth(users: &Users) -> String {
    // Newer servers also mention the protocol argument.
    let proto = if users.dialect().names_the_user { "<proto> " } else { "" };
    format!(
        "-NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO {proto}AUTH <user> <pass> option can be used to \
         authenticate the client and select the RESP protocol version at the same time"
    )
}

/// The Lockgate user of a session, and its permissions.
pub(super) struct Account {
    accounts: Arc<Accounts>,
    version: u64,
    rights: Rc<Rights>,
    /// The user name in the client's TLS certificate.
    certified: Option<Vec<u8>>,
    /// The upstream identity matches the user, and the permissions are based on the upstream's command table.
    is_settled: bool,
    /// The command that is waiting for a lock. It is authorized again when permissions change.
    waiting: Option<Vec<u8>>,
}

/// The commands of a transaction, each with its ACL decision under the current permissions.
type Verdicts<'a> = Vec<(&'a Vec<u8>, Result<Permitted, Box<Refusal>>)>;

/// The result of offering a command to the local account handler.
pub(super) enum AccountTakes {
    /// The client has been answered.
    Done,
    /// The command continues unchanged.
    No,
    /// This command replaces the original one.
    Instead(Vec<u8>),
}

fn is_open(users: &Users) -> bool {
    users.get(b"default").is_some_and(|user| user.is_on() && user.needs_no_password())
}

impl Account {
    /// Creates the account of a new client. `certificate_user` is the user name in its TLS certificate.
    pub(super) fn begins(accounts: &Arc<Accounts>, certified: Option<&str>) -> Box<Account> {
        let (version, users) = accounts.snapshot();
        let certified = certified.map(|name| name.as_bytes().to_vec());
        let rights = first_rights(accounts, users, certified.as_deref());
        Box::new(Account {
            accounts: accounts.clone(),
            version,
            rights: Rc::new(rights),
            certified,
            is_settled: false,
            waiting: None,
        })
    }

    pub(super) fn rights(&self) -> &Rc<Rights> {
        &self.rights
    }

    pub(super) fn version(&self) -> u64 {
        self.version
    }

    pub(super) fn is_settled(&self) -> bool {
        self.is_settled
    }

    /// Returns to the connection's initial user, for `RESET`.
    pub(super) fn begins_anew(&mut self) {
        let (version, users) = self.accounts.snapshot();
        self.version = version;
        self.rights = Rc::new(first_rights(&self.accounts, users, self.certified.as_deref()));
        self.is_settled = false;
    }

    /// `user` must be one of `users`: its permissions are indexed by their command table.
    fn is_now(&mut self, users: Arc<Users>, user: Arc<User>) {
        self.rights = Rc::new(not_settled(&self.accounts, users, user, true));
        self.is_settled = false;
    }

    /// Applies changes to the user list. Returns `false` if the user was deleted or lost access to a subscribed channel.
    fn keeps_up(&mut self, kept: Option<&mut Kept>) -> bool {
        if self.accounts.version() == self.version {
            return true;
        }
        let (version, users) = self.accounts.snapshot();
        self.version = version;
        let before = self.rights.user().clone();
        let Some(user) = users.get(before.name()).cloned() else { return false };
        let is_authenticated = self.rights.is_authenticated() || is_open(&users);
        if user == before && Arc::ptr_eq(users.catalog(), self.rights.users().catalog()) {
            // Only other users have changed.
            let rights = Rights::new(users, user, is_authenticated, self.accounts.databases());
            self.rights = Rc::new(rights.with_scripts(self.rights.scripts().clone()));
            return true;
        }
        if let Some(kept) = kept {
            kept.rights_change(version);
            if !may_stay_subscribed(&before, &user, kept.channels(), kept.patterns()) {
                return false;
            }
        }
        self.rights = Rc::new(not_settled(&self.accounts, users, user, is_authenticated));
        self.is_settled = false;
        true
    }

    /// Records a denied command in the ACL log and the audit log.
    pub(super) fn notes(&self, refusal: &Refusal, is_multi: bool, at: (&Worker, &Arc<Card>, Db), command: &[u8]) {
        let (worker, card, db) = at;
        let Some((reason, object)) = &refusal.noted else { return };
        let context = if is_multi { Context::Multi } else { Context::TopLevel };
        let name = self.rights.user().name();
        self.accounts.notes(*reason, context, object, name, &client_info(card));
        let coordinator = worker.coordinator();
        if coordinator.events().audit().is_none() {
            return;
        }
        let words: Vec<&[u8]> = args(command).collect();
        let by = By { session: card.id, user: name.into() };
        if let Ok(request) = LockRequest::parse(&words)
            && let Some(key) = request.keys().first()
        {
            coordinator.was_denied(&by, db, key, &String::from_utf8_lossy(&refusal.line));
        } else if let Some(command) = words.first() {
            coordinator.events().is_done(&Deed::denied(command, &refusal.line), &by, coordinator.unix_ms());
        }
    }
}

fn first_rights(accounts: &Accounts, users: Arc<Users>, certified: Option<&[u8]>) -> Rights {
    let is_open = is_open(&users);
    let known = certified.and_then(|name| users.get(name)).filter(|user| user.is_on()).cloned();
    let is_authenticated = is_open || known.is_some();
    // The default user always exists. The fallback has no permissions.
    let user = known.or_else(|| users.get(b"default").cloned()).unwrap_or_else(|| Arc::new(User::nobody(&users)));
    not_settled(accounts, users, user, is_authenticated)
}

/// Permissions for a client whose upstream identity is not synced yet. Scripts that need a mirror user are denied until it is.
fn not_settled(accounts: &Accounts, users: Arc<Users>, user: Arc<User>, is_authenticated: bool) -> Rights {
    let scripts = match needs_mirror(&user, users.catalog()) && !accounts.is_passthrough() {
        true => Scripts::Refused(
            "this user's permissions have changed; end the transaction or other connection state, and try again".into(),
        ),
        false => Scripts::Judged,
    };
    Rights::new(users, user, is_authenticated, accounts.databases()).with_scripts(scripts)
}

fn client_info(card: &Arc<Card>) -> Vec<u8> {
    let mut line = Vec::new();
    Listed::without_link(card.clone()).line(None, &mut line);
    line.trim_ascii_end().to_vec()
}

/// Authorization, and reporting of denied commands.
impl Session {
    /// Returns the authorizer for this client's commands. It is a snapshot, valid until the session's state changes.
    pub(super) fn who_judges(&self) -> Judge {
        self.account.as_ref().map_or(Judge::Upstream, |account| Judge::Own(account.rights.clone()))
    }

    /// Applies changes to the user list. Returns `false` if the connection must be closed as a result.
    pub(super) fn keeps_its_rights(&mut self) -> bool {
        let Some(account) = &mut self.account else { return true };
        account.keeps_up(self.own.as_mut().and_then(|own| own.kept.as_deref_mut()))
    }

    /// Whether the session uses a mirror user that Lockgate created on the upstream.
    pub(super) fn is_mirrored(&self) -> bool {
        matches!(self.key.identity, Identity::Mirrored(_))
    }

    /// Whether the dedicated link has an outdated upstream identity and can be switched now.
    pub(super) fn must_settle_on_own(&self) -> bool {
        self.account.as_ref().is_some_and(|account| !account.is_settled)
            && self.own.as_ref().is_some_and(|own| own.talk.is_certain() && own.may_ask())
    }

    /// The name of the client's user.
    pub(super) fn user(&self) -> &[u8] {
        match &self.account {
            Some(account) => account.rights.user().name(),
            None => super::set_nx::user(&self.key.identity),
        }
    }

    /// Replies to a denied command in pipeline order. An open transaction is aborted.
    pub(super) async fn is_refused(&mut self, refusal: &Refusal, command: &[u8]) -> Result<(), Gone> {
        self.be_certain().await?;
        self.notes_refusal(refusal, command);
        match self.own.as_mut() {
            Some(own) => own.refuse(refusal, command),
            None => {
                self.drain().await?;
                let mut line = Vec::new();
                frame::error(&refusal.line, &mut line);
                self.answer(&line);
            }
        }
        Ok(())
    }

    pub(super) fn notes_refusal(&self, refusal: &Refusal, command: &[u8]) {
        if let Some(account) = &self.account {
            let is_multi = self.own.as_ref().is_some_and(|own| own.talk.is_multi());
            account.notes(refusal, is_multi, (&self.worker, &self.member.card, self.key.db), command);
        }
    }

    /// Sets the waiting command, which is authorized again whenever permissions change.
    pub(super) fn waits_by(&mut self, command: Option<&[u8]>) {
        if let Some(account) = &mut self.account {
            account.waiting = command.map(<[u8]>::to_vec);
        }
    }

    /// Authorizes the waiting command again if users have changed. Returns the denial, if any.
    pub(super) fn has_lost_its_right(&mut self) -> Result<Option<Box<Refusal>>, Gone> {
        if self.account.as_ref().is_none_or(|account| account.version == account.accounts.version()) {
            return Ok(None);
        }
        if !self.keeps_its_rights() {
            return Err(Gone);
        }
        let Some(account) = &self.account else { return Ok(None) };
        let Some(waiting) = &account.waiting else { return Ok(None) };
        let Some(frame) = super::step::whole(waiting) else { return Ok(None) };
        Ok(self.who_judges().permits(waiting, frame, self.key.db).err())
    }
}

/// Commands that Lockgate answers for its own users.
impl Session {
    /// Handles `AUTH`, `HELLO` and `ACL`, and rechecks the queued commands before `EXEC`.
    pub(super) async fn takes_for_account(&mut self, command: &[u8], frame: &Permitted) -> Result<AccountTakes, Gone> {
        let name = command[frame.name.clone()].to_ascii_lowercase();
        let words: Vec<&[u8]> = args(command).collect();
        let hello = match name.as_slice() {
            b"auth" | b"acl" => None,
            b"hello" => Some(Hello::parse(&words)),
            b"exec" => return self.checks_what_was_queued().await,
            _ => return Ok(AccountTakes::No),
        };
        let is_authenticated = self.account.as_ref().is_some_and(|account| account.rights.is_authenticated());
        if hello.as_ref().is_some_and(|hello| hello.auth().is_none() && (is_authenticated || !hello.is_whole)) {
            return Ok(AccountTakes::No);
        }
        self.drain().await?;
        if let Some(own) = self.own.as_mut()
            && (own.talk.is_multi() || own.talk.is_pubsub_only())
        {
            let is_queued = own.talk.is_multi() && name == b"acl";
            if !is_queued {
                own.link.push(&refused());
            }
            match own.talk.is_multi() {
                true if name == b"acl" => own.queue_acl(command),
                true => own.talk.sent_replaced(not_in_multi(&name)),
                false => own.talk.sent_replaced(not_while_subscribed(&name)),
            }
            return Ok(AccountTakes::Done);
        }
        match hello {
            Some(hello) => self.hello_of_account(&hello, &words).await,
            None if name == b"acl" => self.acl_command(&words).await,
            None => self.auth_of_account(&words).await,
        }
    }

    async fn auth_of_account(&mut self, words: &[&[u8]]) -> Result<AccountTakes, Gone> {
        if let Some(reply) = self.authenticates(words).await? {
            self.answer(&reply);
        }
        Ok(AccountTakes::Done)
    }

    /// Handles a `HELLO` that has credentials or comes from an unauthenticated client.
    async fn hello_of_account(&mut self, hello: &Hello, words: &[&[u8]]) -> Result<AccountTakes, Gone> {
        for option in &hello.options {
            if let HelloOption::Auth(Credentials { user, password }) = option {
                let user = user.as_deref().unwrap_or(b"default");
                match self.authenticates(&[b"AUTH", user, password]).await? {
                    Some(reply) if reply.starts_with(b"+") => {}
                    Some(reply) => {
                        self.answer(&reply);
                        return Ok(AccountTakes::Done);
                    }
                    None => return Ok(AccountTakes::Done),
                }
            }
        }
        if let Some(account) = self.account.as_ref().filter(|account| !account.rights.is_authenticated()) {
            let line = hello_noauth(account.rights.users());
            self.answer_line(&line);
            return Ok(AccountTakes::Done);
        }
        Ok(AccountTakes::Instead(without_credentials(words)))
    }

    /// Runs `AUTH`. Returns the reply, or `None` if the client has already been answered.
    async fn authenticates(&mut self, words: &[&[u8]]) -> Result<Option<Vec<u8>>, Gone> {
        let credentials = credentials_of(words);
        let claimed = credentials.clone().map(|credentials| Identity::Named(Rc::new(credentials)));
        if let Some(claimed) = &claimed
            && !self.has_its_turn(claimed).await?
        {
            return Ok(None);
        }
        let Some(account) = &self.account else { return Ok(None) };
        let users = account.accounts.users();
        let user = match auth(words, &users) {
            Ok(user) => user.clone(),
            Err(error) => {
                if let (AuthError::WrongPassword, Some(claimed), Some(credentials)) = (error, &claimed, &credentials) {
                    let name = credentials.name();
                    let info = client_info(&self.member.card);
                    account.accounts.notes(Reason::Auth, Context::TopLevel, b"AUTH", name, &info);
                    self.was_wrong(claimed);
                }
                let mut line = Vec::new();
                frame::error(error.to_string(), &mut line);
                return Ok(Some(line));
            }
        };
        if let Some(claimed) = &claimed {
            self.worker.knocks().was_right(claimed);
            if account.accounts.is_passthrough()
                && let Some(refused) = self.acts_as(claimed.clone()).await?
            {
                return Ok(Some(refused));
            }
        }
        if let Some(account) = &mut self.account {
            account.is_now(users, user);
        }
        self.settles().await?;
        self.set_key(self.key.clone());
        self.takes_seat(false).await?;
        Ok(Some(b"+OK\r\n".to_vec()))
    }

    /// Waits for the upstream's command table, then switches to the upstream identity that the user's permissions require.
    pub(super) async fn settles(&mut self) -> Result<(), Gone> {
        // The user cannot be changed inside a transaction.
        if self.own.as_ref().is_some_and(|own| !own.may_ask()) {
            return Ok(());
        }
        let Some(account) = &mut self.account else { return Ok(()) };
        let accounts = account.accounts.clone();
        if !accounts.has_learned() && self.worker.links().is_there() {
            let _ = self.guard(tokio::time::timeout(LEARNS_WITHIN, accounts.learned())).await?;
        }
        // Another worker may have loaded the command table in the meantime.
        if !self.keeps_its_rights() {
            return Err(Gone);
        }
        let Some(account) = &mut self.account else { return Ok(()) };
        account.is_settled = true;
        let (rights, users) = (account.rights.clone(), account.rights.users().clone());
        if accounts.is_passthrough() {
            return Ok(());
        }
        let mut identity = Identity::Service;
        let mut scripts = Scripts::Judged;
        if needs_mirror(rights.user(), users.catalog()) {
            let links = self.worker.links();
            let service = service_credentials(links.endpoint());
            let mirrored = accounts.mirrored(&users, rights.user(), service.as_ref());
            let made = self.worker.router().service(self.key.db).call(mirrored.made_by.clone());
            match self.guard(made).await? {
                Ok(reply) if reply.starts_with(b"-") => scripts = Scripts::Refused(self.cannot_judge(&reply)),
                // If the upstream is unavailable, each link creates the mirror user when it reconnects.
                _ => identity = Identity::Mirrored(Rc::new(mirrored)),
            }
        }
        if accounts.outdated.are_to_be_watched() {
            let (accounts, upstream) = (accounts.clone(), self.worker.router().service(self.key.db));
            tokio::task::spawn_local(async move { accounts.outdated.are_forgotten(upstream).await });
        }
        if identity != self.key.identity
            && let Some(refused) = self.acts_as(identity).await?
        {
            scripts = Scripts::Refused(self.cannot_judge(&refused));
        }
        if let Some(account) = &mut self.account {
            account.rights = Rc::new(Rights::clone(&rights).with_scripts(scripts));
        }
        Ok(())
    }

    fn cannot_judge(&self, reply: &[u8]) -> Arc<str> {
        let (user, why) = (self.user().escape_ascii(), reply.trim_ascii_end().escape_ascii());
        tracing::warn!(%user, %why, "the upstream does not let Lockgate create users; this user's scripts are refused");
        "this user's scripts are refused because Lockgate may not create an upstream user to enforce its \
         permissions; grant 'acl|setuser' to Lockgate's account, or set acl.upstream_auth = \"passthrough\""
            .into()
    }

    /// Sends the client's further commands as `identity`. Returns the upstream's error if it rejects that identity.
    async fn acts_as(&mut self, identity: Identity) -> Result<Option<Vec<u8>>, Gone> {
        let key = LinkKey { identity, ..self.key.clone() };
        let anybody = Credentials { user: Some(b"default".to_vec()), password: b"any".to_vec() };
        let credentials = match &key.identity {
            Identity::Named(credentials) => (**credentials).clone(),
            Identity::Mirrored(mirrored) => mirrored.credentials.clone(),
            // Without credentials Lockgate is the default user, which then accepts any password.
            _ => service_credentials(self.worker.links().endpoint()).unwrap_or(anybody),
        };
        let is_tried = matches!(key.identity, Identity::Named(_));
        let reply = match &self.own {
            Some(own) if own.may_ask() => self.ask_own(&credentials.auth_command()).await?,
            None if is_tried => match self.try_out(credentials.auth_command(), &key).await? {
                Some(reply) => reply,
                None => return Err(Gone),
            },
            None => b"+OK\r\n".to_vec(),
            Some(_) => return Ok(Some(b"-ERR a transaction is open\r\n".to_vec())),
        };
        if reply.starts_with(b"-") {
            return Ok(Some(reply));
        }
        if let Some(own) = self.own.as_mut() {
            own.rekey(key.clone());
        }
        self.set_key(key);
        Ok(None)
    }

    async fn acl_command(&mut self, words: &[&[u8]]) -> Result<AccountTakes, Gone> {
        let AclOutcome { reply, gone } = self.acl_answer(words);
        self.answer(&reply);
        if let Some(forget) = self.account.as_ref().and_then(|account| account.accounts.outdated.take_gone()) {
            // Best-effort cleanup: no client can authenticate as a deleted user's mirror.
            drop(self.worker.router().service(self.key.db).call(forget));
        }
        if gone.iter().any(|name| **name == *self.user()) {
            self.flushed().await?;
            return Err(Gone);
        }
        Ok(AccountTakes::Done)
    }

    pub(super) fn acl_answer(&self, words: &[&[u8]]) -> AclOutcome {
        let Some(account) = &self.account else { return AclOutcome { reply: Vec::new(), gone: Vec::new() } };
        let rights = &account.rights;
        let asker = AclAsker { user: rights.user(), db: self.key.db, databases: rights.databases(), resp: self.resp() };
        let answered = account.accounts.acl(words, asker, self.card().id);
        if !answered.reply.starts_with(b"-") {
            self.notes_change_of_users(words);
        }
        answered
    }

    fn notes_change_of_users(&self, words: &[&[u8]]) {
        let Some(command) = words.get(1).map(|word| word.to_ascii_uppercase()) else { return };
        let users = match command.as_slice() {
            b"SETUSER" => words.get(2..3),
            b"DELUSER" => words.get(2..),
            b"LOAD" | b"SAVE" => Some(&[][..]),
            _ => return,
        };
        let users: Vec<Vec<u8>> = users.unwrap_or_default().iter().map(|name| name.to_vec()).collect();
        let (whom, by) = (users.join(&b' ').escape_ascii().to_string(), self.user().escape_ascii());
        let command = String::from_utf8_lossy(&command).into_owned();
        tracing::info!(user = whom, %by, client = self.card().id, addr = self.card().peer, "ACL {command}");
        self.has_done(&Deed::UsersChanged { command, users }, self.user());
    }

    /// Before `EXEC`, authorizes the queued commands again if permissions have changed. A command that is denied gets an error as its
    /// element, and the others run.
    async fn checks_what_was_queued(&mut self) -> Result<AccountTakes, Gone> {
        if !self.own.as_ref().is_some_and(|own| own.kept.as_ref().is_some_and(|kept| kept.is_stale())) {
            return Ok(AccountTakes::No);
        }
        self.drain().await?;
        let Some(own) = self.own.as_mut().filter(|own| own.talk.is_multi() && !own.talk.is_aborted()) else {
            return Ok(AccountTakes::No);
        };
        let queued = own.kept.as_mut().and_then(|kept| kept.take_queued());
        let judge = self.who_judges();
        let Some(queued) = queued else {
            return self.discards("permissions have changed and the transaction is too large to recheck");
        };
        // The upstream would still authorize the script with the old permissions.
        if self.is_mirrored() && queued.iter().any(|command| judge.leaves_to_upstream(command)) {
            return self.discards("permissions have changed since a script was queued");
        }
        let (mut db, databases) = (self.key.db, self.account.as_ref().map_or(0, |account| account.rights.databases()));
        let mut judged = |command: &[u8]| {
            let frame = super::step::whole(command)?;
            let verdict = judge.permits(command, frame, db);
            db = selected(&args(command).take(3).collect::<Vec<_>>(), databases).unwrap_or(db);
            Some(verdict)
        };
        let verdicts: Vec<_> = queued.iter().filter_map(|command| Some((command, judged(command)?))).collect();
        let Some(first) = verdicts.iter().find_map(|(_, verdict)| verdict.as_ref().err()) else {
            return Ok(AccountTakes::No);
        };
        let own = self.own.as_ref();
        // Requeuing would drop watched keys and lock key snapshots, and would turn replies back on for a client that has disabled them.
        if own.is_none_or(|own| own.talk.is_watching() || !own.talk.is_heard() || own.talk.snapshots().is_some()) {
            let why = first.at_exec.clone();
            return self.discards(&why);
        }
        self.queues_anew(verdicts).await?;
        Ok(AccountTakes::No)
    }

    fn discards(&mut self, why: &str) -> Result<AccountTakes, Gone> {
        if let Some(own) = self.own.as_mut() {
            let line = format!("-EXECABORT Transaction discarded because of: {why}\r\n");
            own.discard(line.into_bytes());
        }
        Ok(AccountTakes::Done)
    }

    /// Discards the transaction and queues it again, hiding the replies from the client.
    async fn queues_anew(&mut self, verdicts: Verdicts<'_>) -> Result<(), Gone> {
        if let Some(own) = self.own.as_mut() {
            own.talk.answers_no_more();
            own.discard(Vec::new());
            own.begin_transaction();
        }
        self.drain().await?;
        for (command, verdict) in verdicts {
            match verdict {
                Ok(frame) if command[frame.name.clone()].eq_ignore_ascii_case(b"acl") => {
                    if let Some(own) = self.own.as_mut() {
                        own.queue_acl(command);
                    }
                }
                Ok(frame) if self.queue_hiding_addresses(&command[frame.name.clone()], command) => {}
                Ok(frame) => {
                    self.forward_own(command, &frame).await?;
                }
                Err(refusal) => {
                    self.notes_refusal(&refusal, command);
                    if let Some(own) = self.own.as_mut() {
                        own.link.push(&marker());
                        own.talk.sent(Entry::Refused(format!("-{}\r\n", refusal.at_exec).into_bytes().into()));
                    }
                }
            }
        }
        self.drain().await?;
        if let Some(own) = self.own.as_mut() {
            own.talk.answers_again();
        }
        Ok(())
    }
}

/// Removes the credentials from a `HELLO` before it is forwarded, because they were checked locally.
fn without_credentials(words: &[&[u8]]) -> Vec<u8> {
    let mut kept: Vec<&[u8]> = words.iter().take(2).copied().collect();
    let mut rest = words.get(2..).unwrap_or_default();
    while let [option, more @ ..] = rest {
        rest = match more {
            [_, _, behind @ ..] if option.eq_ignore_ascii_case(b"auth") => behind,
            [name, behind @ ..] if option.eq_ignore_ascii_case(b"setname") => {
                kept.extend([*option, *name]);
                behind
            }
            // The upstream reports the invalid option. The remaining arguments are dropped.
            _ => {
                kept.push(option);
                break;
            }
        };
    }
    let mut out = Vec::new();
    encode_command(&kept, &mut out);
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_password_goes_upstream_with_hello() {
        for (said, sent) in [
            ("HELLO 3 AUTH u p", "HELLO 3"),
            ("HELLO 3 AUTH u p SETNAME n", "HELLO 3 SETNAME n"),
            ("HELLO 3 SETNAME n auth u p", "HELLO 3 SETNAME n"),
            ("HELLO 3 AUTH u p AUTH v", "HELLO 3 AUTH"),
            ("HELLO 3 AUTH u p NOPE x", "HELLO 3 NOPE"),
        ] {
            let words: Vec<&[u8]> = said.split(' ').map(str::as_bytes).collect();
            let command = without_credentials(&words);
            let told: Vec<_> = args(&command).map(String::from_utf8_lossy).collect();
            assert_eq!(told.join(" "), sent);
        }
    }
}
