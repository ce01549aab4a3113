//! Checks a user's rights to an index. Those for a change are checked by the catalog's range.
//!
//! Invariant: ranges don't filter by key, so a definition is sent to them only after [`RunningSearch::authorize`], also if it is a guess.

use crate::cursors::CURSORS_MAX;
use crate::{Result, RunningSearch, SearchNode, catalog};
use bytes::Bytes;
use rangekv_model_redis::reply::ReplyWriter;
use rangekv_model_search::no_index;
use rangekv_model_search::replies::CursorCounts;
use rangekv_model_search::schema::{DocumentAccess, FtCreateOptions, authorize};
use rangekv_model_search::wire::Entry;

impl<C: SearchNode> RunningSearch<'_, C> {
    pub(crate) fn authorize(&self, definition: &[Bytes], access: DocumentAccess) -> Result<()> {
        self.attempt(|| authorize(self.command.rights.as_ref(), definition, access))
    }

    /// The index that the command names, if its user may read it.
    pub(crate) async fn entry(&self) -> Result<Entry> {
        self.entry_named(&self.command.args[1]).await
    }

    pub(crate) async fn entry_named(&self, name: &Bytes) -> Result<Entry> {
        let mut found = catalog(self.cluster, self.command.db, std::slice::from_ref(name)).await?;
        let entry = found.pop().ok_or_else(|| no_index(name))?;
        self.authorize(&entry.definition, DocumentAccess::Read)?;
        Ok(entry)
    }

    /// `FT._LIST`: the indexes that the user may read.
    pub(crate) async fn index_names(&self) -> Result<Bytes> {
        let entries = catalog(self.cluster, self.command.db, &[]).await?;
        self.attempt(|| {
            let restricted = self.command.rights.as_ref().filter(|it| !it.read_all());
            let mut names = Vec::new();
            for entry in &entries {
                let options = FtCreateOptions::parse(&entry.definition)?;
                if restricted.is_none_or(|it| options.allow(it, DocumentAccess::Read)) {
                    names.push(&entry.name);
                }
            }
            let mut reply = ReplyWriter::new(self.command.protocol);
            reply.set(names.len());
            names.into_iter().for_each(|name| _ = reply.bulk(name));
            Ok(reply.finish())
        })
    }

    /// The cursors of this node and of an index. Whether another index has a cursor left depends on its keys, so not every user is told.
    pub(crate) fn cursor_counts(&self, index: &Bytes) -> CursorCounts {
        let cursors = &self.coordinator.cursors;
        let (all, own) = cursors.counts(self.command.db.number, index);
        let rights = self.command.rights.as_ref();
        let sees_all = rights.is_none_or(|it| it.read_all() && !it.are_confined());
        let (all, max) = (if sees_all { all } else { own }, CURSORS_MAX);
        CursorCounts { all, own, max }
    }
}
