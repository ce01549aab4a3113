//! A store reads a page of a range for the log shipper.

use crate::pb::{Page, ReadPage};
use crate::spans::{intersection, span};
use crate::writes;
use bytes::Bytes;
use rangekv_model::eval::View;
use rangekv_proto::RangeId;
use rangekv_store::bugs::{self, Bug};
use rangekv_store::meta::{self, ApplyState};
use std::ops::ControlFlow;

/// The most bytes that a page may be asked to have.
const BYTES_MAX: u64 = 4 << 20;

/// Reads a page from `state`, which is a snapshot of the store's engine. It waits for no lock. The error says why this
/// store can't serve the page.
pub fn read(state: &dyn View, wanted: &ReadPage) -> Result<Page, String> {
    let range = RangeId(wanted.range);
    let descriptor = state.get(&meta::descriptor_key(range));
    let descriptor = descriptor.and_then(|record| meta::decode_descriptor(&record));
    let applied = state.get(&meta::applied_key(range));
    let applied = applied.and_then(|record| ApplyState::decode(&record));
    let Some(((_, descriptor), applied)) = descriptor.zip(applied) else {
        return Err(format!("range {range} is not here"));
    };
    // page-not-older
    if applied.index < wanted.index_min && !bugs::active(Bug::PageTooOld) {
        return Err(format!(
            "range {range} is at entry {} here, not yet at {}",
            applied.index, wanted.index_min
        ));
    }
    let asked = wanted.span.clone().unwrap_or_default();
    let own = meta::spans(&descriptor).all().into_iter();
    let mut parts = own.filter_map(|(start, end)| intersection(&span(start, end), &asked));
    let part = parts.find(|part| part.start == asked.start);
    let part = part.ok_or_else(|| format!("range {range} has other bounds by now"))?;

    let bytes_max = wanted.bytes_max.clamp(1, BYTES_MAX) as usize;
    let (mut records, mut end) = (Vec::new(), part.end.clone());
    state.scan(&part.start, &part.end, &mut |key, value| {
        if records.len() >= bytes_max {
            end = Bytes::copy_from_slice(key);
            return ControlFlow::Break(());
        }
        writes::put(&mut records, key, Some(value));
        ControlFlow::Continue(())
    });
    Ok(Page {
        writes: records.into(),
        end,
        disk_bytes: 0,
        applied: Some(applied.into()),
    })
}
