//! Streams with a consumer group ([`crate::checker::group`] has the rules): clients add entries, read them as consumers,
//! acknowledge them, and claim those of others.
//!
//! Each connection is a consumer of its own, and a new one when it connects again.

use super::transactions::words;
use crate::checker::group::{Ack, Add, Gift, Id, Stream};
use crate::checker::order::Ended;
use crate::cluster::Cluster;
use crate::connection::{Expected, ended_by};
use crate::history::Outcome;
use crate::world::random::{log_uniform, stream};
use bytes::Bytes;
use rand::RngExt;
use rand::seq::IteratorRandom;
use rangekv_model_redis::layout::keys::{Database, record_key};
use rangekv_router_redis::reply;
use std::collections::BTreeMap;

/// The streams, and what is known of them.
pub struct Groups {
    streams: Vec<Known>,
    values: u32,
}

struct Known {
    name: Bytes,
    /// Whether the group's creation was sent, and whether it is there. If that stays unknown, the stream is not used.
    group: (bool, bool),
    stream: Stream,
    /// What was given to consumers, and is not acknowledged as far as they know.
    open: Vec<Id>,
    entries: Option<Vec<(Id, u32)>>,
    pending: Option<BTreeMap<Id, u64>>,
}

/// A command of this module that waits for its reply.
#[derive(Clone, Debug)]
pub struct Asked {
    stream: usize,
    what: What,
}

#[derive(Clone, Debug)]
enum What {
    Create,
    /// Indexes of the stream's history.
    Add(usize),
    Gift(usize),
    Ack(usize),
    // After the end:
    Entries,
    Pending,
}

/// So many entries are read at the end.
const ALL: usize = 1_000_000;

impl Groups {
    /// The streams of `seed`.
    pub fn draw(seed: u64) -> Groups {
        let mut rng = stream(seed, "groups");
        let new = |n| Known {
            name: Bytes::from(format!("stream-{n}-{}", rng.random_range(0..1_000))),
            group: (false, false),
            stream: Stream::default(),
            open: Vec::new(),
            entries: None,
            pending: None,
        };
        Groups {
            streams: (0..2).map(new).collect(),
            values: 0,
        }
    }

    /// All keys.
    pub fn names(&self) -> impl Iterator<Item = Bytes> {
        self.streams.iter().map(|known| known.name.clone())
    }

    /// The records of all keys, near which ranges are split.
    pub fn records(&self) -> impl Iterator<Item = Bytes> {
        self.names().map(|name| record_key(Database::new(0), &name))
    }

    /// Whether what has happened to the streams can be explained.
    pub fn judge(&self) -> Result<(), String> {
        for known in self.streams.iter().filter(|known| known.group.1) {
            let stream = Stream {
                entries: known.entries.clone().unwrap_or_default(),
                pending: known.pending.clone().unwrap_or_default(),
                ..known.stream.clone()
            };
            let name = known.name.escape_ascii();
            stream.check().map_err(|why| format!("{name}: {why}"))?;
        }
        Ok(())
    }
}

impl Known {
    fn gift(&mut self, began: u64, consumer: u64, claims: bool, most: usize) -> What {
        self.stream.gifts.push(Gift {
            began,
            ended: u64::MAX,
            outcome: Ended::Unknown,
            consumer,
            claims,
            most,
            entries: Vec::new(),
        });
        What::Gift(self.stream.gifts.len() - 1)
    }

    /// A command that was not carried out.
    fn failed(&mut self, what: &What) {
        match what {
            What::Add(n) => self.stream.adds[*n].outcome = Ended::No,
            What::Gift(n) => self.stream.gifts[*n].outcome = Ended::No,
            What::Ack(n) => self.stream.acks[*n].outcome = Ended::No,
            What::Create => self.group.0 = false,
            What::Entries | What::Pending => {}
        }
    }

    /// Takes in the reply to a command that was carried out.
    fn replied(&mut self, what: &What, reply: &Bytes, at: u64) -> Option<()> {
        let stream = &mut self.stream;
        match what {
            What::Create => {
                // An earlier attempt may have made it.
                let is_there = &reply[..] == b"+OK\r\n" || reply.starts_with(b"-BUSYGROUP ");
                self.group.1 = is_there;
                is_there.then_some(())?;
            }
            What::Add(n) => {
                let add = &mut stream.adds[*n];
                add.id = Some(id(reply)?);
                (add.ended, add.outcome) = (at, Ended::Yes);
            }
            What::Gift(n) => {
                let gift = &mut stream.gifts[*n];
                gift.entries = match &reply::array(reply)?[..] {
                    [_, claimed, _deleted] if gift.claims => entries(claimed)?,
                    // One stream, with its name.
                    [of] if !gift.claims => entries(reply::array(of)?.get(1)?)?,
                    _ => return None,
                };
                (gift.ended, gift.outcome) = (at, Ended::Yes);
                self.open.extend(gift.entries.iter().map(|(id, _)| *id));
            }
            What::Ack(n) => {
                let ack = &mut stream.acks[*n];
                ack.was_pending = reply::int(reply)? == 1;
                (ack.ended, ack.outcome) = (at, Ended::Yes);
            }
            What::Entries => {
                let entries = entries(reply)?;
                let known = self.entries.get_or_insert_with(|| entries.clone());
                (*known == entries).then_some(())?;
            }
            What::Pending => {
                let of = |pending: &Bytes| {
                    let parts = reply::array(pending)?;
                    Some((id(parts.first()?)?, number(parts.get(1)?)?))
                };
                let pending: Option<BTreeMap<Id, u64>> =
                    reply::array(reply)?.iter().map(of).collect();
                let pending = pending?;
                let known = self.pending.get_or_insert_with(|| pending.clone());
                (*known == pending).then_some(())?;
            }
        }
        Some(())
    }
}

fn text(reply: &Bytes) -> Option<String> {
    String::from_utf8(reply::bulk(reply)??.to_vec()).ok()
}

fn number(reply: &Bytes) -> Option<u64> {
    text(reply)?.parse().ok()
}

fn id(reply: &Bytes) -> Option<Id> {
    let text = text(reply)?;
    let (ms, number) = text.split_once('-')?;
    Some((ms.parse().ok()?, number.parse().ok()?))
}

/// The entries of an array, each with the value of its only field.
fn entries(reply: &Bytes) -> Option<Vec<(Id, u32)>> {
    let entry = |entry: &Bytes| {
        let parts = reply::array(entry)?;
        let fields = reply::array(parts.get(1)?)?;
        Some((id(parts.first()?)?, number(fields.get(1)?)? as u32))
    };
    reply::array(reply)?.iter().map(entry).collect()
}

impl Cluster {
    /// Sends a command to a stream, if the run has any.
    pub(crate) fn send_to_group(&mut self, c: usize) {
        self.position += 1;
        let began = self.position;
        let connection = &mut self.connections[c];
        let consumer = connection.generation << 32 | u64::from(connection.number);
        let (rng, Some(groups)) = (&mut connection.rng, &mut self.workload.groups) else {
            return;
        };
        let at = rng.random_range(0..groups.streams.len());
        let known = &mut groups.streams[at];
        let name = known.name.clone();
        let most = rng.random_range(1..=4);
        let count = Bytes::from(most.to_string());
        let who = Bytes::from(consumer.to_string());
        let (what, command) = match (known.group, rng.random_range(0..20)) {
            ((false, _), _) => {
                known.group.0 = true;
                let mut command = words("XGROUP CREATE");
                command.push(name);
                command.extend(words("group 0 MKSTREAM"));
                (What::Create, command)
            }
            ((true, false), _) => return,
            (_, 0..=6) => {
                groups.values += 1;
                let value = groups.values;
                known.stream.adds.push(Add {
                    began,
                    ended: u64::MAX,
                    outcome: Ended::Unknown,
                    value,
                    id: None,
                });
                let mut command = vec!["XADD".into(), name];
                command.extend(words("* value"));
                command.push(value.to_string().into());
                (What::Add(known.stream.adds.len() - 1), command)
            }
            (_, 7..=12) => {
                let mut command = words("XREADGROUP GROUP group");
                command.extend([who, "COUNT".into(), count]);
                if rng.random_bool(0.5) {
                    let ms = log_uniform(rng, 10, 1_500);
                    command.extend(["BLOCK".into(), Bytes::from(ms.to_string())]);
                }
                command.extend(["STREAMS".into(), name, ">".into()]);
                (known.gift(began, consumer, false, most), command)
            }
            (_, 13..=17) => {
                let Some(place) = (0..known.open.len()).choose(rng) else {
                    return;
                };
                // Some are acknowledged again.
                let id = if rng.random_bool(0.9) {
                    known.open.swap_remove(place)
                } else {
                    known.open[place]
                };
                known.stream.acks.push(Ack {
                    began,
                    ended: u64::MAX,
                    outcome: Ended::Unknown,
                    id,
                    was_pending: false,
                });
                let id = Bytes::from(format!("{}-{}", id.0, id.1));
                let command = vec!["XACK".into(), name, "group".into(), id];
                (What::Ack(known.stream.acks.len() - 1), command)
            }
            _ => {
                let mut command = vec!["XAUTOCLAIM".into(), name, "group".into(), who];
                command.extend(words("0 0 COUNT"));
                command.push(count);
                (known.gift(began, consumer, true, most), command)
            }
        };
        let asked = Asked { stream: at, what };
        self.owe(c, Expected::Groups(asked), &command);
    }

    /// Takes in the reply to a command of this module.
    pub(crate) fn group_replied(
        &mut self,
        asked: &Asked,
        reply: &Bytes,
        at: u64,
    ) -> Result<(), String> {
        let Asked { stream, what } = asked;
        let groups = self.workload.groups.as_mut().expect("it has asked");
        let known = &mut groups.streams[*stream];
        match ended_by(reply) {
            Some(_) if matches!(what, What::Entries | What::Pending) => {
                return Err(format!("a last read fails: {}", reply.escape_ascii()));
            }
            Some(Outcome::Unknown) => return Ok(()),
            Some(_) => {
                known.failed(what);
                return Ok(());
            }
            None => {}
        }
        let is_nothing = matches!(&reply[..], b"*-1\r\n" | b"$-1\r\n");
        if let (What::Gift(n), true) = (what, is_nothing) {
            let gift = &mut known.stream.gifts[*n];
            (gift.ended, gift.outcome) = (at, Ended::Yes);
            return Ok(());
        }
        if known.replied(what, reply, at).is_none() {
            let reply = reply.escape_ascii();
            return Err(format!(
                "{asked:?} is answered {reply}, or differently elsewhere"
            ));
        }
        if let What::Gift(n) = what {
            self.counts.delivered += known.stream.gifts[*n].entries.len() as u64;
        }
        Ok(())
    }

    /// Delivers what is left, and reads all streams through a connection, after the end of all others.
    pub(crate) fn read_groups(&mut self, c: usize) {
        let consumer = u64::from(self.connections[c].number);
        let count: usize = self
            .workload
            .groups
            .iter()
            .map(|groups| groups.streams.len())
            .sum();
        for stream in 0..count {
            self.position += 1;
            let began = self.position;
            let groups = self.workload.groups.as_mut().expect("it has streams");
            let known = &mut groups.streams[stream];
            if !known.group.1 {
                continue;
            }
            let name = known.name.escape_ascii().to_string();
            let all = known.gift(began, consumer, false, ALL);
            let read = format!("XREADGROUP GROUP group {consumer} COUNT {ALL} STREAMS {name} >");
            let pending = format!("XPENDING {name} group - + {ALL}");
            for (what, line) in [
                (all, read),
                (What::Entries, format!("XRANGE {name} - +")),
                (What::Pending, pending),
            ] {
                self.owe(c, Expected::Groups(Asked { stream, what }), &words(&line));
            }
        }
    }
}
