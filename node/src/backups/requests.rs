//! A store's answers to a backup or a restore.

use super::barriers;
use crate::Node;
use crate::admin::failure::AdminError;
use crate::identity::address_book::store_address;
use futures::channel::oneshot::{Canceled, channel};
use rangekv_backup::{checksums, closed_scopes, page};
use rangekv_proto::backup::{
    Deletions, Description, Page, ReadPage, ReadSums, Sums, answer, question,
};
use rangekv_store::engine::unreadable;
use rangekv_store::event::Event;
use rangekv_store::meta::spans;
use std::sync::Arc;

pub use rangekv_backup::environment::UNKNOWN_CALL;

/// The most bytes of entries that a caller may ask for at once.
const ENTRIES_BYTES_MAX: u64 = 8 << 20;

/// One answer has the checksums of so many bytes.
const SUMS_BYTES: u64 = 2 << 20;

/// No question changes data.
pub async fn answer(node: Arc<Node>, question: question::Kind) -> Result<answer::Kind, AdminError> {
    let stops = |Canceled| AdminError::Unavailable("this store is shutting down".into());
    let world = node.world.clone();
    Ok(match question {
        question::Kind::Describe(_) => {
            let description = world.blocking(move || describe(&node)).await;
            answer::Kind::Description(description.map_err(stops)?)
        }
        question::Kind::Barrier(barrier) => {
            let held = barriers::enter(&node, barrier).await;
            answer::Kind::Held(held.map_err(|why| AdminError::Unavailable(why.into()))?)
        }
        question::Kind::Release(id) => answer::Kind::Released(barriers::release(&node, id).await),
        question::Kind::Entries(mut wanted) => {
            wanted.bytes_max = wanted.bytes_max.clamp(1, ENTRIES_BYTES_MAX);
            let (found, work) = channel();
            // Nobody waits any more if the caller has hung up.
            node.machine.push(Event::Inspect(Box::new(move |worker| {
                drop(found.send(worker.entries(&wanted)))
            })));
            let entries = world.blocking(work.await.map_err(stops)?).await;
            answer::Kind::Entries(entries.map_err(stops)?)
        }
        question::Kind::Page(wanted) => {
            let page = world.blocking(move || page(&node, &wanted)).await;
            answer::Kind::Page(page.map_err(stops)?.map_err(AdminError::Unavailable)?)
        }
        question::Kind::Deletions(point) => answer::Kind::Deletions(Deletions {
            all: node.deletions(Some(point)),
        }),
        question::Kind::FlushPoints(known) => {
            answer::Kind::FlushPoints(super::flush_points::since(&node, known).await?)
        }
        question::Kind::Sums(wanted) => {
            let sums = world.blocking(move || sums(&node, wanted)).await;
            answer::Kind::Sums(sums.map_err(stops)?.map_err(AdminError::Unavailable)?)
        }
        question::Kind::FullBackup(is_wanted) => {
            let record = super::change_continuous(&node, |mut record| {
                if is_wanted {
                    record.full_backup_wanted = record.last_object + 1;
                }
                Some(record)
            });
            answer::Kind::Continuous(Box::new(record.await?.unwrap_or_default()))
        }
        question::Kind::Note(points) => {
            super::note_single(&node, &points).await?;
            answer::Kind::Noted(true)
        }
    })
}

fn sums(node: &Node, wanted: ReadSums) -> Result<Sums, String> {
    let state = barriers::pinned(node, wanted.barrier, wanted.range);
    let state = state.ok_or("the state of that consistent point is no longer pinned")?;
    let mut found = checksums::empty(wanted.excluded);
    let span = wanted.span.unwrap_or_default();
    let mut read = Ok(Default::default());
    state(&mut |view| read = checksums::add_span(&mut found, view, &span, SUMS_BYTES));
    let ((end, bytes), sums) = (read?, found.sums);
    node.machine.throttle_backup(bytes, wanted.is_urgent);
    Ok(Sums { sums, end })
}

fn page(node: &Node, wanted: &ReadPage) -> Result<Page, String> {
    let page = unreadable::catch(|| page::read(&*node.engine.snapshot(), wanted));
    let mut page = page.map_err(|error| error.to_string())??;
    let start = wanted.span.as_ref().map_or(&[][..], |span| &span.start);
    page.disk_bytes = node.engine.approximate_size(start, &page.end);
    node.machine
        .throttle_backup(page.writes.len() as u64, wanted.is_urgent);
    Ok(page)
}

/// The cluster, as a backup or a restore sees it through this node. Blocks on the disk.
pub fn describe(node: &Node) -> Description {
    let me = node.identity.store_id();
    let routes = node.shared.routes().into_iter();
    let led = routes.filter(|route| route.leader.is_some_and(|hint| hint.store == me));
    let led = led.map(|route| spans(&route.range).data);
    let stores = node.book.all().into_iter().map(store_address);
    Description {
        cluster: node.identity.cluster,
        cluster_version: node.shared.cluster_version().0,
        time_ms: node.time_ms(),
        stores: stores.collect(),
        // closed-while-loading: a store confirms a closing only when a restart would not undo it.
        restores: closed_scopes::restores(&node.metadata.durable().records),
        databases: u32::from(node.layout().last()) + 1,
        led_bytes: led
            .map(|(start, end)| node.engine.approximate_size(&start, &end))
            .sum(),
    }
}
