//! Bytes at the Redis port. The commands don't depend on how the bytes are cut, and none is served without a password.

use crate::common::{Faults, World, session};
use bytes::{Bytes, BytesMut};
use rangekv_model_redis::acl::AclRights;
use rangekv_model_redis::table::spec;
use rangekv_router_redis::resp::{Parser, RequestLimits};
use rangekv_router_redis::users::{MetadataByName, PasswordHash, Users};

/// Feeds the input to the Redis port's parser, and checks that the commands don't depend on how it is split.
pub fn check(input: &[u8]) -> bool {
    let whole = commands(input, usize::MAX);
    assert_eq!(whole, commands(input, 1 + input.len() % 7));
    as_unauthenticated(input);
    as_rules(&whole);
    !whole.is_empty()
}

/// The commands before the first error.
fn commands(input: &[u8], chunk_bytes: usize) -> Vec<Vec<Bytes>> {
    let mut parser = Parser::new(RequestLimits {
        large_bytes_min: 16,
        inline_bytes_max: 200,
        ..RequestLimits::default()
    });
    let (mut buffer, mut args, mut all) = (BytesMut::new(), Vec::new(), Vec::new());
    for chunk in input.chunks(chunk_bytes) {
        buffer.extend_from_slice(chunk);
        loop {
            match parser.next(&mut buffer, &mut args) {
                Ok(true) => all.push(args.clone()),
                Ok(false) => break,
                Err(_) => return all,
            }
        }
    }
    all
}

fn as_unauthenticated(input: &[u8]) {
    let mut world = World::new(1, 1, Faults::default());
    // The password is longer than the input, so the input can't hold it.
    let password = PasswordHash::of(&[input, b"+"].concat());
    world
        .frontend
        .set_users(Users::new(&MetadataByName::new(), Some(password), true));
    world.session = session(&world.frontend, 1);
    let mut parser = Parser::new(RequestLimits::default());
    world.session.take_in(
        &mut parser,
        &mut input.into(),
        &mut Vec::new(),
        0,
        &*world.fake,
    );
    assert!(world.session.is_idle() && world.session.is_unauthenticated());
    let mut replies = world.replies();
    // The reply to QUIT.
    replies.pop_if(|last| world.session.is_finished() && *last == "+OK\r\n");
    assert!(
        replies
            .iter()
            .all(|reply| reply[0] == b'-' || reply == "+RESET\r\n"),
        "{replies:?}"
    );
}

/// The first command's words are rules. They survive their stored form, and can check the other commands.
fn as_rules(commands: &[Vec<Bytes>]) {
    let Some((rules, commands)) = commands.split_first() else {
        return;
    };
    let (mut rights, mut again) = (AclRights::default(), AclRights::default());
    if rules.iter().any(|rule| rights.apply(rule).is_err()) {
        return;
    }
    rights
        .rules()
        .iter()
        .for_each(|rule| again.apply(rule).unwrap());
    assert_eq!(rights, again);
    for args in commands {
        if let Some(spec) = spec::lookup(&args[0]) {
            let is_allowed =
                rights.check(spec, 0, args).is_ok() && rights.sort_refusal(spec, 0, args).is_none();
            assert!(is_allowed || !rights.allow_everything());
        }
    }
}
