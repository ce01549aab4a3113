//! Which user a connection has: `AUTH`, and what happens when the [users](crate::users) change.
//!
//! Invariants:
//! - A command or message is handled by the latest users of this node. The connection compares one number before each.
//! - **closed-until-confirmed**: until the node's users are confirmed, nobody logs in, and only commands that neither
//!   touch data nor change the node are answered. Other commands wait.
//! - **credentials-are-leased**: the same holds while the [lease](MetadataLease) on the users has ended, unless they restrict nobody.
//! - **late-logins-are-provisional**: a login at a time for which the users were never shown to be current is repeated with
//!   the next users. If these refuse it, the connection ends. Any other login outlasts its password, as in Redis.

use crate::session::{RedisFrontend, Session, router_error};
use crate::users::{DEFAULT, MetadataLease, PasswordHash, User, Users};
use bytes::Bytes;
use rangekv_model_redis::error::CommandError;
use rangekv_model_redis::reply;
use rangekv_model_redis::table::spec::CommandSpec;
use rangekv_model_redis::table::subcommands;
use rangekv_proto::UserNameHash;
use rangekv_router::retry::RouterError;
use rangekv_router::stores::StoreSender;
use std::sync::Arc;
use std::sync::atomic::Ordering;

const NO_PASSWORD: &str = "ERR AUTH <password> called without any password configured for the \
                           default user. Are you sure your configuration is correct?";
const WRONG_PASSWORD: &str = "WRONGPASS invalid username-password pair or user is disabled.";

/// After a command has waited for the users in vain, the commands behind it fail at once for so many milliseconds.
const GIVEN_UP_MS: u64 = 100;

/// The user of a connection, and whether it has authenticated.
pub(crate) struct LoginState {
    /// The frontend's number of `users`.
    generation: u64,
    pub users: Arc<Users>,
    pub user: Arc<User>,
    /// Of `user`.
    pub tag: UserNameHash,
    /// The client has given a password, or none was needed when it connected.
    pub is_logged_in: bool,
    /// When it logged in, and with which password.
    logged_in_ms: u64,
    password: Option<PasswordHash>,
    /// The time of the latest command.
    pub now_ms: u64,
    /// The client must log in first.
    is_unauthenticated: bool,
    /// Nothing needs to be checked.
    pub is_free: bool,
    /// Commands below this number were checked by rights that have changed since.
    pub outdated_below: u64,
    /// Commands below this number were sent as another user.
    pub earlier_user_below: u64,
    /// Number of the last command that changes users.
    pub changing: Option<u64>,
    /// Until when the connection waits for confirmed users, and takes in nothing.
    pub waits_until_ms: Option<u64>,
    /// The command that waits; empty if it has not arrived as a whole.
    held: Vec<Bytes>,
    gave_up_ms: Option<u64>,
}

impl LoginState {
    pub fn new(frontend: &RedisFrontend, client_id: u64, now_ms: u64) -> Self {
        let generation = frontend.users_generation.load(Ordering::Acquire);
        let users = frontend.users();
        let mut login = LoginState {
            generation,
            user: users.default_user().clone(),
            tag: UserNameHash::default(),
            users,
            is_logged_in: false,
            logged_in_ms: now_ms,
            password: None,
            now_ms,
            is_unauthenticated: true,
            is_free: false,
            outdated_below: 0,
            earlier_user_below: 0,
            changing: None,
            waits_until_ms: None,
            held: Vec::new(),
            gave_up_ms: None,
        };
        login.set(login.user.clone(), login.users.are_open());
        frontend.pubsub.confined.set(client_id, &login.user);
        login
    }

    /// Whether the login, which `before` had allowed so far, holds for `user` (late-logins-are-provisional).
    fn holds(&self, before: &Users, user: &User) -> bool {
        let is_accepted = match &self.password {
            Some(password) => user.accepts(password),
            None => self.users.are_open(),
        };
        !self.is_logged_in || is_accepted || self.logged_in_ms < before.lease().current_until_ms
    }

    fn set(&mut self, user: Arc<User>, is_logged_in: bool) {
        self.is_unauthenticated = !is_logged_in && !self.users.are_open();
        self.is_free =
            self.users.are_confirmed && !self.is_unauthenticated && user.rights.allow_everything();
        self.tag = UserNameHash::of(&user.name);
        (self.user, self.is_logged_in) = (user, is_logged_in);
    }
}

impl RedisFrontend {
    /// The users that connections are checked by.
    pub fn users(&self) -> Arc<Users> {
        self.users.lock().clone()
    }

    /// Replaces the users. Every command that is read after this call is checked by the new ones.
    pub fn set_users(&self, mut users: Users) {
        users.keep_limiters(&self.users());
        self.clients.usages.keep_users(&users);
        let mut latest = self.users.lock();
        users.set_lease(latest.lease());
        *latest = Arc::new(users);
        drop(latest);
        self.users_generation.fetch_add(1, Ordering::Release);
        self.wake_clients();
    }

    /// Gives the users, and those that replace them, a new lease. Until the first call their lease has no end.
    pub fn renew_users(&self, lease: MetadataLease, now_ms: u64) {
        let users = self.users.lock();
        // A connection may have read the clock after the caller.
        let were_usable = users.are_usable(now_ms + 1_000);
        users.set_lease(lease);
        drop(users);
        if !were_usable {
            self.wake_clients();
        }
    }

    fn wake_clients(&self) {
        for client in self.clients.all() {
            client.control.wake();
        }
    }
}

impl Session {
    /// Whether the client must log in before it is served.
    pub fn is_unauthenticated(&self) -> bool {
        self.login.is_unauthenticated
    }

    /// Takes in the frontend's users if they have changed.
    #[inline]
    pub(crate) fn follow_users(&mut self) {
        let generation = self.frontend.users_generation.load(Ordering::Acquire);
        if generation != self.login.generation {
            self.login.generation = generation;
            self.users_changed();
        }
    }

    #[cold]
    fn users_changed(&mut self) {
        let before = std::mem::replace(&mut self.login.users, self.frontend.users());
        if !before.are_confirmed {
            return self.log_out();
        }
        let old = self.login.user.clone();
        let is_same = |new: &&Arc<User>| new.incarnation == old.incarnation;
        let new = self.login.users.get(&old.name).filter(is_same).cloned();
        let new = new.filter(|new| self.login.holds(&before, new));
        let is_revoked = new.is_none();
        let new = new.unwrap_or_else(|| Arc::new(User::new(&old.name, old.incarnation)));
        let has_changed = new.rights != old.rights;
        if has_changed || self.pipeline.first() < self.login.earlier_user_below {
            self.login.outdated_below = self.pipeline.next_number();
        }
        self.set_user(new, self.login.is_logged_in);
        if is_revoked || !self.may_listen() {
            // A client that has done this to itself still gets the reply.
            self.ending.is_cut |= self.login.changing != Some(self.pipeline.first());
            self.revoke();
        }
        self.filter_messages();
    }

    /// Filters messages by the current user. It follows `revoke`, because a user without any rights is not confined.
    fn filter_messages(&self) {
        let confined = &self.frontend.pubsub.confined;
        confined.set(self.client.id, &self.login.user);
    }

    fn set_user(&mut self, user: Arc<User>, is_logged_in: bool) {
        let rights = &user.rights;
        let reads_all = rights.read_all() && !rights.are_confined();
        if self.tracking.is_on() && *rights != self.login.user.rights && !reads_all {
            // Its cache may have keys of whose changes it won't hear any more.
            self.client.leave_change(None);
        }
        self.login.set(user, is_logged_in);
        self.follow_limit();
    }

    /// `AUTH [user] password`.
    pub(crate) fn auth(&mut self, args: &[Bytes]) -> Result<Bytes, Bytes> {
        let needs_none = self.login.users.default_user().takes_any_password;
        match args {
            [_, _] if needs_none => return Err(reply::error(NO_PASSWORD)),
            [command, password] => self.log_in(command, DEFAULT, password)?,
            [command, name, password] => self.log_in(command, name, password)?,
            _ => return Err(CommandError::Syntax.to_reply()),
        }
        Ok(reply::ok())
    }

    /// `by` is the name of the command. The error is the reply. The connection then keeps its user.
    pub(crate) fn log_in(&mut self, by: &[u8], name: &[u8], password: &[u8]) -> Result<(), Bytes> {
        let password = PasswordHash::of(password);
        let user = self.login.users.get(name);
        let Some(user) = user.filter(|user| user.accepts(&password)) else {
            self.note_wrong_password(by, name);
            return Err(reply::error(WRONG_PASSWORD));
        };
        self.change_user(user.clone(), true, Some(password));
        Ok(())
    }

    /// Gives the connection the user of a new one.
    pub(crate) fn log_out(&mut self) {
        let users = &self.login.users;
        self.change_user(users.default_user().clone(), users.are_open(), None);
    }

    fn change_user(&mut self, user: Arc<User>, is_logged_in: bool, password: Option<PasswordHash>) {
        (self.login.logged_in_ms, self.login.password) = (self.login.now_ms, password);
        if self.login.user.name != DEFAULT {
            self.frontend.clients.usages.collect(&self.client);
        }
        self.client.seen.lock().user = user.name.clone();
        self.login.earlier_user_below = self.pipeline.next_number();
        self.set_user(user, is_logged_in);
        if !self.may_listen() {
            self.revoke();
        }
        self.filter_messages();
    }

    /// Keeps a command back until the users are confirmed. Returns whether it does.
    #[cold]
    pub(crate) fn hold(&mut self, spec: &CommandSpec, args: &mut Vec<Bytes>, now_ms: u64) -> bool {
        let waits = !is_harmless(spec, args) && self.await_users(now_ms);
        if waits {
            self.login.held = std::mem::take(args);
        }
        waits
    }

    /// Takes in nothing more until the users are confirmed. Returns whether the connection waits.
    pub(crate) fn await_users(&mut self, now_ms: u64) -> bool {
        let login = &mut self.login;
        let has_given_up = login.gave_up_ms.is_some_and(|at| now_ms < at + GIVEN_UP_MS);
        let waits = !login.users.are_usable(now_ms) && !has_given_up;
        login.waits_until_ms = waits.then_some(now_ms + self.frontend.config.deadline_ms);
        waits
    }

    /// Ends the wait if the users are confirmed or the time is over.
    pub(crate) fn resume(&mut self, now_ms: u64, stores: &dyn StoreSender) {
        let login = &mut self.login;
        let is_over = |until_ms: &mut u64| login.users.are_usable(now_ms) || *until_ms <= now_ms;
        if login.waits_until_ms.take_if(is_over).is_none() {
            return;
        }
        login.gave_up_ms = Some(now_ms);
        let mut args = std::mem::take(&mut login.held);
        if !args.is_empty() {
            self.execute(&mut args, now_ms, stores);
        }
    }

    /// The error for a command that needs confirmed users while there are none.
    pub(crate) fn unconfirmed(&self, spec: &CommandSpec, args: &[Bytes]) -> Option<Bytes> {
        if self.login.users.are_usable(self.login.now_ms) || is_harmless(spec, args) {
            return None;
        }
        let why = if self.login.users.are_confirmed {
            "this node reaches too few others to know that its users are current"
        } else {
            "this node has just started, and has not yet reached a majority to learn the users"
        };
        Some(router_error(&RouterError::Unavailable(why.into())))
    }
}

/// Whether the command may be checked by the users that the node knew before it started.
fn is_harmless(spec: &CommandSpec, args: &[Bytes]) -> bool {
    match subcommands::named(spec, args).map_or(spec.name, |sub| sub.name) {
        "ping" | "echo" | "time" | "info" | "select" | "quit" | "reset" | "readonly" => true,
        "client|id" | "client|setinfo" | "client|setname" => true,
        "cluster|info" | "cluster|myid" | "cluster|nodes" | "cluster|shards" | "cluster|slots" => {
            true
        }
        "hello" => !args.iter().any(|arg| arg.eq_ignore_ascii_case(b"auth")),
        _ => spec.name == "command",
    }
}
