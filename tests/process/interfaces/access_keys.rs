//! Access keys close the DynamoDB frontend of every node, and it stays closed after a crash.

use super::grpc::python;
use crate::cluster::{Cluster, Node, until};
use std::process::Command;

/// The answer to a ListTables over HTTP/2, once the node serves. curl signs it if `key` has `ID:SECRET`.
fn list_tables(node: &Node, key: Option<&str>) -> String {
    until("an answer", || {
        let mut curl = Command::new("curl");
        curl.args([
            "-s",
            "--http2-prior-knowledge",
            "-d",
            "{}",
            "-H",
            "X-Amz-Target: DynamoDB_20120810.ListTables",
        ]);
        if let Some(key) = key {
            curl.args(["--aws-sigv4", "aws:amz:here:dynamodb", "--user", key]);
        }
        let output = curl
            .arg(format!("http://{}/", node.dynamo))
            .output()
            .expect("curl");
        let answer = String::from_utf8_lossy(&output.stdout).into_owned();
        if answer.is_empty() || answer.contains("ServiceUnavailable") {
            return Err(answer);
        }
        Ok(answer)
    })
}

#[test]
fn boto3_and_the_aws_cli_with_replicated_keys() {
    let mut cluster = Cluster::serving(3);
    let output = Command::new(python())
        .arg(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/tests/dynamo/signed.py"
        ))
        .args([
            env!("CARGO_BIN_EXE_rangekv"),
            &cluster.nodes[0].grpc.to_string(),
        ])
        .args(
            cluster
                .nodes
                .iter()
                .map(|node| format!("http://{}", node.dynamo)),
        )
        .output()
        .expect("the Python that `./x setup` installs");
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );

    let audit = |node: &Node| std::fs::read_to_string(node.data_dir.join("audit.log")).unwrap();
    let logs: String = cluster
        .nodes
        .iter()
        .map(|node| node.output() + &audit(node))
        .collect();
    for words in [
        ["admin", "CreateTable", "orders"],
        ["report", "AccessDenied", "PartiQLDelete:orders"],
    ] {
        assert!(
            logs.lines()
                .any(|line| words.iter().all(|word| line.contains(word))),
            "{words:?}"
        );
    }
    for secret in String::from_utf8_lossy(&output.stdout).lines() {
        assert!(!logs.contains(secret));
    }

    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.start_all();
    for node in &cluster.nodes {
        assert!(list_tables(node, None).contains("MissingAuthenticationToken"));
    }
}

#[test]
fn a_file_of_keys_closes_the_frontend_from_the_start() {
    let mut cluster = Cluster::new(1);
    let file = cluster.root().join("credentials");
    std::fs::write(
        &file,
        "[default]\naws_access_key_id = ID\naws_secret_access_key = hush\n",
    )
    .unwrap();
    cluster.nodes[0]
        .flags
        .push(format!("--dynamo-credentials-file={}", file.display()));
    cluster.start_all();
    for (key, answer) in [
        (None, "MissingAuthenticationToken"),
        (Some("ID:other"), "InvalidSignature"),
        (Some("ID:hush"), "TableNames"),
    ] {
        let found = list_tables(&cluster.nodes[0], key);
        assert!(found.contains(answer), "{found}");
    }
}
