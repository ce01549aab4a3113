//! HashiCorp Vault keeps its secrets, and the lock of its active node, in a DynamoDB table of the cluster.

use super::status::request;
use crate::cluster::{Cluster, Node, draw_ports, until};
use crate::process::Process;
use rangekv_testing::skip;
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

#[test]
fn a_standby_takes_over_with_all_secrets() {
    if let Err(error) = Command::new("vault").arg("version").output() {
        skip!("needs vault from conda-forge: {error}");
    }
    let mut cluster = Cluster::serving(3);
    // One after the other, because a Vault that starts makes the table if there is none.
    let mut first = Vault::start(cluster.root(), &cluster.nodes[0]);
    let mut second = Vault::start(cluster.root(), &cluster.nodes[1]);
    let shares = json!({ "secret_shares": 1, "secret_threshold": 1 });
    let keys = first.ok("PUT sys/init", &shares);
    let unseal = json!({ "key": keys["keys"][0] });
    for (vault, state) in [(&mut first, ACTIVE), (&mut second, STANDBY)] {
        vault.token = keys["root_token"].as_str().expect("a token").to_owned();
        assert_eq!(vault.ok("PUT sys/unseal", &unseal)["sealed"], false);
        vault.wait_for(state);
    }

    first.ok("POST sys/mounts/kv", &json!({ "type": "kv" }));
    let secret = |name: &str| json!({ "password": name.repeat(2000) });
    for name in ["shop/db", "shop/mail", "old/db"] {
        first.ok(&format!("PUT kv/{name}"), &secret(name));
    }
    first.ok("DELETE kv/old/db", &Value::Null);

    // A machine is lost, with the active Vault and its node. The lock expires within 15 seconds.
    drop(first);
    cluster.nodes[0].kill();
    second.wait_for(ACTIVE);
    second.ok("PUT kv/new", &secret("new"));
    let data = |request: &str| second.ok(request, &Value::Null)["data"].take();
    assert_eq!(data("LIST kv/")["keys"], json!(["new", "shop/"]));
    for name in ["shop/db", "shop/mail", "new"] {
        assert_eq!(data(&format!("GET kv/{name}")), secret(name));
    }
}

/// The statuses with which `sys/health` answers.
const ACTIVE: u16 = 200;
const STANDBY: u16 = 429;
const NOT_INITIALIZED: u16 = 501;

/// A server of Vault. Dropping it kills it.
struct Vault {
    address: SocketAddr,
    token: String,
    process: Process,
}

impl Vault {
    /// Starts a server that uses the DynamoDB frontend of `node`, with its files in `root`.
    fn start(root: &Path, node: &Node) -> Vault {
        let [address, peers] = draw_ports();
        let configuration = json!({
            "storage": { "dynamodb": {
                "endpoint": format!("http://{}", node.dynamo), "region": "us-east-1", "ha_enabled": "true",
                "access_key": "any", "secret_key": "any",
            } },
            "listener": { "tcp": { "address": address, "cluster_address": peers, "tls_disable": true } },
            "api_addr": format!("http://{address}"),
            "cluster_addr": format!("https://{peers}"),
            "disable_mlock": true,
        });
        let file = root.join(format!("vault-{}.json", node.name));
        std::fs::write(&file, configuration.to_string()).unwrap();
        let mut command = Command::new("vault");
        // Variables of AWS and of Vault would override the file.
        let path = std::env::var_os("PATH").unwrap_or_default();
        command.env_clear().env("PATH", path).env("HOME", root);
        command.arg("server").arg("-config").arg(&file);
        let process = Process::spawn("vault", &mut command, &file.with_extension("log"));
        let token = String::new();
        let vault = Vault {
            address,
            token,
            process,
        };
        vault.wait_for(NOT_INITIALIZED);
        vault
    }

    fn wait_for(&self, status: u16) {
        until(&format!("Vault's health is {status}"), || {
            match request(self.address, "GET /v1/sys/health HTTP/1.0", "") {
                Ok(answer) if answer.status == status => Ok(()),
                Ok(answer) => Err(answer.body),
                Err(error) => Err(error.to_string()),
            }
        });
    }

    /// The answer to a request, such as `GET kv/a`, that must succeed; null if it has no body.
    fn ok(&self, line: &str, body: &Value) -> Value {
        // With HTTP/1.0 the answer does not come in chunks.
        let target = line.replacen(' ', " /v1/", 1);
        let head = format!("{target} HTTP/1.0\r\nx-vault-token: {}", self.token);
        let answer = request(self.address, &head, &body.to_string()).unwrap();
        match answer.status {
            200 => answer.json(),
            204 => Value::Null,
            status => panic!("{line}: {status} {}", answer.body),
        }
    }
}

impl Drop for Vault {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("──── Vault at {}\n{}", self.address, self.process.output());
        }
    }
}
