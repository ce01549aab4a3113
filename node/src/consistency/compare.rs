//! Compares the replicas of one range, span by span. Both ends are here: the question, and a store's [`answer`].
//!
//! Invariant (**copies-are-no-witnesses**): a majority overrules a replica only if at least two of its members are not copies, and
//! more of them than agree with that replica. A copy is a replica that has got a snapshot since all replicas were last found equal.

use super::record::{self, BACKGROUND, ConsistencyCheck, ReplicaFault, ReplicaFaultKind};
use crate::Node;
use crate::admin::failure::AdminError;
use crate::admin::raft_state::{has_voter, leader_status};
use crate::admin::wire::CtlCommand;
use crate::admin::{CALL_TIME_MAX, ClusterAdmin};
use futures::future::join_all;
use prost::Message;
use rangekv_proto::hex::{hex, unhex};
use rangekv_proto::internal::{AdminReply, admin_command};
use rangekv_proto::{RangeDescriptor, RangeId, Route, StoreId};
use rangekv_store::meta::spans;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// A span has at most so many bytes, and no more than the rate allows in a second.
const SPAN_BYTES_MAX: u64 = 4 << 20;
/// After so many bytes, a span is repeated for a store that does not answer, up to so many times. A comparison may take hours, and one
/// restart should not leave a replica out of it.
const AWAITED_BYTES: u64 = 64 << 20;
const MISSES_MAX: u32 = 20;
/// In the background, a range takes at least this long. So a check over idle ranges wakes few of them at a time.
const RANGE_TIME_MIN: Duration = Duration::from_millis(250);
/// A replica has this long to apply the entry and to read the span. It keeps its state for longer.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(10);
/// A store waits so long for its own checksum before it says "not yet".
const READ_TIME_MAX: Duration = Duration::from_millis(1_500);
/// The pause before a store is asked again doubles from the first of these to the second.
const ASK_AGAIN: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(500));

/// A replica's checksum of a span.
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
pub struct ChecksumAnswer {
    /// `conf_version` and `version` of the range at the checksum entry.
    epoch: (u64, u64),
    /// `None` = the span can't be read.
    sum: Option<SpanChecksum>,
    /// The error of a damaged file that has keys of the range.
    damage: Option<(ReplicaFaultKind, String)>,
    #[serde(default)]
    origin: ReplicaDataSource,
}

/// The source of a replica's records, since all replicas were last found equal.
#[derive(Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ReplicaDataSource {
    /// Its store runs release 0.2.0, so it may be a copy.
    #[default]
    Unknown,
    /// It has only applied the log.
    Independent,
    /// It has got a snapshot, and has this copy mark.
    Copy(u64),
}

/// Equal replicas have equal sums.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
struct SpanChecksum {
    hash: String,
    bytes: u64,
    /// Where the next span begins, in hex; `None` = the range ends.
    rest: Option<String>,
}

/// This store's answer for the checksum entry at `index`; `None` = not yet. `check_id` is a number that only this check has.
pub async fn answer(
    node: &Arc<Node>,
    range: RangeId,
    index: u64,
    check_id: u64,
) -> Option<ChecksumAnswer> {
    let (pinned, own) = (node.shared.checksums.find(range, index)?, node.clone());
    let range = pinned.range.clone();
    let origin = (pinned.copy_mark).map_or(ReplicaDataSource::Independent, ReplicaDataSource::Copy);
    let read = node.world.blocking(move || {
        // A cached block would hide the damage of its file.
        if own.consistency.last_check.swap(check_id, Relaxed) != check_id {
            own.engine.forget_blocks();
        }
        own.shared.checksums.sum(&pinned, |bytes| {
            own.shared.metrics.checked_bytes.add(bytes);
            own.machine.throttle_backup(bytes, false);
        })
    });
    let summed = node.world.timeout(READ_TIME_MAX, read).await?.ok()??;
    let damage = match (node.engine.damage(), &summed) {
        (Some(it), _) if it.is_permanent => Some((ReplicaFaultKind::DamagedStore, it.error)),
        (_, Err(error)) => Some((ReplicaFaultKind::Damaged, error.clone())),
        (Some(it), _) if it.overlaps(&spans(&range).all()) => {
            Some((ReplicaFaultKind::Damaged, it.error))
        }
        _ => None,
    };
    let sum = summed.ok().map(|(checksum, rest)| SpanChecksum {
        hash: format!("{:032x}", checksum.hash),
        bytes: checksum.bytes,
        rest: rest.map(|key| hex(&key)),
    });
    let epoch = (range.epoch.conf_version, range.epoch.version);
    Some(ChecksumAnswer {
        epoch,
        sum,
        damage,
        origin,
    })
}

/// The result of comparing a range's spans so far.
#[derive(Default)]
pub(super) struct ReplicaComparison {
    /// How often the present span was repeated for a silent store.
    misses: u32,
    pub range: RangeDescriptor,
    /// Of one replica.
    pub bytes: u64,
    /// The first problem of each replica that has one, with the facts.
    pub wrong: BTreeMap<StoreId, (ReplicaFaultKind, String)>,
    /// The replicas that have missed a span, and why. They are not asked again.
    pub silent: BTreeMap<StoreId, String>,
    /// Where the next span begins, in hex; `None` = the comparison is over.
    pub next: Option<String>,
    /// The differences that were open in this range before.
    suspicions: Vec<ReplicaFault>,
    /// The store whose replica a person has declared right.
    pub trusted: Option<StoreId>,
    /// Each span was decided, up to the range's end.
    is_whole: bool,
    /// As of the first span. Records that came later were not compared in all spans.
    origins: BTreeMap<StoreId, ReplicaDataSource>,
}

impl ReplicaComparison {
    /// Whether the replica on `store` is with the majority in all of the range.
    fn is_sound(&self, store: StoreId) -> bool {
        self.is_whole && !self.wrong.contains_key(&store) && !self.silent.contains_key(&store)
    }

    /// Whether it may lead while another one is replaced (repaired-from-a-whole-source).
    pub fn is_source(&self, store: StoreId) -> bool {
        has_voter(&self.range, store) && self.is_sound(store)
    }

    /// Whether an open `finding` in this range is no longer true.
    pub fn refutes(&self, finding: &ReplicaFault) -> bool {
        let store = StoreId(finding.store);
        let is_gone = self.range.replica_on(store).is_none() || self.is_sound(store);
        // suspects-last
        let is_decided = self.is_whole && self.trusted.is_some();
        is_gone && (!finding.is_difference() || self.all_agree() || is_decided)
    }

    /// Whether all replicas are equal in all of the range.
    fn all_agree(&self) -> bool {
        self.is_whole && self.wrong.is_empty() && self.silent.is_empty()
    }

    /// The copy marks that this comparison removes: whatever differs from now on has not come with those snapshots.
    pub fn proven_copies(&self) -> Vec<(StoreId, u64)> {
        let mark = |(store, origin): (&StoreId, &ReplicaDataSource)| match origin {
            ReplicaDataSource::Copy(mark) if self.all_agree() => Some((*store, *mark)),
            _ => None,
        };
        self.origins.iter().filter_map(mark).collect()
    }

    /// Takes in the answers for the span at `next`, and moves that on.
    fn add(&mut self, answers: &BTreeMap<StoreId, ChecksumAnswer>) {
        let mut sums = Vec::new();
        for (&store, answer) in answers {
            self.origins.entry(store).or_insert(answer.origin);
            self.wrong
                .extend(answer.damage.clone().map(|it| (store, it)));
            sums.extend(answer.sum.as_ref().map(|it| (store, it)));
        }
        // majority-decides: a voter that can't read the span abstains.
        let stores = self.range.replicas.iter().map(|it| it.store);
        let abstains = |store: &StoreId| answers.get(store).is_some_and(|it| it.sum.is_none());
        let is_voter = |store| has_voter(&self.range, store);
        let voters = stores.filter(|it| is_voter(*it) && !abstains(it)).count();
        let votes = |sum: &SpanChecksum| {
            let equal = sums.iter().filter(|it| it.1 == sum);
            equal.filter(|it| is_voter(it.0)).count()
        };
        let all_agree = sums.windows(2).all(|two| two[0].1 == two[1].1);
        let sum_of = |store| answers.get(&store)?.sum.as_ref();
        // suspects-last: a majority may be made of copies of a wrong replica, also of one that has left or is silent.
        let is_suspected = |sum: &SpanChecksum| {
            self.suspicions.iter().any(|it| {
                let own = answers.get(&StoreId(it.store)).map(|it| it.sum.as_ref());
                it.kind == ReplicaFaultKind::NoMajority || own.is_none_or(|it| it == Some(sum))
            })
        };
        let is_one_missed = self.silent.keys().any(|it| self.wrong.contains_key(it));
        let overrules_none = all_agree && sums.len() == answers.len() && !is_one_missed;
        // copies-are-no-witnesses. Copies alone stand for one source, which has left.
        let witnesses = |sum: &SpanChecksum| {
            let is_independent = |store| answers[store].origin == ReplicaDataSource::Independent;
            let equal = sums.iter().filter(|it| it.1 == sum);
            equal.filter(|it| is_independent(&it.0)).count().max(1)
        };
        let is_witnessed = |sum: &SpanChecksum| {
            (sums.iter()).all(|it| it.1 == sum || witnesses(it.1) < witnesses(sum))
        };
        let decides = |sum: &&SpanChecksum| {
            2 * votes(sum) > voters && is_witnessed(sum) && (overrules_none || !is_suspected(sum))
        };
        let (right, who) = match self.trusted {
            Some(store) => (sum_of(store), "the trusted replica"),
            None => (sums.iter().map(|it| it.1).find(decides), "the majority"),
        };
        for (store, sum) in sums.iter().filter(|it| Some(it.1) != right && !all_agree) {
            let of =
                |sum: &SpanChecksum| format!("{} bytes with the checksum {}", sum.bytes, sum.hash);
            let (at, own) = (self.bytes, of(sum));
            let mut facts = format!("from byte {at} of the range on, it has {own}");
            if right.is_none() && matches!(answers[store].origin, ReplicaDataSource::Copy(_)) {
                facts += "; it is a recent copy of another replica, and so no witness";
            }
            self.wrong.entry(*store).or_insert(match right.map(of) {
                Some(right) => (
                    ReplicaFaultKind::Differs,
                    format!("{facts}, and {who} {right}"),
                ),
                None => (ReplicaFaultKind::NoMajority, facts),
            });
        }
        self.bytes += right.map_or(0, |it| it.bytes);
        self.is_whole = right.is_some_and(|it| it.rest.is_none());
        self.next = right.and_then(|it| it.rest.clone());
    }
}

/// Goes on with the `comparison` of the range `id`, which should hold `key`, or begins it anew if the range has changed. Returns whether
/// it is over; `false` = another check has got its turn. Fails if the range has no leader, or changes meanwhile.
pub(super) async fn range(
    node: &Node,
    (id, key): (RangeId, &[u8]),
    check: &ConsistencyCheck,
    comparison: &mut ReplicaComparison,
) -> Result<bool, AdminError> {
    let changes = || AdminError::Unavailable("its bounds or its members are changing".into());
    let (_, range) = leader_status(node, id, CALL_TIME_MAX).await?;
    if !range.contains(key) || range.is_joint() {
        let leader = None;
        node.cache.apply_routes([Route { range, leader }]);
        return Err(changes());
    }
    let epoch = (range.epoch.conf_version, range.epoch.version);
    let mut time_min = RANGE_TIME_MIN;
    let suspicions = record::update(node, |record| record.suspicions(&range)).await?;
    // Another check may have found a difference in the spans that are done.
    let is_known = |store| {
        comparison.wrong.contains_key(&StoreId(store))
            || comparison.suspicions.iter().any(|it| it.store == store)
    };
    if comparison.range != range || !suspicions.iter().all(|it| is_known(it.store)) {
        let trust = check.trust.filter(|it| it.0 == id.0);
        *comparison = ReplicaComparison {
            next: Some(hex(&range.start)),
            trusted: trust.map(|it| StoreId(it.1)),
            range,
            ..ReplicaComparison::default()
        };
    }
    comparison.suspicions = suspicions;
    while let Some(from) = comparison.next.clone() {
        let (config, turn) = super::turn(node).await?;
        if turn.is_none_or(|it| it.id != check.id) {
            return Ok(false);
        }
        let rate = Some(config.replica_check_rate).filter(|it| *it > 0);
        let rate = rate.unwrap_or(SPAN_BYTES_MAX);
        let entry = admin_command::Kind::Checksum(admin_command::Checksum {
            from: unhex(&from).unwrap_or_default().into(),
            bytes_max: rate.min(SPAN_BYTES_MAX),
        });
        let reply = AdminReply::decode(node.client.admin(id, entry, CALL_TIME_MAX).await?);
        let reply = reply.map_err(|error| AdminError::Unavailable(error.to_string()))?;

        let stores = comparison.range.replicas.iter().map(|it| it.store);
        let stores = Vec::from_iter(stores.filter(|it| !comparison.silent.contains_key(it)));
        let question = CtlCommand::NodeChecksum {
            range: id.0,
            index: reply.index,
            check_id: check.unique_id(),
        };
        let asked = join_all(stores.iter().map(|store| ask(node, *store, &question))).await;
        let mut answers = BTreeMap::new();
        for (store, answer) in stores.into_iter().zip(asked) {
            match answer {
                Ok(answer) if answer.epoch != epoch => return Err(changes()),
                Ok(answer) => drop(answers.insert(store, answer)),
                Err(why) if comparison.bytes > AWAITED_BYTES && comparison.misses < MISSES_MAX => {
                    comparison.misses += 1;
                    return Err(why);
                }
                Err(why) => drop(comparison.silent.insert(store, why.to_string())),
            }
        }
        let before = comparison.bytes;
        comparison.misses = 0;
        comparison.add(&answers);
        // bounded-rate
        if check.id == BACKGROUND {
            let pause = Duration::from_millis((comparison.bytes - before) * 1_000 / rate);
            let pause = pause.max(std::mem::take(&mut time_min));
            node.world.sleep(pause).await;
        }
    }
    Ok(true)
}

/// Asks a store until it has its answer. A store that can't be reached three times is not waited for.
async fn ask(
    node: &Node,
    store: StoreId,
    question: &CtlCommand,
) -> Result<ChecksumAnswer, AdminError> {
    let (began, mut pause, mut failures) = (node.world.uptime(), ASK_AGAIN.0, 0);
    while node.world.since(began) < ANSWER_TIME_MAX {
        let answer = ClusterAdmin::of(node).ask_store(store, question.clone());
        match answer.await {
            Ok(Some(answer)) => return Ok(answer),
            Err(error) if failures == 2 => return Err(error),
            answer => failures += u32::from(answer.is_err()),
        }
        node.world.sleep(pause).await;
        pause = ASK_AGAIN.1.min(pause * 2);
    }
    Err(AdminError::Unavailable(format!(
        "it has no checksum after {ANSWER_TIME_MAX:?}"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangekv_proto::ReplicaRole;
    use rangekv_proto::{Replica, ReplicaId};

    /// A span has a letter for each voter's checksum, `!` for a damaged file, and `-` for silence. A copy has a capital letter.
    fn compare(
        spans: &[&str],
        suspicions: Vec<ReplicaFault>,
        trusted: Option<StoreId>,
    ) -> ReplicaComparison {
        let stores = || (0..spans[0].len() as u64).map(StoreId);
        let voter = |store: StoreId| Replica {
            id: ReplicaId(store.0),
            store,
            role: ReplicaRole::Voter,
        };
        let mut comparison = ReplicaComparison {
            suspicions,
            trusted,
            ..ReplicaComparison::default()
        };
        comparison.range.replicas.extend(stores().map(voter));
        for (n, span) in spans.iter().enumerate() {
            let mut answers = BTreeMap::<_, ChecksumAnswer>::new();
            for (store, sign) in stores().zip(span.chars()) {
                let rest = (n + 1 < spans.len()).then(String::new);
                let (hash, bytes) = (sign.to_ascii_lowercase().into(), 1);
                match sign {
                    '-' => drop(comparison.silent.insert(store, String::new())),
                    '!' => {
                        answers.entry(store).or_default().damage =
                            Some((ReplicaFaultKind::Damaged, hash))
                    }
                    _ => {
                        let answer = answers.entry(store).or_default();
                        answer.sum = Some(SpanChecksum { hash, bytes, rest });
                        answer.origin = if sign.is_uppercase() {
                            ReplicaDataSource::Copy(n as u64)
                        } else {
                            ReplicaDataSource::Independent
                        };
                    }
                }
            }
            comparison.add(&answers);
            if comparison.next.is_none() {
                break;
            }
        }
        comparison
    }

    /// A sign for each voter: a `s`ource, `d`iffers, `n`o majority, `!` for a damaged file, and `-` for none of these.
    fn verdict(comparison: &ReplicaComparison) -> String {
        let sign = |store| match comparison.wrong.get(&store).map(|it| it.0) {
            Some(ReplicaFaultKind::Differs) => 'd',
            Some(ReplicaFaultKind::NoMajority) => 'n',
            Some(_) => '!',
            None if comparison.is_source(store) => 's',
            None => '-',
        };
        let stores = comparison.range.replicas.iter().map(|it| it.store);
        stores.map(sign).collect()
    }

    #[test]
    fn copies_of_a_suspected_replica_overrule_nobody_until_a_person_trusts_one() {
        use ReplicaFaultKind::{Differs, NoMajority};
        // The open finding and its store, the trusted store, the span, the verdict, and whether the finding closes.
        for (kind, store, trusted, span, expected, closes) in [
            (NoMajority, 0, None, "aba", "nnn", false),
            (NoMajority, 1, None, "aba", "nnn", false),
            (NoMajority, 0, None, "a!a", "-!-", false),
            (NoMajority, 0, None, "a-a", "s-s", false),
            (NoMajority, 0, None, "aaa", "sss", true),
            (NoMajority, 1, Some(1), "aba", "dsd", true),
            (NoMajority, 0, Some(1), "aba", "dsd", false),
            (NoMajority, 0, Some(1), "a-a", "---", false),
            (Differs, 0, None, "aba", "nnn", false),
            (Differs, 0, None, "abb", "dss", false),
            (Differs, 0, None, "a-a", "s-s", false),
            (Differs, 0, None, "-aaab", "-nnnn", false),
            (Differs, 7, None, "aba", "nnn", false),
            (Differs, 7, None, "aaa", "sss", true),
        ] {
            let open = record::tests::finding(kind, store, "", "");
            let comparison = compare(&[span], vec![open.clone()], trusted.map(StoreId));
            let found = (&verdict(&comparison)[..], comparison.refutes(&open));
            assert_eq!(
                found,
                (expected, closes),
                "{kind:?} {store} {trusted:?} {span}"
            );
        }
    }

    #[test]
    fn copies_are_no_witnesses_until_all_replicas_were_equal() {
        // The spans, the verdict, and the marks that are removed.
        let cases: [(&[&str], &str, &[u64]); 12] = [
            (&["abA"], "nnn", &[]),
            (&["AbA"], "nnn", &[]),
            (&["aBA"], "nnn", &[]),
            (&["aaB"], "ssd", &[]),
            (&["aAAbb"], "nnnnn", &[]),
            (&["aaAbb"], "nnnnn", &[]),
            (&["aaAbB"], "sssdd", &[]),
            (&["aaa", "bcB"], "nnn", &[]),
            (&["aA-"], "ss-", &[]),
            (&["aA!"], "ss!", &[]),
            (&["aAA"], "sss", &[0, 0]),
            (&["aaA", "bBB"], "sss", &[0]),
        ];
        for (spans, expected, marks) in cases {
            let comparison = compare(spans, Vec::new(), None);
            let removed = Vec::from_iter(comparison.proven_copies().iter().map(|it| it.1));
            let found = (&verdict(&comparison)[..], &removed[..]);
            assert_eq!(found, (expected, marks), "{spans:?}");
        }
        let trusted = compare(&["abA"], Vec::new(), Some(StoreId(1)));
        assert_eq!(verdict(&trusted), "dsd");
    }

    #[test]
    fn a_store_of_the_last_release_is_no_witness() {
        let answer = r#"{"epoch":[1,1],"sum":null,"damage":null}"#;
        let answer: ChecksumAnswer = serde_json::from_str(answer).unwrap();
        assert_eq!(answer.origin, ReplicaDataSource::Unknown);
    }

    #[test]
    fn a_damaged_replica_that_falls_silent_is_not_overruled_in_doubt() {
        let open = record::tests::finding(ReplicaFaultKind::NoMajority, 1, "", "");
        let mut comparison = compare(&["a-a"], vec![open], None);
        assert!(comparison.is_source(StoreId(0)));
        let damage = (ReplicaFaultKind::Damaged, String::new());
        comparison.wrong.insert(StoreId(1), damage);
        let (hash, bytes, rest) = ("a".into(), 1, None);
        let answer = ChecksumAnswer {
            sum: Some(SpanChecksum { hash, bytes, rest }),
            ..ChecksumAnswer::default()
        };
        comparison.add(&[0, 2].map(|it| (StoreId(it), answer.clone())).into());
        assert_eq!(verdict(&comparison), "-!-");
    }

    #[test]
    fn only_a_replica_that_is_with_the_majority_in_each_span_is_a_source() {
        let cases: [(&[&str], &str); 13] = [
            (&["aaa", "bbb"], "sss"),
            (&["baa", "ccc"], "dss"),
            (&["baa", "cdc"], "dds"),
            (&["baa", "cdc", "eef"], "ddd"),
            (&["baa", "cde"], "dnn"),
            (&["abc"], "nnn"),
            (&["ab-"], "nn-"),
            (&["a--"], "---"),
            (&["aaa", "bb-"], "ss-"),
            (&["a!!"], "s!!"),
            (&["a!-"], "-!-"),
            (&["!"], "!"),
            (&["aabb-"], "nnnn-"),
        ];
        for (spans, expected) in cases {
            assert_eq!(
                verdict(&compare(spans, Vec::new(), None)),
                expected,
                "{spans:?}"
            );
        }
    }
}
