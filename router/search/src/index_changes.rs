//! The commands that change indexes, and the deletion of documents by `FT.DROPINDEX DD`.

use crate::fan_out::{ask, ask_all};
use crate::{Result, RunningSearch, SearchError, SearchNode, reserve};
use bytes::Bytes;
use rangekv_model_redis::acl::AclRights;
use rangekv_model_redis::command_codec::{RespVersion, encode_command};
use rangekv_model_redis::layout::keys;
use rangekv_model_redis::range_answer::RangeAnswer;
use rangekv_model_redis::reply;
use rangekv_model_search::args::ArgParser;
use rangekv_model_search::schema::{DocumentAccess, FtCreateOptions};
use rangekv_model_search::user_key;
use rangekv_model_search::wire::{Entry, RangeTask, Request, Response};
use rangekv_proto::EvaluatorId;
use rangekv_router::client::ClusterClient;
use rangekv_router::dispatch::RangeCommand;

/// `DD` deletes so many keys with one command.
const DELETED_AT_ONCE: usize = 500;

const MAY_BE_OLDER: &str = "ERR DD is refused: FT.ALTER with SKIPINITIALSCAN has changed what the FILTER reads, and DD would also delete older keys. \
    Delete the keys yourself, or drop the index without DD";

impl<C: SearchNode> RunningSearch<'_, C> {
    /// Has the catalog's range check and carry out the command in `args`.
    pub(crate) async fn change(&self, args: &[Bytes], expected: Option<Entry>) -> Result<Bytes> {
        let mut request = Request::to_catalog(RangeTask::Change, self.command.db, args);
        let rights = self.command.rights.as_ref();
        request.rules = rights.map_or_default(AclRights::rules);
        request.expected = expected;
        let mut changed = ask(self.cluster, &request).await?;
        if let Some(marking) = changed.marking.take() {
            let mut pages = self.request(RangeTask::Mark, &args[2..], &[]);
            pages.marking = Some(marking.clone());
            // A page with an unknown outcome must fail the command: it might take effect after the index has appeared.
            ask_all(self.cluster, pages, |_| Ok(())).await?;
            request.marking = Some(marking);
            changed = ask(self.cluster, &request).await?;
        }
        self.coordinator.definitions.clear();
        for entry in changed.entries {
            // The index exists whether this works or not. A range that has not heard of it builds its shard at the first search.
            let request = self.request(RangeTask::Prepare, &entry.definition, &[]);
            drop(ask_all(self.cluster, request, |_| Ok(())).await);
        }
        Ok(reply::ok())
    }

    /// `FT.DROPINDEX index [DD]`. The index is dropped last, so that the command can be repeated after a failure.
    pub(crate) async fn drop_index(&self) -> Result<Bytes> {
        let args = &self.command.args;
        let mut options = ArgParser(&args[2..]);
        let deletes = options.take("DD");
        // Older versions of redis-py send an empty argument in the place of DD.
        options.take("");
        options.end()?;
        if !deletes {
            return self.change(args, None).await;
        }
        let entry = self.entry().await?;
        self.authorize(&entry.definition, DocumentAccess::Delete)?;
        self.delete_documents(&entry).await?;
        // An alias may have moved meanwhile.
        let by_name = [args[0].clone(), entry.name.clone()];
        self.change(&by_name, Some(entry)).await
    }

    async fn delete_documents(&self, entry: &Entry) -> Result<()> {
        let db = self.command.db;
        let skips_initial_scan = self.attempt(|| {
            FtCreateOptions::parse(&entry.definition).map(|it| it.skips_initial_scan)
        })?;
        let all = ["FT.AGGREGATE".into(), entry.name.clone(), "*".into()];
        let request = self.request(RangeTask::Search, &entry.definition, &all);
        let (mut pages, memory, mut bytes) = (Vec::new(), self.cluster.reservation(), 0);
        let take = |response: Response| {
            if skips_initial_scan && !response.hits.is_empty() {
                return Err(MAY_BE_OLDER.to_owned().into());
            }
            let names = Vec::from_iter(response.hits.iter().map(|hit| user_key(&hit.key)));
            bytes += size_of_val(&names[..]) + names.iter().map(Bytes::len).sum::<usize>();
            pages.extend(names.chunks(DELETED_AT_ONCE).map(<[Bytes]>::to_vec));
            Ok(reserve(&memory, bytes)?)
        };
        ask_all(self.cluster, request, take).await?;
        // Otherwise some of the keys may have been written for a new index with the same name.
        self.entry_named(&entry.name).await?.confirm(entry)?;
        while let Some(mut names) = pages.pop() {
            let delete = [&["DEL".into()], &names[..]].concat();
            let command = encode_command(RespVersion::Resp2, db, &delete);
            let first = keys::record_key(db, &names[0]);
            let command = RangeCommand::at(first, EvaluatorId::REDIS, false, command);
            let deleted = self.cluster.client().command(command).await;
            match RangeAnswer::decode(deleted.map_err(SearchError::Cluster)?) {
                // The range was split meanwhile.
                RangeAnswer::NeedsOtherRanges if names.len() > 1 => {
                    pages.extend([names.split_off(names.len() / 2), names])
                }
                RangeAnswer::Done(reply) if reply.starts_with(b":") => {}
                other => return Err(SearchError::Reply(other.into_reply().1)),
            }
        }
        Ok(())
    }
}
