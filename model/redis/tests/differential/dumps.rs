//! Redis restores what the model has dumped, and the other way round.

use super::server::{self, Server};
use super::{Command, Model, Setting};
use super::{compare_what_is_left, reply, sequence, sequence_of_streams};
use bytes::Bytes;

/// Runs the sequence of a seed on the server, and moves all values to the model and back.
pub fn run(server: &mut Server, seed: u64) -> Option<String> {
    let setting = Setting::of(seed);
    server.reset(setting.protocol.version(), setting.db);
    server.run(&if seed.is_multiple_of(3) && server::is_current() {
        sequence_of_streams(seed)
    } else {
        sequence(seed)
    });
    let listing = server.run(&[words(&[b"KEYS", b"*"])]);
    let keys = reply::parse(&listing[0]).bulks();
    let dumps: Vec<Command> = keys.iter().map(|key| words(&[b"DUMP", key])).collect();
    let theirs = server.run(&dumps);
    let mut model = Model::new(&setting);
    // Redis may have kept the members of a set in another order than it restores them in.
    model.is_unordered = true;
    for (key, dump) in keys.iter().zip(&theirs) {
        // It may have expired.
        let Some(payload) = reply::parse(dump).bulks().pop() else {
            continue;
        };
        let restored = model.run(&words(&[b"RESTORE", key, b"0", &payload]));
        if restored != "+OK\r\n" {
            return Some(format!(
                "RANGEKV_SEED={seed}: {key:?} is {payload:?}: {restored:?}"
            ));
        }
    }
    let differs = |what: &str, why| Some(format!("RANGEKV_SEED={seed}: {what}: {why}"));
    if let Some(why) = compare_what_is_left(server, &mut model, true) {
        return differs("restored in the model", why);
    }
    server.reset(setting.protocol.version(), setting.db);
    for key in model.user_keys() {
        let dump = model.run(&words(&[b"DUMP", &key]));
        let payload = reply::parse(&dump)
            .bulks()
            .pop()
            .expect("a key that exists");
        let restored = server.run(&[words(&[b"RESTORE", &key, b"0", &payload])]);
        if restored[0] != "+OK\r\n" {
            return differs("in Redis", format!("{key:?} is {payload:?}: {restored:?}"));
        }
    }
    let why = compare_what_is_left(server, &mut model, true)?;
    differs("restored in Redis", why)
}

fn words(words: &[&[u8]]) -> Command {
    let copy = |word: &&[u8]| Bytes::copy_from_slice(word);
    words.iter().map(copy).collect()
}
