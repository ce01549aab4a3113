//! A stream's producers in Redis's format, for `DUMP` and `RESTORE`. The format is in [`dump`](crate::types::stream::dump).

use super::{DURATIONS_S, IdempotenceState, SIZES, StreamProducer};
use crate::call::CommandCall;
use crate::error::CommandError;
use crate::rdb::{BAD, RdbReader, RdbWriter};
use crate::types::stream::{RedisStream, StreamId};
use bytes::Bytes;
use rangekv_model::eval::View;
use std::collections::{BTreeMap, BTreeSet};

/// All that a stream knows about idempotent ids.
#[derive(Clone, Default, PartialEq, Debug)]
pub(crate) struct RdbProducers {
    idempotence: IdempotenceState,
    /// The queue of each producer, which is not empty: idempotent ids, and their entries.
    queues: BTreeMap<Bytes, Vec<(Bytes, StreamId)>>,
}

impl RdbProducers {
    /// Those of a stored stream, without the ids that have expired.
    pub fn of(stream: &RedisStream, view: &dyn View, now_ms: u64) -> RdbProducers {
        let queue = |producer: StreamProducer| {
            let live = producer.live(view, stream, now_ms);
            let ids: Vec<_> = live.filter_map(|n| producer.at(view, stream, n)).collect();
            (!ids.is_empty()).then_some((producer.name, ids))
        };
        let producers = stream.all_producers(view).into_iter();
        RdbProducers {
            idempotence: stream.idempotence,
            queues: producers.filter_map(queue).collect(),
        }
    }

    pub fn write(&self, payload: &mut RdbWriter) {
        let settings = self.idempotence;
        payload
            .number(settings.duration_s)
            .number(settings.size_max);
        payload.length(self.queues.len());
        for (name, queue) in &self.queues {
            payload.text(name).length(queue.len());
            for (id, entry) in queue {
                payload.text(id).number(entry.ms).number(entry.seq);
            }
        }
        payload.number(settings.added).number(settings.duplicates);
    }

    pub fn read(reader: &mut RdbReader) -> Result<RdbProducers, CommandError> {
        let (duration_s, size_max) = (reader.number()?, reader.number()?);
        if !DURATIONS_S.contains(&duration_s) || !SIZES.contains(&size_max) {
            return Err(BAD);
        }
        let (mut queues, mut count) = (BTreeMap::new(), 0);
        for _ in 0..reader.length()? {
            reader.note_element()?;
            let (name, queue) = (reader.text()?, read_queue(reader)?);
            count += queue.len() as u64;
            if !queue.is_empty() && queues.insert(name, queue).is_some() {
                return Err(BAD);
            }
        }
        let idempotence = IdempotenceState {
            duration_s,
            size_max,
            added: reader.number()?.max(count),
            duplicates: reader.number()?,
        };
        Ok(RdbProducers {
            idempotence,
            queues,
        })
    }

    /// Gives them to a new stream, without the ids that have expired. The caller saves the stream.
    pub fn store(self, call: &mut CommandCall, stream: &mut RedisStream) {
        stream.idempotence = self.idempotence;
        let now_ms = call.context.now_ms;
        let has_expired =
            |(_, entry): &(Bytes, StreamId)| self.idempotence.has_expired(*entry, now_ms);
        for (name, queue) in self.queues {
            let numbers = 0..0;
            let mut producer = StreamProducer { name, numbers };
            for (id, entry) in queue.into_iter().skip_while(has_expired) {
                producer.add(call, stream, &id, entry);
            }
            producer.save(call, stream);
        }
        // The counters include these ids already.
        stream.idempotence = self.idempotence;
    }
}

fn read_queue(reader: &mut RdbReader) -> Result<Vec<(Bytes, StreamId)>, CommandError> {
    let (mut queue, mut seen) = (Vec::new(), BTreeSet::new());
    for _ in 0..reader.length()? {
        reader.note_element()?;
        let (id, ms, seq) = (reader.text()?, reader.number()?, reader.number()?);
        seen.insert(id.clone()).ok_or(BAD)?;
        queue.push((id, StreamId { ms, seq }));
    }
    Ok(queue)
}
