//! Moves databases 1 to 15 out of the slots of database 0 while they serve. `docs/design/databases.md` has the design.
//!
//! It is a backup and a restore in one: pages and log entries of the old records are loaded under their new keys.
//!
//! Invariants:
//! - copy-equals-cut: after a step, the copy equals the old records at that step's cut, outside the spans that are unread.
//! - frozen-everywhere: the last cut is taken after each store has the freeze on its disk. So no leader begins another write.
//! - quiet-at-last-cut: at that cut no leader has a write to the old records under way. So the copy lacks none.
//! - switched-for-good: the record's phase never goes back from `Switched` ([`set_restore`](crate::closed::set_restore)).

use crate::closed::{scope_of_databases, MIGRATION};
use crate::pb::load::Kind;
use crate::pb::{answer, question, Describe, Led, Scope, Span};
use crate::replay::Changes;
use crate::restore::{Loader, Site};
use crate::spans::{intersection, span, Spans};
use crate::tailer::cut::{self, descriptor, Cut};
use crate::tailer::entries::{self, Logs, WriteSink};
use crate::tailer::{self, BARRIER_MAX_US};
use crate::writes::Write;
use crate::Error;
use futures::future::{join_all, select, Either};
use rangekv_model::database::{Database, Layout, DATABASES_DEFAULT};
use rangekv_proto::migration::Phase;
use rangekv_proto::StoreId;
use rangekv_router::client::each_range;
use rangekv_store::bugs::{self, Bug};

/// A step reads pages for so long, µs. A step that is quicker has caught up.
const STEP_US: u64 = 1_000_000;

/// Pages are loaded, and a store sends entries, so many bytes at a time.
const BATCH_BYTES: u64 = 2 << 20;

/// The pause before a step without pages, µs.
const PAUSE_US: u64 = 100_000;

/// Stores have this long to confirm a phase, and writes that are under way to end, µs.
const WAIT_MAX_US: u64 = 2_000_000;

/// The time between two tries to switch begins at the first of these, and doubles up to the second, µs. Clients wait during each try.
const RETRY_US: [u64; 2] = [4_000_000, 600_000_000];

/// What a migration needs of the node that runs it.
pub trait MigrationHost {
    /// Fails, with the reason, while a store has too little disk space for more copies.
    fn check_disks(&self) -> futures::future::LocalBoxFuture<'_, Result<(), String>>;

    /// So many bytes are copied.
    fn copied(&self, bytes: u64);
}

/// The old records of the databases that move, or their copies.
fn scope(is_interleaved: bool) -> Scope {
    Scope {
        is_interleaved: Some(is_interleaved),
        ..scope_of_databases((1..DATABASES_DEFAULT).collect())
    }
}

fn old_span() -> Span {
    let all = Layout::Interleaved.span();
    span(all.start, all.end)
}

/// Takes the migration over, and carries it out. Before the switch, a new attempt copies everything again.
pub async fn run(site: Site<'_>, host: &dyn MigrationHost) -> Result<(), Error> {
    let mut record = site.record(MIGRATION).await?.unwrap_or_default();
    if record.migration() < Phase::Switched {
        record.set_migration(Phase::Copying);
        record.scope = Some(scope(false));
    }
    let mut migration = Migration {
        site,
        loader: Loader::take_over(site, MIGRATION, record).await?,
        cut: Cut::default(),
        unread: Spans::default(),
        copied_bytes: 0,
    };
    if migration.loader.record.migration() < Phase::Switched {
        migration.copy_and_freeze(host).await?;
        migration.loader.record.scope = Some(scope(true));
        migration.enter(Phase::Switched, None).await?;
    }
    migration.loader.clear(&scope(true), [old_span()]).await?;
    migration.loader.open().await
}

struct Migration<'a> {
    site: Site<'a>,
    loader: Loader<'a>,
    /// The ranges of the old records at the last cut whose entries are all copied.
    cut: Cut,
    /// The old records whose pages the copy lacks.
    unread: Spans,
    copied_bytes: u64,
}

impl Migration<'_> {
    /// Ends when the old records are frozen, and the copy equals them.
    async fn copy_and_freeze(&mut self, host: &dyn MigrationHost) -> Result<(), Error> {
        let world = self.site.world;
        let (mut due_us, mut retry_us) = (0, RETRY_US[0]);
        loop {
            let began_us = world.now_us();
            let tried = async {
                // The entries are followed without pages, too. Otherwise all would have to be read again.
                let pages = self.copy_pages(host, began_us + STEP_US).await;
                self.copy_entries_to(self.take_cut().await?).await?;
                pages?;
                let now_us = world.now_us();
                if !self.unread.is_empty() || now_us > began_us + STEP_US || now_us < due_us {
                    return Ok(false);
                }
                // No client waits for a switch that an absent store would prevent.
                self.confirm().await?;
                (due_us, retry_us) = (now_us + retry_us, RETRY_US[1].min(2 * retry_us));
                self.freeze().await.map(|()| true)
            };
            let trouble = match tried.await {
                Ok(true) => return Ok(()),
                Ok(false) => None,
                Err(error) if error.is_passing() => Some(error.to_string()),
                Err(error) => return Err(error),
            };
            // This ends a pause.
            let record = &self.loader.record;
            let is_news =
                began_us >= due_us && trouble.as_deref().unwrap_or_default() != record.what;
            if is_news || record.migration() != Phase::Copying {
                self.enter(Phase::Copying, trouble).await?;
            }
            world
                .sleep((began_us + STEP_US).saturating_sub(world.now_us()))
                .await;
        }
    }

    /// Pauses the doors, so that no client meets the freeze. Then freezes the old records, and copies their last changes.
    async fn freeze(&mut self) -> Result<(), Error> {
        self.enter(Phase::Paused, None).await?;
        self.drain().await?;
        self.enter(Phase::Frozen, None).await?;
        let confirmed = self.confirm().await?;
        if !bugs::active(Bug::LastChangesNotMigrated) {
            self.drain().await?;
        }
        // frozen-everywhere
        let mut replicas = self
            .cut
            .ranges
            .iter()
            .flat_map(|it| descriptor(it).replicas);
        match replicas.find(|it| !confirmed.contains(&it.store)) {
            Some(new) => Err(Error::Cluster(format!(
                "store {} has just joined",
                new.store
            ))),
            None => Ok(()),
        }
    }

    async fn enter(&mut self, phase: Phase, trouble: Option<String>) -> Result<(), Error> {
        self.loader.record.set_migration(phase);
        self.loader.record.what = trouble.unwrap_or_default();
        self.loader.note().await
    }

    async fn stores(&self) -> Result<Vec<StoreId>, Error> {
        let stores = tailer::describe(self.site.destination).await?.stores;
        Ok(stores.iter().map(|it| StoreId(it.store)).collect())
    }

    /// Fails unless each store has the present record on its disk. Returns the stores.
    async fn confirm(&self) -> Result<Vec<StoreId>, Error> {
        let (site, stores) = (self.site, self.stores().await?);
        let confirm = |&store| async move {
            let asked = site
                .destination
                .ask(store, question::Kind::Describe(Describe {}));
            match select(asked, site.world.sleep(WAIT_MAX_US)).await {
                Either::Left((Ok(answer::Kind::Description(it)), _))
                    if it.restores.get(MIGRATION) == Some(&self.loader.record) =>
                {
                    Ok(store)
                }
                _ => Err(Error::Cluster(format!(
                    "store {store} does not answer: start it, or remove it"
                ))),
            }
        };
        join_all(stores.iter().map(confirm))
            .await
            .into_iter()
            .collect()
    }

    /// Copies entries up to a cut at which no write to the old records is under way (quiet-at-last-cut).
    async fn drain(&mut self) -> Result<(), Error> {
        let until_us = self.site.world.now_us() + WAIT_MAX_US;
        loop {
            self.site.world.sleep(PAUSE_US).await;
            let why = match self.take_cut().await {
                Err(error) => error.to_string(),
                Ok(cut) => {
                    self.copy_entries_to(cut).await?;
                    if !self.unread.is_empty() {
                        return Err(Error::Cluster("a range must be read again".into()));
                    }
                    let mut ranges = self.cut.ranges.iter();
                    match ranges
                        .find(|it| it.writes_interleaved && !bugs::active(Bug::MigratedBeforeQuiet))
                    {
                        Some(led) => {
                            format!("a command in range {} does not end", descriptor(led).id)
                        }
                        None => return Ok(()),
                    }
                }
            };
            if self.site.world.now_us() >= until_us {
                return Err(Error::Cluster(why));
            }
        }
    }

    /// Copies unread pages until this time. Leaders serve them, so none is older than the last cut.
    async fn copy_pages(&mut self, host: &dyn MigrationHost, until_us: u64) -> Result<(), Error> {
        let (read, world) = (Kind::Read(scope(true)), self.site.world);
        if self.copied_bytes >= BATCH_BYTES && !self.unread.is_empty() {
            host.check_disks().await.map_err(Error::Cluster)?;
        }
        while let Some(Span { start, end }) = self.unread.first_in(&old_span()) {
            let (mut ranges, mut copies) = (
                each_range(start.clone()..end.clone()),
                MigratedWrites::default(),
            );
            let mut goes_on = true;
            while !ranges.is_done() && copies.bytes < BATCH_BYTES && goes_on {
                copies.write_all(self.site.read(&mut ranges, &read).await?);
                goes_on = world.now_us() < until_us;
            }
            self.copied_bytes += copies.bytes;
            self.load(copies).await?;
            host.copied(self.copied_bytes);
            let read_to = if ranges.is_done() {
                end
            } else {
                ranges.rest.start
            };
            self.unread.remove(&span(start, read_to));
            if !goes_on {
                break;
            }
        }
        Ok(())
    }

    async fn take_cut(&self) -> Result<Cut, Error> {
        let (Site { destination, world }, stores) = (self.site, self.stores().await?);
        let cut = cut::take(destination, world, &stores, BARRIER_MAX_US, false).await;
        let (mut cut, end) = (cut.map_err(Error::Cluster)?, old_span().end);
        let has_old_records = |led: &Led| {
            let start = descriptor(led).start;
            !start.is_empty() && start < end
        };
        cut.ranges.retain(has_old_records);
        Ok(cut)
    }

    /// copy-equals-cut. After an error the next call begins at the same last cut.
    async fn copy_entries_to(&mut self, cut: Cut) -> Result<(), Error> {
        let seen = entries::states(&self.cut)
            .chain(entries::states(&cut))
            .collect();
        let mut logs = Logs::new(&self.cut, &cut, &seen);
        let mut copies = MigratedWrites::default();
        while logs
            .read(self.site.destination, BATCH_BYTES, &mut copies)
            .await?
        {
            self.load(std::mem::take(&mut copies)).await?;
        }
        if let Some(range) = logs.forked {
            return Err(Error::Refused(format!(
                "range {range} has gone back in time"
            )));
        }
        for gap in logs.into_gaps().iter() {
            self.unread.extend(intersection(&gap, &old_span()));
            copies.clear(gap);
        }
        self.load(copies).await?;
        self.cut = cut;
        Ok(())
    }

    /// A failed load ends the attempt, since the loader has tried for a minute, and some loads may still take effect.
    async fn load(&mut self, mut copies: MigratedWrites) -> Result<(), Error> {
        if self.loader.record.migration() != Phase::Copying && !copies.changes.cleared.is_empty() {
            // That may take minutes, and clients wait.
            return Err(Error::Cluster(
                "a flush or a merge has come in between".into(),
            ));
        }
        copies.changes.sort();
        let loaded = self.loader.apply(&copies.changes, &scope(false)).await;
        loaded.map_err(|error| Error::Refused(error.to_string()))
    }
}

/// Changes of the old records, under their new keys.
#[derive(Default)]
struct MigratedWrites {
    changes: Changes,
    bytes: u64,
}

impl WriteSink for MigratedWrites {
    fn write_all(&mut self, writes: Vec<Write>) {
        for (key, value) in writes {
            if let Some((_, db)) = Database::of_key(&key).filter(|(_, db)| db.is_interleaved()) {
                self.bytes += (key.len() + value.as_ref().map_or(0, |it| it.len())) as u64;
                let key = db.translate(&key, Database::new(db.number));
                self.changes.writes.push((key, value));
            }
        }
    }

    fn clear(&mut self, Span { start, end }: Span) {
        for db in Layout::Interleaved.databases().skip(1) {
            let [start, end] = [&start, &end].map(|it| db.translate(it, Database::new(db.number)));
            if start < end {
                self.changes
                    .writes
                    .retain(|(key, _)| *key < start || *key >= end);
                self.changes.cleared.add(span(start, end));
            }
        }
    }
}
