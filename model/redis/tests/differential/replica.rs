//! The model as a replica: it evaluates the replication stream of a real server, and must end with the same data.

use super::compare::NEW_FIELDS;
use super::server::Server;
use super::{Command, Model, Setting};
use super::{compare_what_is_left, reply, sequence, sequence_of_fields, sequence_of_streams, show};
use bytes::Bytes;
use rangekv_model_redis::types::stream::replication_forms;

/// Runs the sequence of a seed on the server, and its replication stream on the model.
pub fn run(server: &mut Server, seed: u64) -> Option<String> {
    let setting = Setting::of(seed);
    let commands = match seed % 5 {
        0 | 1 => sequence_of_streams(seed),
        2 => sequence_of_fields(seed),
        _ => sequence(seed),
    };
    let mut commands: Vec<Command> = commands.into_iter().filter(is_replicated_exactly).collect();
    server.reset(setting.protocol.version(), setting.db);
    server.attach_replica();
    commands.push(["PUBLISH", "end", ""].map(Bytes::from).to_vec());
    server.run(&commands);
    let mut model = Model::new(&setting);
    model.is_unordered = true;
    let mut told = format!("RANGEKV_SEED={seed}");
    let read = || reply::parse(&server.read_replicated()).bulks();
    let is_data = |command: &Command| !command[0].eq_ignore_ascii_case(b"publish");
    let stream: Vec<Command> = std::iter::repeat_with(read).take_while(is_data).collect();
    for command in stream {
        told = format!("{told}\n{}", show(&command));
        match &command[0].to_ascii_lowercase()[..] {
            b"flushall" => model.records.clear(),
            b"select" | b"ping" | b"multi" | b"exec" => {}
            _ => {
                for command in replication_forms::for_clients(&command).unwrap_or(vec![command]) {
                    let reply = model.run(&command);
                    if reply.starts_with(b"-") {
                        return Some(format!("{told}\n{reply:?}"));
                    }
                }
            }
        }
    }
    model.is_replica = true;
    let why = compare_what_is_left(server, &mut model, true)?;
    Some(format!("{told}\n{why}"))
}

/// Whether a real replica ends as its master does. It does not in these cases:
/// - A consumer reads its pending entries again, which counts as a delivery.
/// - A group has read more entries than the stream has had. The replica caps that number.
/// - A `BITFIELD` makes a string longer, and then fails by `OVERFLOW FAIL`.
fn is_replicated_exactly(command: &Command) -> bool {
    let is = |word: &Bytes, name: &str| word.eq_ignore_ascii_case(name.as_bytes());
    let has = |name: &str| command.iter().any(|word| is(word, name));
    let behind = command.iter().rev().take_while(|word| !is(word, "streams"));
    let new_ones = behind.clone().filter(|word| *word == ">").count();
    let reads_again = has("xreadgroup") && 2 * new_ones < behind.count();
    let differs =
        reads_again || has("entriesread") || has("entriesadded") || has("bitfield") && has("fail");
    !differs && !super::differs_by_version(command)
}

/// Whether two replies of `XINFO STREAM … FULL` differ only in what is not replicated: the count of duplicates, and consumers
/// without pending entries. The group's list of pending entries names the other consumers.
pub fn same_as_replicated(ours: &[u8], theirs: &[u8]) -> bool {
    let is_omitted = |name: &&str| !ours.windows(name.len()).any(|it| it == name.as_bytes());
    let omitted = NEW_FIELDS.iter().copied().filter(is_omitted);
    let ignored = Vec::from_iter(omitted.chain(["iids-duplicates", "consumers"]));
    let essence = |reply| {
        let tree = reply::parse(reply).without_times();
        tree.without_fields(&ignored)
    };
    essence(ours) == essence(theirs)
}
