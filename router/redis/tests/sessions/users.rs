//! Users and their rights, where a comparison with Redis can't show them: across ranges, while commands wait, and on a
//! node that has just started.

use super::common::{Faults, World, session};
use super::text;
use bytes::{Bytes, BytesMut};
use rangekv_model_redis::acl::{AclRights, script_rights};
use rangekv_model_redis::layout::keys::slot_start;
use rangekv_router_redis::resp::{Parser, RequestLimits};
use rangekv_router_redis::users::{MetadataByName, MetadataLease, PasswordHash, Users};

const OK: &str = "+OK\r\n";
const NO_KEY: &str = "-NOPERM No permissions to access a key\r\n";

/// A connection of the user `u`, who may use keys that begin with `a` or `b`. These two lie in different ranges.
fn world() -> World {
    let mut world = World::new(5, 3, Faults::default());
    world.fake.split_at(&slot_start(8000));
    assert_eq!(world.ask("SET secret 1"), OK);
    world.ask("ACL DELUSER u");
    assert_eq!(
        world.ask("ACL SETUSER u reset on >p +@all ~a* ~b* &news"),
        OK
    );
    assert_eq!(world.ask("AUTH u p"), OK);
    world
}

/// The reply to a command on another connection, of the user `default`.
fn admin(world: &mut World, command: &str) -> String {
    let mut other = World::new(6, 3, Faults::default());
    other.frontend = world.frontend.clone();
    other.session = session(&world.frontend, world.now * 2 + 99);
    other.ask(command)
}

fn replies(world: &mut World) -> Vec<String> {
    world.settle();
    world.replies().iter().map(text).collect()
}

#[test]
fn exec_checks_the_keys_of_queued_commands_again() {
    let mut world = world();
    world.ask("MULTI");
    assert_eq!(world.ask("SET b 1"), "+QUEUED\r\n");
    assert_eq!(admin(&mut world, "ACL SETUSER u resetkeys ~a*"), OK);
    let reply = world.ask("EXEC");
    assert!(
        reply.starts_with("*1\r\n-NOPERM ACLs rules changed"),
        "{reply}"
    );
}

#[test]
fn scripts_and_functions_have_the_rights_of_their_user_wherever_they_run() {
    let mut world = world();
    let alone = "return redis.pcall('get', 'secret')";
    let across = format!("redis.call('get', 'a') redis.call('get', 'b') {alone}");
    let library = format!("#!lua name=l\nredis.register_function('f', function() {across} end)");
    world.send_args(&["FUNCTION", "LOAD", &library]);
    replies(&mut world);
    let mut rights = AclRights::default();
    ["+get", "~*"]
        .iter()
        .for_each(|rule| rights.apply(rule.as_bytes()).unwrap());
    let mut forged = ["EVAL", alone, "0"].map(Bytes::from).to_vec();
    script_rights::attach(
        &mut forged,
        &"default".into(),
        &rights,
        false,
        Default::default(),
    );
    let forged = text(&forged[3]);
    let denied = "-ERR ACL failure in script: No permissions to access a key\r\n";
    for call in [
        &["EVAL", alone, "0"][..],
        &["EVAL_RO", alone, "1", "a"],
        &["EVAL_RO", alone, "1", "b"],
        &["EVAL", &across, "0"],
        &["EVAL", &across, "2", "a", "b"],
        &["EVAL", alone, "0", &forged],
        &["FCALL", "f", "0"],
    ] {
        world.send_args(call);
        world.send("MULTI");
        world.send_args(call);
        world.send("EXEC");
        assert_eq!(
            replies(&mut world),
            [denied, OK, "+QUEUED\r\n", &format!("*1\r\n{denied}")],
            "{call:?}"
        );
    }
    let log = world.ask("ACL LOG");
    assert!(log.contains(":14\r\n") && log.contains("lua"), "{log}");
    for _ in ["u", "default"] {
        world.send_args(&["EVAL", "return #ARGV", "0", "x", &forged]);
        world.send("RESET");
        assert_eq!(replies(&mut world)[0], ":2\r\n");
    }
}

#[test]
fn commands_that_wait_lose_their_rights_too() {
    let mut world = world();
    for command in [
        "BLPOP a 0",
        "GET a",
        "GET b",
        "EVAL return(redis.pcall('get','a')) 0",
        "MULTI",
        "DEL a",
        "EXEC",
    ] {
        world.send(command);
    }
    (0..50).for_each(|_| world.step());
    assert_eq!(admin(&mut world, "ACL SETUSER u resetkeys ~b"), OK);
    world.fake.write(&["RPUSH", "a", "x"].map(Bytes::from));
    let replies = replies(&mut world);
    assert_eq!(replies[..3], [NO_KEY, NO_KEY, "$-1\r\n"]);
    assert!(replies[3].starts_with("-ERR ACL failure"), "{replies:?}");
    assert!(replies[6].starts_with("-EXECABORT"), "{replies:?}");
    world.ask("RESET");
    assert_eq!(world.ask("LLEN a"), ":1\r\n");
}

#[test]
fn connections_end_with_their_channel_or_their_user() {
    for (command, change, ends) in [
        ("SUBSCRIBE news", "ACL SETUSER u resetchannels &n*", false),
        ("PSUBSCRIBE news", "ACL SETUSER u resetchannels &n*", true),
        ("SSUBSCRIBE news", "ACL SETUSER u resetchannels", true),
        (
            "SUBSCRIBE news",
            "ACL SETUSER u resetchannels (&news)",
            false,
        ),
        ("SUBSCRIBE news", "ACL SETUSER u -subscribe", true),
        ("SUBSCRIBE news", "ACL SETUSER u off -psubscribe", false),
        ("MONITOR", "ACL SETUSER u -monitor", true),
        ("MONITOR", "ACL SETUSER u off -get", false),
        ("CLIENT TRACKING ON", "ACL SETUSER u -client|tracking", true),
        ("CLIENT TRACKING ON", "ACL SETUSER u resetkeys", false),
        ("CLIENT TRACKING ON BCAST", "ACL DELUSER u", true),
        ("MONITOR", "ACL DELUSER u", true),
        ("BLPOP a 0", "ACL DELUSER u", true),
    ] {
        let mut world = world();
        world.send(command);
        (0..50).for_each(|_| world.step());
        admin(&mut world, change);
        // A new user of the same name does not save the connection.
        admin(&mut world, "ACL SETUSER u");
        world.step();
        assert_eq!(world.session.is_cut(), ends, "{command}, {change}");
    }
    let mut world = world();
    assert_eq!(world.ask("ACL DELUSER u"), ":1\r\n");
    assert!(world.session.is_finished() && !world.session.is_cut());
}

#[test]
fn no_chunk_of_a_forbidden_large_value_is_sent() {
    let mut world = world();
    let value = "x".repeat(2 << 20);
    let request = format!(
        "*3\r\n$3\r\nSET\r\n$6\r\nsecret\r\n${}\r\n{value}\r\n",
        value.len()
    );
    let (mut parser, mut buffer) = (
        Parser::new(RequestLimits::default()),
        BytesMut::from(&request[..]),
    );
    world.session.take_in(
        &mut parser,
        &mut buffer,
        &mut Vec::new(),
        world.now,
        &*world.fake,
    );
    // No store has had a turn.
    assert_eq!(world.replies(), [NO_KEY]);
}

#[test]
fn a_node_that_has_just_started_serves_no_data_by_the_users_that_it_remembers() {
    for (password, expected) in [
        (None, "$-1\r\n"),
        (
            Some(PasswordHash::of(b"p")),
            "-NOAUTH Authentication required.\r\n",
        ),
    ] {
        let mut world = World::new(5, 3, Faults::default());
        world
            .frontend
            .set_users(Users::new(&MetadataByName::new(), None, false));
        world.session = session(&world.frontend, 1);
        assert_eq!(world.ask("PING"), "+PONG\r\n");
        for command in [
            "GET a",
            "AUTH default x",
            "HELLO 3 AUTH default x",
            "SUBSCRIBE a",
            "SHUTDOWN",
            "ACL LIST",
        ] {
            assert!(world.ask(command).starts_with("-CLUSTERDOWN"), "{command}");
        }
        world.now += 1000;
        world.send("GET a");
        (0..50).for_each(|_| world.step());
        assert!(!world.session.accepts_more());
        world
            .frontend
            .set_users(Users::new(&MetadataByName::new(), password, true));
        assert_eq!(replies(&mut world), [expected]);
    }
}

/// Gives the users a lease that ends after so many milliseconds from now.
fn lease(world: &World, current_ms: u64, usable_ms: u64) {
    let lease = MetadataLease {
        current_until_ms: world.now + current_ms,
        usable_until_ms: world.now + usable_ms,
    };
    world.frontend.renew_users(lease, world.now);
}

#[test]
fn a_login_outlasts_its_password_only_if_the_users_were_current() {
    let users = |password: Option<&[u8]>| {
        Users::new(&MetadataByName::new(), password.map(PasswordHash::of), true)
    };
    // The old password, the new one, whether the old users are shown to be current after the login, and whether the connection ends.
    for (old, new, were_current, ends) in [
        (Some(&b"old"[..]), &b"new"[..], false, true),
        (Some(b"old"), b"new", true, false),
        (Some(b"old"), b"old", false, false),
        (None, b"new", false, true),
        (None, b"new", true, false),
    ] {
        let mut world = World::new(5, 3, Faults::default());
        world.frontend.set_users(users(old));
        lease(&world, 0, 60_000);
        assert_eq!(world.ask("RESET"), "+RESET\r\n");
        if old.is_some() {
            assert_eq!(world.ask("AUTH old"), OK);
        }
        if were_current {
            lease(&world, 1, 60_000);
        }
        world.frontend.set_users(users(Some(new)));
        // The lease of the new users says nothing about the old ones.
        lease(&world, 60_000, 60_000);
        world.step();
        assert_eq!(
            world.session.is_cut(),
            ends,
            "{old:?} {new:?} {were_current}"
        );
    }
}

#[test]
fn users_that_restrict_anybody_serve_only_while_their_lease_lasts() {
    let mut world = World::new(5, 3, Faults::default());
    lease(&world, 0, 0);
    assert_eq!(world.ask("GET a"), "$-1\r\n");
    let password = Some(PasswordHash::of(b"p"));
    let users = Users::new(&MetadataByName::new(), password, true);
    lease(&world, 60_000, 60_000);
    world.frontend.set_users(users);
    assert_eq!(world.ask("AUTH p"), OK);
    world.now += 60_000;
    assert_eq!(world.ask("PING"), "+PONG\r\n");
    for command in ["GET a", "AUTH p"] {
        assert!(world.ask(command).starts_with("-CLUSTERDOWN"), "{command}");
    }
    world.now += 1000;
    world.send("GET a");
    (0..50).for_each(|_| world.step());
    assert!(!world.session.accepts_more());
    lease(&world, 0, 60_000);
    assert_eq!(replies(&mut world), ["$-1\r\n"]);
}

/// As in Redis 8.8.
#[test]
fn acl_pubsub_default_gives_channels_to_new_users_and_selectors_only() {
    let mut world = World::new(5, 3, Faults::default());
    world.ask("ACL DELUSER old again new");
    for line in [
        "ACL SETUSER old (~a)",
        "ACL SETUSER again",
        "CONFIG SET acl-pubsub-default ALLCHANNELS",
        "ACL SETUSER old off",
        "ACL SETUSER again reset",
        "ACL SETUSER new (~a) (resetchannels &x)",
        "CONFIG SET acl-pubsub-default resetchannels",
    ] {
        assert_eq!(world.ask(line), OK, "{line}");
    }
    let list = world.ask("ACL LIST").replace(" off sanitize-payload", "");
    for user in [
        "old resetchannels -@all (~a resetchannels -@all)",
        "again &* -@all",
        "new &* -@all (~a &* -@all) (resetchannels &x -@all)",
    ] {
        assert!(list.contains(&format!("user {user}\r")), "{list}");
    }
}
