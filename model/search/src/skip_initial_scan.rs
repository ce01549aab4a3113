//! `SKIPINITIALSCAN`: before such an index appears, the keys that exist get its *skip mark*. A key's next write drops all its marks.
//!
//! Invariant (marked-before-created): a mark belongs to one attempt to create an index, and hides keys from no other index. The attempt
//! succeeds only after each of its pages was acknowledged. So no key gets the mark of an index that exists.

use crate::args::Result;
use crate::guard;
use crate::schema::FtCreateOptions;
use crate::wire::{Catalog, Request, Response, SkipMarkReservation};
use bytes::Bytes;
use rangekv_model::eval::{DISTINCT_SEED_BITS, EvalContext, Txn, View};
use rangekv_model_redis::documents::KeyPrefixes;
use rangekv_model_redis::layout::keys::Database;
use rangekv_model_redis::layout::value::{ValueKind, ValueRecord};

/// Precedes the mark in a stored definition. Clients can't use it.
pub(crate) const OPTION: &str = "SKIPMARK";

/// A further reservation ends the oldest one, whose coordinator has probably failed.
const RESERVED_MAX: usize = 64;

impl Catalog {
    /// Reserves a mark above all that are in use.
    pub fn reserve_mark(&mut self, context: &EvalContext<'_>) -> Result<SkipMarkReservation> {
        let mut in_use = self.reserved.clone();
        for entry in &self.entries {
            in_use.extend(FtCreateOptions::parse(&entry.definition)?.skip_mark);
        }
        in_use.sort_unstable();
        let least = in_use.last().map_or(0, |it| it + 1);
        // The high bits are the time, so marks don't recur after the catalog was removed.
        let random = context.seed % (1 << DISTINCT_SEED_BITS);
        let mark = least.max(context.latest_ms << DISTINCT_SEED_BITS) + random;
        if self.reserved.len() >= RESERVED_MAX {
            self.reserved.remove(0);
        }
        self.reserved.push(mark);
        Ok(SkipMarkReservation { mark, in_use })
    }

    /// Ends a reservation. Returns the definition to store.
    pub fn claim_mark(&mut self, mark: u64, definition: &[Bytes]) -> Result<Vec<Bytes>> {
        let at = self.reserved.iter().position(|it| *it == mark);
        self.reserved.remove(at.ok_or(
            "ERR the index is not created: the database was flushed meanwhile, or too many indexes were created at once",
        )?);
        let option = vec![Bytes::from(OPTION), Bytes::from(mark.to_string())];
        Ok([option, without_skipping(definition)?].concat())
    }
}

/// The definition of the same index with all its keys.
pub(crate) fn without_skipping(definition: &[Bytes]) -> Result<Vec<Bytes>> {
    let positions = FtCreateOptions::parse(definition)?.skip_positions;
    let kept = (0..definition.len()).filter(|at| positions.binary_search(at).is_err());
    Ok(kept.map(|at| definition[at].clone()).collect())
}

/// Marks the first keys of the request, and removes their marks that are no longer in use.
pub(crate) fn mark_page(
    context: &EvalContext<'_>,
    db: Database,
    request: &Request,
    txn: &mut Txn<'_>,
) -> Result<Response> {
    let SkipMarkReservation { mark, in_use } =
        request.marking.as_ref().ok_or("ERR a mark is missing")?;
    let options = FtCreateOptions::parse(&request.definition)?;
    let kind = if options.is_json {
        ValueKind::Json
    } else {
        ValueKind::Hash
    };
    let mut span = (request.start.clone(), request.end.clone());
    if !context.end.is_empty() {
        span.1 = span.1.min(Bytes::copy_from_slice(context.end));
    }
    let (keys, end) = KeyPrefixes::new(db, &options.prefixes).page(&*txn, &span, &guard::spend);
    let is_kept = |it: &u64| it > mark || in_use.binary_search(it).is_ok();
    for key in keys {
        let value = txn.get(&key).map(ValueRecord::parse);
        if let Some(value) = value.filter(|it| it.kind == kind) {
            guard::allocate(value.record_len());
            let marks = Vec::from_iter(value.skip_marks().filter(is_kept).chain([*mark]));
            txn.put(key, value.with_skip_marks(&marks));
        }
    }
    Ok(Response {
        end,
        ..Response::default()
    })
}
