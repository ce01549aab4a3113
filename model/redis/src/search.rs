//! A command `FT.*` on its way from a session to the crate `router/search`, which carries it out.

use crate::acl::AclRights;
use crate::command_codec::RespVersion;
use crate::layout::keys::Database;
use crate::table::action::SearchCommand;
use bytes::Bytes;

/// An `FT.*` command with its arguments, and the client's database, protocol and rights.
#[derive(Clone, Debug)]
pub struct SearchInvocation {
    /// Which one it is.
    pub name: SearchCommand,
    /// The arguments, beginning with the name. Their number fits the command's arity.
    pub args: Vec<Bytes>,
    /// The connection's database.
    pub db: Database,
    /// The version of the reply.
    pub protocol: RespVersion,
    /// Its user's rights; `None` = the user may do everything.
    pub rights: Option<AclRights>,
}
