//! Transactions across ranges in scripts. A script is the gateway: it sends each message itself.
//!
//! ```text
//! txn T1 a x                 fixes the leaders of the participants whose first lock keys are a and x
//! ahead T1 a term            addresses the participant to the next term; also version
//! prepare T1 a: set a 1, get b
//! step T1 a: get a           the next step of the participant
//! speculate T1 a 1: get a, ?incr b   a speculative run that keeps one earlier command; `?` = dry
//! reserve T1 a: a! b         a step without commands; `!` = to write
//! queue T1 a: a!             the same, and waits
//! commit T1 a                also abort, probe, forget, release; to the present leader
//! commit T1 a: b             for a lock key that lies in another range than its anchor
//! txn G1 a x                 a group with the timestamp 1
//! prepare G1 a a ax: put a 1, put b 1   with the participants that each command needs
//! commit G1 a a x            with the participants that are prepared, and those that have refused
//! prepare T1 a T2: set a 1   with an idempotency record for T2, whose gateway asks for no earlier one any more
//! ```

use super::Cluster;
use bytes::Bytes;
use prost::Message as _;
use rangekv_proto::internal::txn_reply::{Kind as Answer, State};
use rangekv_proto::internal::txn_request::{self as txn, Kind};
use rangekv_proto::internal::{
    Addresses, Attempt, IdempotencyRecord, ParticipantAddress, TxnReply, TxnRequest,
};
use rangekv_proto::*;
use std::collections::BTreeMap;
use std::fmt::Write as _;

/// The gateway of scripts is this store, which holds no range.
const GATEWAY: u64 = 9;

/// A transaction of a script.
#[derive(Clone, Default)]
pub struct Txn {
    /// The participants by their anchors: addresses, stores, and steps so far.
    participants: BTreeMap<String, (ParticipantAddress, StoreId, u32)>,
}

fn text(bytes: &Bytes) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn list(all: &[Bytes]) -> String {
    let all: Vec<String> = all.iter().map(text).collect();
    format!("[{}]", all.join(", "))
}

fn attempt(name: &str) -> Attempt {
    let number: u64 = name[1..].parse().expect("the name of a transaction");
    Attempt {
        store: GATEWAY,
        boot: 1,
        number: number + TxnAttemptId::GROUP * u64::from(name.starts_with('G')),
    }
}

/// The set of the participants whose anchors are among these letters.
fn set_of(all: &[ParticipantAddress], letters: &str) -> u64 {
    let named = (0..all.len()).filter(|at| letters.contains(&text(&all[*at].anchor)));
    named.map(|at| 1u64 << at).sum()
}

/// An answer as a script shows it.
pub fn show(reply: Bytes) -> String {
    let reply = TxnReply::decode(reply).expect("an answer about a transaction");
    match reply.kind.expect("an answer") {
        Answer::Yes(r) => format!("yes {}", list(&r.replies)),
        Answer::No(r) => format!("no {}", list(&r.replies)),
        Answer::Tried(r) if r.refused.is_empty() => format!("tried {}", list(&r.replies)),
        Answer::Tried(r) => format!("tried {}, refused {:?}", list(&r.replies), r.refused),
        Answer::Locked(lock_key) => format!("locked: {}", text(&lock_key)),
        Answer::Sequenced(it) => format!("locked by a batch: {}", text(&it.lock_key)),
        Answer::Overtaken(by) => format!("overtaken by G{by}"),
        Answer::Gone(why) => format!("gone: {why}"),
        Answer::Done(remote_lock_keys) if remote_lock_keys.lock_keys.is_empty() => "done".into(),
        Answer::Done(remote_lock_keys) => {
            format!("done, remote: {}", list(&remote_lock_keys.lock_keys))
        }
        Answer::State(state) => show_state(&state),
    }
}

fn show_state(state: &State) -> String {
    let mut shown = format!("{:?}", state.kind()).to_lowercase();
    if let Some(head) = &state.head {
        let _ = write!(shown, ", head {}", text(&head.anchor));
    }
    if !state.participants.is_empty() {
        let participants: Vec<Bytes> = state
            .participants
            .iter()
            .map(|p| p.anchor.clone())
            .collect();
        let _ = write!(shown, ", parts {}", list(&participants));
    }
    if let Some(replies) = &state.replies {
        let _ = write!(shown, ", replies {}", list(&replies.replies));
    }
    shown
}

pub fn show_orphan(orphan: &OrphanedTxnAttempt) -> String {
    let mut shown = match orphan.id.timestamp() {
        Some(timestamp) => format!("G{timestamp} at {}", text(&orphan.anchor)),
        None => format!("T{} at {}", orphan.id.number, text(&orphan.anchor)),
    };
    if !orphan.lock_keys.is_empty() {
        let _ = write!(shown, ", lock keys {}", list(&orphan.lock_keys));
    }
    if orphan.is_gateway_gone {
        shown += ", its gateway is gone";
    }
    shown
}

impl Cluster {
    /// The leader of the range that holds `key`, as the leader itself sees it.
    pub(super) fn leader_of(&self, key: &str) -> Option<(RangeDescriptor, StoreId, u64)> {
        let running = self.nodes.iter().filter(|(_, node)| node.worker.is_some());
        let led = running.flat_map(|(id, node)| {
            let routes = node.shared.routes().into_iter();
            routes.filter_map(|route| {
                let leader = route.leader.filter(|leader| leader.store == *id)?;
                let d = route.range;
                d.contains(key.as_bytes()).then_some((d, *id, leader.term))
            })
        });
        led.max_by_key(|(d, _, term)| (d.epoch.version, *term))
    }

    /// The store that leads the range of `key`, and that range.
    #[allow(dead_code)] // Scripts name their stores.
    pub fn leader(&self, key: &str) -> Option<(u64, u64)> {
        let (d, store, _) = self.leader_of(key)?;
        Some((store.0, d.id.0))
    }

    /// `txn T1 a x`
    pub(super) fn begin_txn(&mut self, name: &str, anchors: &[&str]) {
        let mut txn = Txn::default();
        for anchor in anchors {
            let (d, store, term) = self.leader_of(anchor).expect("a leader");
            let address = ParticipantAddress {
                anchor: Bytes::copy_from_slice(anchor.as_bytes()),
                range: d.id.0,
                version: d.epoch.version,
                term,
            };
            txn.participants
                .insert(anchor.to_string(), (address, store, 0));
        }
        self.txns.insert(name.to_owned(), txn);
    }

    /// `ahead T1 a term`
    pub(super) fn address_ahead(&mut self, name: &str, anchor: &str, what: &str) {
        let txn = self.txns.get_mut(name);
        let participant = txn.and_then(|txn| txn.participants.get_mut(anchor));
        let (address, ..) = participant.expect("a part of a transaction that has begun");
        match what {
            "term" => address.term += 1,
            "version" => address.version += 1,
            other => panic!("what is {other:?}?"),
        }
    }

    fn addresses(&self, name: &str) -> Vec<ParticipantAddress> {
        let txn = self.txns.get(name).expect("a transaction that has begun");
        txn.participants.values().map(|(a, ..)| a.clone()).collect()
    }

    /// The fields of a `Prepare` in which groups and batches differ. `words` are those behind the anchor.
    fn prepare_of(&self, name: &str, words: &[&str]) -> txn::Prepare {
        let (all, mut prepare) = (self.addresses(name), txn::Prepare::default());
        if name.starts_with('G') {
            prepare.needs = words.iter().map(|it| set_of(&all, it)).collect();
            prepare.group = Addresses { all }.encode_to_vec().into();
            return prepare;
        }
        prepare.head = all.first().cloned();
        for member in words.iter().filter(|it| it.starts_with('T')) {
            prepare.idempotency_records.push(IdempotencyRecord {
                member: Some(attempt(member)),
                address: self.addresses(member).pop(),
                answered_below: attempt(member).number,
                reply: Some(format!("to {member}").into()),
            });
        }
        prepare
    }

    /// All other messages: `verb name anchor`, and perhaps more after a colon.
    pub(super) fn tell_txn(&mut self, verb: &str, line: &str) {
        let words = line.trim_end_matches(" &");
        let (head, rest) = words.split_once(':').unwrap_or((words, ""));
        let words: Vec<&str> = head.split_whitespace().collect();
        let (name, anchor) = (words[1], words[2]);
        let rest: Vec<&str> = rest.split(',').map(str::trim).collect();
        let rest: Vec<&str> = rest.into_iter().filter(|word| !word.is_empty()).collect();
        let all = self.addresses(name);
        let prepare = self.prepare_of(name, &words[3..]);
        let txn = self.txns.get_mut(name).expect("just seen");
        let (address, store, steps) = txn.participants.get_mut(anchor).expect("one of its parts");
        let commands = txn::Commands {
            evaluator: EvaluatorId::REDIS.0.into(),
            commands: rest.iter().map(|c| c.replace('?', "").into()).collect(),
        };
        let lock_keys: Vec<Bytes> = rest
            .iter()
            .map(|lock_key| lock_key.to_string().into())
            .collect();
        let anchor = address.anchor.clone();
        let number_of_step = *steps;
        *steps += u32::from(matches!(verb, "step" | "speculate" | "reserve" | "queue"));
        let step = |commands, reserve, wait| {
            Kind::Step(txn::Step {
                commands,
                number: number_of_step,
                reserve,
                wait,
                ..txn::Step::default()
            })
        };
        let kind = match verb {
            "prepare" => Kind::Prepare(txn::Prepare {
                commands: Some(commands),
                participants: if *address == all[0] {
                    all.clone()
                } else {
                    Vec::new()
                },
                steps: number_of_step,
                anchor,
                ..prepare
            }),
            "step" => step(Some(commands), Vec::new(), false),
            "speculate" => Kind::Step(txn::Step {
                commands: Some(commands),
                number: number_of_step,
                speculative_run: Some(speculative_run(words[3], &rest)),
                ..txn::Step::default()
            }),
            "reserve" => step(None, reserve(&rest), false),
            "queue" => step(None, reserve(&rest), true),
            "release" => Kind::Release(txn::Release {}),
            "commit" => Kind::Commit(txn::Commit {
                anchor,
                lock_keys,
                prepared: words.get(3).map_or(0, |it| set_of(&all, it)),
                refused: words.get(4).map_or(0, |it| set_of(&all, it)),
            }),
            "abort" => Kind::Abort(txn::Abort {
                address: Some(address.clone()),
                lock_keys,
            }),
            "probe" => Kind::Probe(txn::Probe {
                address: Some(address.clone()),
            }),
            "forget" => Kind::Forget(txn::Forget { anchor }),
            other => panic!("what is {other:?}?"),
        };
        let is_addressed = matches!(kind, Kind::Prepare(_) | Kind::Step(_) | Kind::Release(_));
        let (range, version, term, store) = if is_addressed {
            (address.range, address.version, address.term, *store)
        } else {
            let key = match (verb, rest.first()) {
                ("commit" | "abort", Some(lock_key)) => lock_key.to_string(),
                _ => text(&address.anchor),
            };
            let (d, store, _) = self.leader_of(&key).expect("a leader");
            (d.id.0, d.epoch.version, 0, store)
        };
        let request = TxnRequest {
            attempt: Some(attempt(name)),
            kind: Some(kind),
        };
        if self.nodes[&store].worker.is_none() {
            return writeln!(self.out, "{line} → its store is down").expect("a string takes all");
        }
        let request = Request {
            range: RangeId(range),
            version,
            term,
            mark: TraceMark::NONE,
            request_stream: RequestStreamTag::NONE,
            body: RequestBody::Txn(request.encode_to_vec().into()),
        };
        self.request(store, request, line);
    }
}

fn reserve(lists: &[&str]) -> Vec<txn::Reserve> {
    let lock_keys = lists
        .iter()
        .flat_map(|lock_keys| lock_keys.split_whitespace());
    let reserve = |lock_key: &str| txn::Reserve {
        lock_key: lock_key.trim_end_matches('!').to_owned().into(),
        write: lock_key.ends_with('!'),
    };
    lock_keys.map(reserve).collect()
}

fn speculative_run(keep: &str, commands: &[&str]) -> txn::SpeculativeRun {
    let dry = (0..)
        .zip(commands)
        .filter(|(_, command)| command.starts_with('?'));
    txn::SpeculativeRun {
        keep: keep.parse().expect("a number of commands"),
        dry: dry.map(|(index, _)| index).collect(),
    }
}

/// Whether a line of a script is about a transaction.
pub fn is_verb(word: &str) -> bool {
    let verbs = [
        "prepare",
        "step",
        "speculate",
        "reserve",
        "queue",
        "release",
        "commit",
        "abort",
        "probe",
        "forget",
    ];
    verbs.contains(&word)
}
