//! The command line of `rangekv ctl key`.

use clap::{Args, Subcommand};
use rand::distr::{Alphanumeric, SampleString};
use rangekv_node::admin::wire::CtlCommand;
use rangekv_router_dynamo::access::Grant;

/// See [`CtlSubcommand::Key`](super::args::CtlSubcommand::Key).
#[derive(Subcommand, Clone, Debug)]
pub enum KeyCommand {
    /// List the keys with their ids and permissions. Secrets and keys of --dynamo-credentials-file are left out
    List,
    /// Make a key, and print it once, as a profile for ~/.aws/credentials. From the first key on, all requests must be
    /// signed
    Create {
        /// Errors and the audit log call the key by this name
        name: String,
        #[command(flatten)]
        grants: KeyPermissionArgs,
    },
    /// Replace the permissions of a key, at once and on every store
    Set {
        /// Name or id of the key
        key: String,
        #[command(flatten)]
        grants: KeyPermissionArgs,
    },
    /// Delete a key, at once and on every store
    Delete {
        /// Name or id of the key
        key: String,
        /// Delete even the last key. Signatures are then no longer verified
        #[arg(long)]
        open: bool,
    },
}

/// What a key may do.
#[derive(Args, Clone, Debug)]
pub struct KeyPermissionArgs {
    /// A permission, such as read,write:orders or 'all:*'; may be repeated.
    ///
    /// ACTIONS are read, write, manage, backup, all, or IAM's names, such as GetItem and PartiQLSelect. TABLE is a name, or the
    /// beginning of names and a *. It includes the indexes and the stream. TABLE/index/INDEX is only that index.
    #[arg(long, required = true, value_name = "ACTIONS:TABLE")]
    allow: Vec<Grant>,
}

impl KeyCommand {
    /// What to ask the cluster.
    pub fn command(self) -> CtlCommand {
        let texts = |grants: KeyPermissionArgs| grants.allow.iter().map(Grant::to_string).collect();
        match self {
            Self::List => CtlCommand::KeyList,
            Self::Create { name, grants } => CtlCommand::KeyCreate {
                id: new_id(),
                name,
                allow: texts(grants),
            },
            Self::Set { key, grants } => CtlCommand::KeySet {
                key,
                allow: texts(grants),
            },
            Self::Delete { key, open } => CtlCommand::KeyDelete { key, open },
        }
    }
}

/// A random id for a key: 20 capitals and digits, as AWS's ids have.
fn new_id() -> String {
    let random = Alphanumeric.sample_string(&mut rand::rng(), 17);
    format!("RKV{}", random.to_uppercase())
}
