//! Redis's users hold on every node when the client hears so, and on a node that has missed their change.

use crate::cluster::{Cluster, Node, rangekv, until};
use crate::resp::{RedisClient, Reply};

/// The reply as text. Of an error it is the first word.
fn ask(client: &mut RedisClient, line: &str) -> String {
    let words: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
    match client.call(&words) {
        Ok(Reply::Simple(text) | Reply::Error(text)) => text.split(' ').next().unwrap().into(),
        Ok(Reply::Integer(number)) => number.to_string(),
        Ok(other) => format!("{other:?}"),
        Err(_) => "closed".into(),
    }
}

/// The first reply that is not about a node that starts or a leader that is lost.
fn settled(client: &mut RedisClient, line: &str) -> String {
    until(line, || match ask(client, line) {
        reply if ["closed", "CLUSTERDOWN", "UNKNOWN"].contains(&&reply[..]) => Err(reply),
        reply => Ok(reply),
    })
}

fn logged_in(node: &Node, login: &str) -> RedisClient {
    let mut client = node.client();
    assert_eq!(settled(&mut client, &format!("AUTH {login}")), "OK");
    client
}

#[test]
fn a_change_holds_on_every_node_also_on_one_that_was_down() {
    let mut cluster = Cluster::serving(3);
    let mut admins: Vec<RedisClient> = cluster.nodes.iter().map(Node::client).collect();
    assert_eq!(
        settled(&mut admins[0], "ACL SETUSER app on >hunter2 +@read"),
        "OK"
    );
    let mut apps: Vec<RedisClient> = cluster
        .nodes
        .iter()
        .map(|node| logged_in(node, "app hunter2"))
        .collect();
    for round in 1..10 {
        assert_eq!(
            settled(
                &mut admins[round % 3],
                &format!("ACL SETUSER app resetkeys ~k{round}")
            ),
            "OK"
        );
        for app in &mut apps {
            assert_eq!(ask(app, &format!("EXISTS k{}", round - 1)), "NOPERM");
            assert_eq!(settled(app, &format!("EXISTS k{round}")), "0");
        }
    }
    // Changes at the same time don't undo each other.
    std::thread::scope(|scope| {
        for (n, admin) in admins.iter_mut().enumerate() {
            scope
                .spawn(move || assert_eq!(settled(admin, &format!("ACL SETUSER app ~n{n}")), "OK"));
        }
    });
    assert_eq!(settled(&mut apps[0], "EXISTS n0 n1 n2"), "0");

    cluster.nodes[2].kill();
    settled(&mut admins[0], "ACL DELUSER app");
    // The client connects again.
    assert_eq!(settled(&mut apps[1], "ACL WHOAMI"), "\"default\"");
    assert_eq!(
        settled(&mut admins[0], "CONFIG SET requirepass hunter3"),
        "OK"
    );
    cluster.nodes[0].kill();
    cluster.nodes[1].kill();
    cluster.nodes[2].start();
    let mut early = cluster.nodes[2].client();
    assert_eq!(settled(&mut early, "PING"), "PONG");
    assert_eq!(ask(&mut early, "AUTH app hunter2"), "CLUSTERDOWN");
    cluster.start_all();
    assert_eq!(settled(&mut early, "EXISTS n0"), "NOAUTH");
    assert_eq!(settled(&mut early, "AUTH app hunter2"), "WRONGPASS");
    cluster.join();
    for node in &cluster.nodes {
        assert_eq!(settled(&mut node.client(), "EXISTS n0"), "NOAUTH");
        logged_in(node, "hunter3");
    }

    let audit = std::fs::read_to_string(cluster.nodes[0].data_dir.join("audit.log")).unwrap();
    for part in [
        r#""action":"acl|setuser","object":"app on >(redacted) +@read","outcome":"done""#,
        r#""action":"exists","object":"k0","outcome":"refused""#,
        r#""object":"requirepass (redacted)""#,
    ] {
        assert!(audit.contains(part), "{part} in {audit}");
    }
    assert!(!(audit + &cluster.nodes[0].output()).contains("hunter"));
}

#[test]
fn a_node_that_was_started_with_a_password_is_never_open() {
    let mut cluster = Cluster::new(1);
    let file = cluster.root().join("password");
    let node = &mut cluster.nodes[0];
    node.environment
        .push(("RANGEKV_REQUIREPASS", "first".into()));
    node.start();
    assert_eq!(settled(&mut node.client(), "GET a"), "NOAUTH");
    let mut admin = logged_in(node, "first");
    assert_eq!(settled(&mut admin, "ACL SETUSER default -flushall"), "OK");
    assert_eq!(settled(&mut admin, "CONFIG SET requirepass "), "ERR");
    node.kill();

    std::fs::write(&file, "second\n").unwrap();
    node.flags
        .push(format!("--requirepass-file={}", file.display()));
    node.start();
    assert_eq!(settled(&mut node.client(), "AUTH first"), "WRONGPASS");
    let mut admin = logged_in(node, "second");
    assert_eq!(ask(&mut admin, "FLUSHALL"), "NOPERM");
    assert_eq!(
        settled(&mut admin, "CONFIG SET requirepass forgotten"),
        "OK"
    );
    assert_eq!(ask(&mut node.client(), "AUTH second"), "WRONGPASS");

    let reset = rangekv()
        .args([
            "ctl",
            "--endpoints",
            &node.grpc.to_string(),
            "reset-default-user",
        ])
        .output()
        .unwrap();
    assert!(reset.status.success(), "{reset:?}");
    assert_eq!(ask(&mut node.client(), "GET a"), "NOAUTH");
    logged_in(node, "second");
}

#[test]
fn a_new_password_holds_from_the_start_although_the_copy_of_the_users_is_lost() {
    let mut cluster = Cluster::new(1);
    let (file, node) = (cluster.root().join("password"), &mut cluster.nodes[0]);
    let flag = format!("--requirepass-file={}", file.display());
    node.flags.push(flag);
    std::fs::write(&file, "first\n").unwrap();
    node.start();
    let copy = node.data_dir.join("CREDENTIALS");
    let record = rangekv_proto::hex::hex(b"agreed-password");
    until("the cluster has the password", || {
        let text = std::fs::read_to_string(&copy).map_err(|error| error.to_string())?;
        text.contains(&record).then_some(()).ok_or(text)
    });
    node.kill();

    std::fs::remove_file(&copy).unwrap();
    std::fs::write(&file, "second\n").unwrap();
    node.start();
    assert_eq!(settled(&mut node.client(), "AUTH first"), "WRONGPASS");
    logged_in(node, "second");
}
