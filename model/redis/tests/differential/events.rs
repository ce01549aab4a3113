//! Keyspace events: after each command, a subscriber to a real server has heard the same events, in the same order, as
//! the model has noted.

use super::{
    Command, Model, Server, Setting, differs_by_version, is_mended, is_stale_error, reply,
    sequence, sequence_of_fields, sequence_of_streams, server, show,
};
use bytes::Bytes;
use rangekv_model_redis::events::{self, EventClasses};

/// All but `keymiss`, which Redis sends once or twice for a key, and also for some that are about to be written.
fn all_classes() -> &'static [u8] {
    // The classes `o` and `c` came with Redis 8.2.
    if server::is_current() {
        b"KEAnoc"
    } else {
        b"KEAn"
    }
}

/// The general commands.
pub fn run(server: &mut Server, seed: u64) -> Option<String> {
    compare(server, seed, sequence(seed))
}

/// Commands on streams.
pub fn run_streams(server: &mut Server, seed: u64) -> Option<String> {
    compare(server, seed, sequence_of_streams(seed))
}

/// Commands on fields that expire.
pub fn run_fields(server: &mut Server, seed: u64) -> Option<String> {
    compare(server, seed, sequence_of_fields(seed))
}

/// Commands whose keys, fields, members and values are the words of options.
pub fn run_option_words(server: &mut Server, seed: u64) -> Option<String> {
    compare(server, seed, super::option_words::sequence(seed))
}

fn words(line: &[&[u8]]) -> Command {
    line.iter()
        .map(|word| Bytes::copy_from_slice(word))
        .collect()
}

fn compare(server: &mut Server, seed: u64, mut commands: Vec<Command>) -> Option<String> {
    let mut failure = differs(server, seed, &commands)?;
    // The last command is the one that differs. Others are left out as long as it does.
    let mut at = 0;
    while at < commands.len() {
        let mut fewer = commands.clone();
        fewer.remove(at);
        match differs(server, seed, &fewer) {
            Some(why) => (commands, failure) = (fewer, why),
            None => at += 1,
        }
    }
    let all: Vec<String> = commands.iter().map(|command| show(command)).collect();
    Some(format!("seed {seed}: {failure}\n{}", all.join("\n")))
}

/// The first command with other events.
fn differs(server: &mut Server, seed: u64, commands: &[Command]) -> Option<String> {
    let setting = Setting::of(seed);
    let mut model = Model::new(&setting);
    model.subscriptions = EventClasses::parse(all_classes())?.subscriptions();
    server.reset(setting.protocol.version(), setting.db);
    let set = words(&[b"CONFIG", b"SET", b"notify-keyspace-events", all_classes()]);
    server.run(&[set]);
    server.change_connection();
    server.run(&[words(&[b"PSUBSCRIBE", b"__keyevent@*", b"end"])]);
    server.read();
    server.change_connection();
    let mut found = None;
    for (at, command) in commands.iter().enumerate() {
        let end = words(&[b"PUBLISH", b"end", b""]);
        let theirs = server.run(&[command.clone(), end]);
        let ours = model.run(command);
        let heard = heard(server);
        let noted = noted(&model);
        let (mut heard, mut noted) = (heard, noted);
        // Redis finds out that a key has expired when somebody looks for it.
        heard.retain(|event| !event.contains("__:expired"));
        noted.retain(|event| !event.contains("__:expired"));
        if is_stale_error(command, &ours, &theirs[0])
            || differs_by_version(command)
            || is_mended(command, &ours)
        {
            break;
        }
        if sets_several_with_expiry(command) {
            // Redis 8.8 writes keys whose time is over. The two then differ in which keys are new.
            if command.iter().any(|word| word == "1") {
                break;
            }
            heard.sort();
            noted.sort();
        }
        let is_same = heard == noted
            || compares_times_from_now(command) && ours[..] != theirs[0][..]
            || !server::is_current() && sets_until_a_moment(command);
        if !is_same {
            let command = show(command);
            found = Some(format!(
                "command {at}: {command} → {ours:?}\n  ours   {noted:?}\n  theirs {heard:?}"
            ));
            break;
        }
    }
    unsubscribe(server);
    found
}

/// Leaves nothing unread on the subscriber's connection. A key may expire after the last command, so messages may precede the replies.
fn unsubscribe(server: &mut Server) {
    server.change_connection();
    let mut last = server.run(&[words(&[b"PUNSUBSCRIBE"])]).remove(0);
    // A message has four elements. The last reply has three, and counts no subscriptions.
    while !(last.starts_with(b"*3") && last.ends_with(b":0\r\n")) {
        last = server.read();
    }
    server.change_connection();
}

/// Whether it is a `SET` whose time may be over. Redis 7 writes such a key and lets it expire; Redis 8 only deletes.
fn sets_until_a_moment(command: &Command) -> bool {
    let is_moment = |word: &Bytes| word.to_ascii_lowercase().ends_with(b"xat");
    command[0].eq_ignore_ascii_case(b"set") && command.iter().any(is_moment)
}

/// Whether it is an `MSETEX` with an expiry. Redis 8.8 emits `expire` before `set`. The model has the order of Valkey, and of `SET`.
fn sets_several_with_expiry(command: &Command) -> bool {
    command[0] == "MSETEX" && command.iter().any(|word| word == "EX" || word == "PXAT")
}

/// Whether `GT` or `LT` compares a time from now. If the key got the same time before, the outcome depends on whether
/// Redis's clock has moved since.
fn compares_times_from_now(command: &Command) -> bool {
    let is_one_of = |word: &Bytes, names: [&str; 2]| {
        let mut names = names.iter();
        names.any(|name| word.eq_ignore_ascii_case(name.as_bytes()))
    };
    is_one_of(&command[0], ["expire", "pexpire"])
        && command.iter().any(|word| is_one_of(word, ["gt", "lt"]))
}

/// The events that the subscriber has got since the last call, each with its key.
fn heard(server: &mut Server) -> Vec<String> {
    server.change_connection();
    let mut all = Vec::new();
    loop {
        let message = reply::parse(&server.read()).bulks();
        let [_, _, channel, key] = &message[..] else {
            panic!("no message: {message:?}");
        };
        if channel == "end" {
            break;
        }
        all.push(format!(
            "{} {}",
            show(std::slice::from_ref(channel)),
            show(std::slice::from_ref(key))
        ));
    }
    server.change_connection();
    all
}

fn noted(model: &Model) -> Vec<String> {
    let mut notes = Bytes::from(model.notes.clone());
    let all = std::iter::from_fn(|| events::take(&mut notes));
    all.map(|event| {
        let name = String::from_utf8_lossy(&event.name).into_owned();
        let channel = Bytes::from(format!("__keyevent@{}__:{name}", event.db));
        format!("{} {}", show(&[channel]), show(&[event.key]))
    })
    .collect()
}
