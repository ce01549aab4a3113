//! A batch equals its members run one by one, whatever replies were predicted (prepare-what-was-run, T20, and
//! members-fail-alone, T22).
//!
//! The coordinator runs the members with predicted replies, and sends each range its commands as a *speculative run*: a `Step` that
//! says how many of the earlier commands to keep. It runs the members again with the real replies. If they make the same
//! commands, it sends `Prepare`. Otherwise it sends another speculative run.
//!
//! The model has two keys in two ranges and a batch of two members. Other clients write once and read twice, at any time.
//! A leader may lose its reservations; then the batch begins again or fails. At every end of every run, the members must
//! fit between the other clients' commands: in the order of the list, and in agreement with real time.
//!
//! Each `Step` and each `Prepare` arrives at most once. Every `WATCH` was sent before the model starts.

use rangekv_protocol::{Model, assert_broken, assert_safe};

/// A rule that is left out, to show that it is needed.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Without {
    Nothing,
    /// `Prepare` follows a speculative run although the real replies lead to other commands.
    LastComparison,
    /// A leader keeps the writes of the commands that a speculative run replaces.
    DropWrites,
    /// The check of a `WATCH` does not see the writes of earlier members.
    WatchSeesMembers,
    /// A range that no member needs any longer gets no speculative run, only its `Prepare`.
    TruncateUnneeded,
    /// A member that only reads is answered as soon as the commands are settled.
    AnswerAfterCommit,
    /// A leader takes a speculative run although it has lost the commands that it is told to keep.
    KeptCommandsExist,
}

/// Values and replies lie below this bound.
const VALUES: u8 = 3;
const START: [u8; 2] = [0, 1];

/// What a client asks for. The numbers are keys, unless they have a name.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Op {
    Get(usize),
    Set {
        key: usize,
        value: u8,
    },
    Increment(usize),
    /// A script that moves the value to the other key. If the value is 0, it does not touch the other key.
    Move(usize),
    /// A script that exchanges the values of the keys.
    Swap,
    /// An `EXEC` that increments `key`, unless `watched` was written.
    Exec {
        watched: usize,
        key: usize,
    },
}

/// What an operation asks of one key.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Command {
    Get,
    Set(u8),
    Increment,
    /// Answers 1 if the key was written since the `WATCH`. That is a reply, and does not refuse the participant.
    CheckWatch,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct Key {
    value: u8,
    written: bool,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
struct Range {
    key: Key,
    /// What each command of the attempt has written. While the list exists, the key is reserved.
    workspace: Option<Vec<Option<u8>>>,
    /// The workspace is in the log.
    locked: bool,
}

/// What the coordinator knows about one range.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
struct Participant {
    stage: Stage,
    commands: Vec<Command>,
    replies: Vec<u8>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
enum Stage {
    #[default]
    Unused,
    SpeculativeRunSent {
        keep: usize,
    },
    SpeculativeRunAnswered,
    PrepareSent,
    Prepared,
    Refused,
}

/// What the clients see.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Event {
    BatchBegins,
    /// A member and its reply. Without a reply, the member had no effect, and the client knows.
    Answer(usize, Option<u8>),
    /// Another client's operation and its reply. It takes no time, which leaves the fewest orders to choose from.
    Other(Op, u8),
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
struct State {
    ranges: [Range; 2],
    participants: [Participant; 2],
    /// The members' replies, from the moment when `Prepare` leaves.
    replies: Option<[u8; 2]>,
    history: Vec<Event>,
    writes_left: u8,
    reads_left: u8,
    elections_left: u8,
}

/// One run of both members at the coordinator.
#[derive(Default)]
struct Run {
    /// The commands for each range.
    commands: [Vec<Command>; 2],
    replies: [u8; 2],
    /// How many replies were predicted.
    predicted: u32,
}

struct Batch {
    members: [Op; 2],
    without: Without,
}

impl Op {
    /// Makes the operation's commands through `call`, and returns its reply.
    fn run(self, call: &mut dyn FnMut(usize, Command) -> u8) -> u8 {
        match self {
            Op::Get(key) => call(key, Command::Get),
            Op::Set { key, value } => call(key, Command::Set(value)),
            Op::Increment(key) => call(key, Command::Increment),
            Op::Move(key) => {
                let value = call(key, Command::Get);
                if value != 0 {
                    call(key, Command::Set(0));
                    call(1 - key, Command::Set(value));
                }
                value
            }
            Op::Swap => {
                let values = [call(0, Command::Get), call(1, Command::Get)];
                call(0, Command::Set(values[1]));
                call(1, Command::Set(values[0]))
            }
            Op::Exec { watched, key } => {
                let is_unchanged = call(watched, Command::CheckWatch) == 0;
                if is_unchanged {
                    call(key, Command::Increment);
                }
                u8::from(is_unchanged)
            }
        }
    }

    /// Runs the operation with nothing in between.
    fn run_alone(self, keys: &mut [Key; 2]) -> u8 {
        self.run(&mut |k, command| {
            let (reply, write) = command.evaluate(keys[k]);
            keys[k] = keys[k].after(&[write]);
            reply
        })
    }
}

impl Command {
    /// The reply, and the value that is written.
    fn evaluate(self, key: Key) -> (u8, Option<u8>) {
        match self {
            Command::Get => (key.value, None),
            Command::Set(value) => (0, Some(value)),
            Command::Increment => {
                let value = (key.value + 1) % VALUES;
                (value, Some(value))
            }
            Command::CheckWatch => (u8::from(key.written), None),
        }
    }
}

impl Key {
    fn after(self, writes: &[Option<u8>]) -> Key {
        let written = true;
        let last = writes.iter().flatten().last();
        last.map_or(self, |&value| Key { value, written })
    }
}

impl State {
    fn keys(&self) -> [Key; 2] {
        [self.ranges[0].key, self.ranges[1].key]
    }

    /// Whether every range that has had a speculative run is at `stage`.
    fn all_are(&self, stage: Stage) -> bool {
        let mut participants = self.participants.iter();
        participants.all(|p| p.stage == stage || p.stage == Stage::Unused)
    }

    fn is_committed(&self) -> bool {
        self.replies.is_some() && self.all_are(Stage::Prepared)
    }

    /// The place of a member's answer in the history, and the reply.
    fn answer(&self, member: usize) -> Option<(usize, Option<u8>)> {
        let mut events = self.history.iter().enumerate();
        events.find_map(|(at, event)| match *event {
            Event::Answer(n, reply) if n == member => Some((at, reply)),
            _ => None,
        })
    }

    fn is_answered(&self) -> bool {
        self.answer(0).is_some() && self.answer(1).is_some()
    }
}

impl Batch {
    /// Runs the members. A reply is real if the range has answered the same commands up to this one. The other replies
    /// are the digits of `predictions`.
    fn run(&self, state: &State, predictions: u32) -> Run {
        let mut run = Run::default();
        let base = u32::from(VALUES);
        run.replies = self.members.map(|member| {
            member.run(&mut |k, command| {
                let (made, p) = (&mut run.commands[k], &state.participants[k]);
                made.push(command);
                if p.commands.starts_with(made) {
                    return p.replies[made.len() - 1];
                }
                if matches!(command, Command::Set(_)) {
                    return 0;
                }
                let prediction = predictions / base.pow(run.predicted) % base;
                run.predicted += 1;
                prediction as u8
            })
        });
        run
    }

    /// All speculative runs are answered. The coordinator runs the members, with every possible prediction.
    fn coordinate(&self, state: &State, next: &mut dyn FnMut(String, State)) {
        let (mut predictions, mut predictions_end) = (0, 1);
        while predictions < predictions_end {
            let run = self.run(state, predictions);
            predictions_end = predictions_end.max(u32::from(VALUES).pow(run.predicted));
            predictions += 1;
            let is_settled = (0..2).all(|k| run.commands[k] == state.participants[k].commands);
            let was_tried = !state.all_are(Stage::Unused);
            let mut to = state.clone();
            if is_settled || was_tried && self.without == Without::LastComparison {
                to.replies = Some(run.replies);
                // A range that is no longer needed stays a participant: its `Commit` ends the reservation.
                for p in &mut to.participants {
                    if p.stage != Stage::Unused {
                        p.stage = Stage::PrepareSent;
                    }
                }
                next(format!("Prepare leaves, for {:?}", run.replies), to);
                continue;
            }
            let event = format!("a speculative run leaves: {:?}", run.commands);
            for (p, commands) in to.participants.iter_mut().zip(run.commands) {
                let pairs = p.commands.iter().zip(&commands);
                let keep = pairs.take_while(|(old, new)| old == new).count();
                let is_skipped = commands.is_empty() && self.without == Without::TruncateUnneeded;
                if commands != p.commands && !is_skipped {
                    p.stage = Stage::SpeculativeRunSent { keep };
                }
                p.commands = commands;
                p.replies.truncate(keep);
            }
            next(event, to);
        }
    }

    /// A speculative run arrives at range `k`, and its answer at the coordinator.
    fn speculative_run(&self, state: &State, k: usize, keep: usize) -> State {
        let mut to = state.clone();
        let (range, p) = (&mut to.ranges[k], &mut to.participants[k]);
        let is_lost = keep > 0 && range.workspace.is_none();
        if is_lost && self.without != Without::KeptCommandsExist {
            p.stage = Stage::Refused;
            return to;
        }
        let writes = range.workspace.get_or_insert_default();
        if self.without != Without::DropWrites {
            writes.truncate(keep);
        }
        for command in &p.commands[keep..] {
            let key = match (command, self.without) {
                (Command::CheckWatch, Without::WatchSeesMembers) => range.key,
                _ => range.key.after(writes),
            };
            let (reply, write) = command.evaluate(key);
            p.replies.push(reply);
            writes.push(write);
        }
        p.stage = Stage::SpeculativeRunAnswered;
        to
    }

    /// The messages that arrive at range `k`, and its elections.
    fn leader(&self, state: &State, k: usize, next: &mut dyn FnMut(String, State)) {
        let range = &state.ranges[k];
        match (state.participants[k].stage, &range.workspace) {
            (Stage::SpeculativeRunSent { keep }, _) => {
                let to = self.speculative_run(state, k, keep);
                next(format!("speculative run at {k}, keeping {keep}"), to);
            }
            (Stage::PrepareSent, Some(_)) => {
                let mut to = state.clone();
                to.ranges[k].locked = true;
                to.participants[k].stage = Stage::Prepared;
                next(format!("{k} says yes"), to);
            }
            (Stage::PrepareSent, None) => {
                let mut to = state.clone();
                to.participants[k].stage = Stage::Refused;
                next(format!("{k} refuses"), to);
            }
            (Stage::Prepared, Some(writes)) if state.is_committed() => {
                let mut to = state.clone();
                to.ranges[k] = Range {
                    key: range.key.after(writes),
                    ..Range::default()
                };
                next(format!("commit at {k}"), to);
            }
            _ => {}
        }
        if state.elections_left > 0 && range.workspace.is_some() && !range.locked {
            let mut to = state.clone();
            to.elections_left -= 1;
            to.ranges[k].workspace = None;
            next(format!("{k} has a new leader"), to);
        }
    }

    /// The coordinator answers members, or aborts an attempt that was refused.
    fn finish(&self, state: &State, next: &mut dyn FnMut(String, State)) {
        let waiting = || (0..2).filter(|n| state.answer(*n).is_none());
        if let Some(replies) = state.replies {
            for n in waiting() {
                let only_reads = matches!(self.members[n], Op::Get(_));
                let is_early = only_reads && self.without == Without::AnswerAfterCommit;
                if state.is_committed() || is_early {
                    let mut to = state.clone();
                    to.history.push(Event::Answer(n, Some(replies[n])));
                    next(format!("member {n} is answered {}", replies[n]), to);
                }
            }
        }
        if state.participants.iter().any(|p| p.stage == Stage::Refused) {
            let mut to = state.clone();
            (to.participants, to.replies) = Default::default();
            for range in &mut to.ranges {
                (range.workspace, range.locked) = (None, false);
            }
            next("the batch begins again".into(), to.clone());
            to.history.extend(waiting().map(|n| Event::Answer(n, None)));
            next("the batch fails".into(), to);
        }
    }

    /// The other clients. A write waits for reservations and locks, a read only for locks.
    fn others(&self, state: &State, next: &mut dyn FnMut(String, State)) {
        for (key, range) in state.ranges.iter().enumerate() {
            if state.writes_left > 0 && range.workspace.is_none() {
                let (mut to, value) = (state.clone(), 2);
                to.writes_left -= 1;
                to.ranges[key].key = range.key.after(&[Some(value)]);
                to.history.push(Event::Other(Op::Set { key, value }, 0));
                next(format!("{key} is set to {value}"), to);
            }
            // A read before the batch begins could show nothing.
            if state.reads_left > 0 && !range.locked && state.history.contains(&Event::BatchBegins)
            {
                let (mut to, value) = (state.clone(), range.key.value);
                to.reads_left -= 1;
                to.history.push(Event::Other(Op::Get(key), value));
                next(format!("{key} is read: {value}"), to);
            }
        }
    }

    /// Whether all replies and the last values are right if each member runs just before the event at its place.
    fn explains(&self, state: &State, places: [usize; 2], replies: [Option<u8>; 2]) -> bool {
        let mut keys = self.start().keys();
        let mut fits = true;
        for (at, event) in state.history.iter().enumerate() {
            for n in (0..2).filter(|n| places[*n] == at) {
                fits &=
                    replies[n].is_none_or(|reply| self.members[n].run_alone(&mut keys) == reply);
            }
            if let Event::Other(op, reply) = *event {
                fits &= op.run_alone(&mut keys) == reply;
            }
        }
        fits && keys == state.keys()
    }
}

impl Model for Batch {
    type State = State;

    fn start(&self) -> State {
        let mut state = State {
            writes_left: 1,
            reads_left: 2,
            elections_left: 1,
            ..State::default()
        };
        for (range, value) in state.ranges.iter_mut().zip(START) {
            range.key.value = value;
        }
        state
    }

    fn steps(&self, state: &State, next: &mut dyn FnMut(String, State)) {
        self.others(state, next);
        if !state.history.contains(&Event::BatchBegins) {
            let mut to = state.clone();
            to.history.push(Event::BatchBegins);
            next("the batch begins".into(), to);
            return;
        }
        if state.all_are(Stage::SpeculativeRunAnswered) && !state.is_answered() {
            self.coordinate(state, next);
        }
        for k in 0..2 {
            self.leader(state, k, next);
        }
        self.finish(state, next);
    }

    fn broken(&self, state: &State) -> Option<String> {
        let (first, second) = (state.answer(0)?, state.answer(1)?);
        if state.ranges.iter().any(|range| range.locked) {
            return None;
        }
        let mut events = state.history.iter();
        let begin = events.position(|event| *event == Event::BatchBegins)?;
        let explained = (begin..=first.0).any(|early| {
            (early..=second.0).any(|late| self.explains(state, [early, late], [first.1, second.1]))
        });
        (!explained).then(|| "no order explains the replies".into())
    }
}

const STATES_MAX: usize = 2_000_000;

/// Two members that watch one key, and write it.
const RIVALS: [Op; 2] = [Op::Exec { watched: 0, key: 0 }; 2];

#[test]
fn a_batch_equals_its_members_one_by_one() {
    use Op::*;
    for members in [
        [Increment(0), Get(0)],
        [Move(0), Get(1)],
        [Increment(0), Move(0)],
        [Move(1), Move(0)],
        [Move(0), Swap],
        RIVALS,
        // A wrongly predicted write of the first member must not fail the second.
        [Move(0), Exec { watched: 1, key: 0 }],
        // A `WATCH` in one range decides about a write in the other.
        [Exec { watched: 0, key: 1 }, Move(1)],
    ] {
        let without = Without::Nothing;
        let states = assert_safe(&Batch { members, without }, STATES_MAX);
        println!("{members:?}: {states} states");
    }
}

#[test]
fn each_rule_is_needed() {
    use Op::*;
    for (without, members) in [
        (Without::LastComparison, [Move(0), Get(0)]),
        (Without::DropWrites, [Move(0), Get(1)]),
        (Without::WatchSeesMembers, RIVALS),
        (Without::TruncateUnneeded, [Move(0), Get(0)]),
        (Without::AnswerAfterCommit, [Increment(0), Get(0)]),
        (Without::KeptCommandsExist, [Increment(0), Move(0)]),
    ] {
        let events = assert_broken(&Batch { members, without }, STATES_MAX);
        println!("without {without:?}: broken after {events} events");
    }
}
