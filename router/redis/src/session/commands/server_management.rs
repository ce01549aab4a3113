//! Redis's commands for server management, such as `BGSAVE` and `REPLICAOF`. Most of them have nothing to do here, and say so.
//!
//! - Every answered write is on the disks of a majority. So `BGSAVE` and `LASTSAVE` are about the restore points of backups.
//! - Every node is a master. The cluster places replicas by itself, and no Redis can follow it.

use super::info::REDIS_VERSION;
use super::{help, integer};
use crate::session::Session;
use crate::session::jobs::rdb_sync::NO_STREAM;
use bytes::Bytes;
use rangekv_model_redis::error::CommandError;
use rangekv_model_redis::layout::keys::DatabaseLayout;
use rangekv_model_redis::number;
use rangekv_model_redis::reply::{self, ReplyWriter};
use rangekv_model_redis::table::action::ServerCommand;
use rangekv_model_redis::table::modules;
use rangekv_model_redis::table::spec::CommandSpec;

const MODULE_HELP: &[&str] = &[
    "LIST",
    "    Answers the modules of Redis whose commands are built in.",
    "LOAD, LOADEX, UNLOAD",
    "    Refused: modules are built in.",
];

/// Some clients insist that `ROLE` tells sentinels from masters, which share a port here. They log in to sentinels as this user.
const SENTINEL_USER: &str = "sentinel";

const NO_BACKUP: &str = "has nowhere to save to. All answered writes are on disk. For restore points, start the nodes with \
                         --backup-to, or run `rangekv backup create`";

pub(super) const KEEPS_NOTHING: &str = "is not possible: this throwaway node keeps nothing on disk";

impl Session {
    pub(crate) fn server_command(
        &mut self,
        action: ServerCommand,
        spec: &CommandSpec,
        args: &[Bytes],
    ) -> Result<Bytes, Bytes> {
        let refused = |why: &str| {
            let name = spec.name.to_ascii_uppercase();
            Err(reply::error(&format!("ERR {name} {why}")))
        };
        let is = |at: usize, word: &[u8]| args[at].eq_ignore_ascii_case(word);
        let (node, is_throwaway) = (&self.frontend.node, self.frontend.config.is_throwaway);
        match action {
            ServerCommand::BgSave | ServerCommand::BgRewriteAof if is_throwaway => {
                refused(KEEPS_NOTHING)
            }
            ServerCommand::BgSave => match args.len() {
                2 if !is(1, b"schedule") => Err(CommandError::Syntax.to_reply()),
                3.. => Err(CommandError::Syntax.to_reply()),
                _ if node.ask_for_restore_point() => Ok(reply::simple("Background saving started")),
                _ => refused(NO_BACKUP),
            },
            ServerCommand::BgRewriteAof => Ok(reply::simple(
                "Background append only file rewriting started",
            )),
            ServerCommand::LastSave => Ok(reply::int((node.restore_point_ms() / 1_000) as i64)),
            ServerCommand::Role if self.login.user.name == SENTINEL_USER => {
                let names = self.frontend.master_names();
                let mut reply = ReplyWriter::new(self.state.protocol);
                reply.array(2).bulk(b"sentinel").bulks(names);
                Ok(reply.finish())
            }
            ServerCommand::Role => Ok(self.role()),
            ServerCommand::ReplicaOf if is(1, b"no") && is(2, b"one") => Ok(reply::ok()),
            ServerCommand::ReplicaOf => match number::parse_int(&args[2]) {
                Some(0..=65535) => refused(
                    "is not supported: every node takes writes, and the cluster places replicas by itself",
                ),
                _ => Err(reply::error("ERR Invalid master port")),
            },
            ServerCommand::Failover if args.len() == 2 && is(1, b"abort") => {
                Err(reply::error("ERR No failover in progress."))
            }
            ServerCommand::Failover => refused(
                "is not supported: ranges have leaders of their own. CLUSTER FAILOVER makes the store that is asked their leader",
            ),
            ServerCommand::Psync => refused(NO_STREAM),
            ServerCommand::ReplConf => self.state.snapshot.configure(args),
            ServerCommand::SwapDb => swap(self.state.db.layout, &args[1], &args[2]),
            ServerCommand::Module => match &args[1].to_ascii_lowercase()[..] {
                b"list" => {
                    let mut reply = ReplyWriter::new(self.state.protocol);
                    modules::list(&mut reply);
                    Ok(reply.finish())
                }
                b"help" => Ok(help(self.state.protocol, "MODULE", MODULE_HELP)),
                _ => refused(
                    "can't load or unload anything: search and JSON are built in, and there are no other modules",
                ),
            },
            ServerCommand::Lolwut => self.lolwut(args),
        }
    }

    /// Draws ranges that are split again and again, and answers the version. Any arguments are taken, as in Redis, except
    /// that a version must be a number.
    fn lolwut(&self, args: &[Bytes]) -> Result<Bytes, Bytes> {
        if let [_, word, version, ..] = args
            && word.eq_ignore_ascii_case(b"version")
        {
            integer(version)?;
        }
        const WIDTH: usize = 64;
        let mut picture = String::new();
        for depth in 0..6 {
            let range = format!("|{}", "-".repeat((WIDTH >> depth) - 1));
            picture.push_str(&(range.repeat(1 << depth) + "|\n"));
        }
        picture.push_str(&format!("\nRedis ver. {REDIS_VERSION}\n"));
        Ok(self.text(&picture))
    }
}

fn swap(layout: DatabaseLayout, first: &[u8], second: &[u8]) -> Result<Bytes, Bytes> {
    let index = |arg: &[u8], which: &str| {
        let index = number::parse_int(arg).filter(|index| i32::try_from(*index).is_ok());
        index.ok_or_else(|| reply::error(&format!("ERR invalid {which} DB index")))
    };
    let (first, second) = (index(first, "first")?, index(second, "second")?);
    let exists = |index: i64| layout.database(index).is_some();
    if !exists(first) || !exists(second) {
        return Err(CommandError::DatabaseOutOfRange.to_reply());
    }
    if first == second {
        return Ok(reply::ok());
    }
    Err(reply::error(
        "ERR SWAPDB is not supported: the keys of two databases lie in many ranges, and can't change places in one step. \
         MOVE and RENAME move single keys",
    ))
}
