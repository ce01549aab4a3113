//! Which requests a store accepts from a web page in a browser, and which it refuses.

use crate::cluster::{Cluster, TIME_BUDGET};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

/// Sends a request. Returns the status, and the whole answer in lower case.
fn ask(to: SocketAddr, line: &str, headers: &[&str], body: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(to).unwrap();
    stream.set_read_timeout(Some(TIME_BUDGET)).unwrap();
    let mut text = format!("{line} HTTP/1.1\r\nConnection: close\r\n");
    if !headers.iter().any(|header| header.starts_with("Host:")) {
        text += &format!("Host: {to}\r\n");
    }
    headers
        .iter()
        .for_each(|header| text += &format!("{header}\r\n"));
    text += &format!("Content-Length: {}\r\n\r\n{body}", body.len());
    stream.write_all(text.as_bytes()).unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    let status = answer.split(' ').nth(1).and_then(|s| s.parse().ok());
    let status = status.unwrap_or_else(|| panic!("{line}: {answer:?}"));
    (status, answer.to_ascii_lowercase())
}

#[test]
fn pages_of_other_sites_change_nothing() {
    let cluster = Cluster::serving(1);
    let node = &cluster.nodes[0];
    let kv = SocketAddr::new(node.grpc.ip(), 9080);
    let pair = r#"{"key":"page","value":"x"}"#;
    let setting = r#"{"name":"leader-balance-tolerance","value":"7"}"#;
    let foreign_origin = "Origin: http://foreign.example";
    let form = "Content-Type: text/plain";
    let json = "Content-Type: application/json";
    let rebound = "Host: foreign.example";
    let browser = "User-Agent: Mozilla/5.0";
    let config = "POST /pd/api/v1/config";
    for (to, line, headers, body, status) in [
        // Requests that an HTML form can send.
        (kv, "POST /kv/set", vec![foreign_origin, form], pair, 403),
        (
            kv,
            "POST /kv/delete?key=page",
            vec![foreign_origin],
            "",
            403,
        ),
        (node.http, config, vec![foreign_origin, form], setting, 403),
        (node.grpc, "POST /", vec![foreign_origin, form], "", 421),
        // The preflight request, which a browser sends before any other kind of request.
        (kv, "OPTIONS /kv/set", vec![foreign_origin], "", 405),
        (
            node.http,
            "OPTIONS /pd/api/v1/config",
            vec![foreign_origin],
            "",
            405,
        ),
        // A page whose host name was changed to resolve to this node (DNS rebinding).
        (
            kv,
            "POST /kv/set",
            vec![rebound, foreign_origin, json],
            pair,
            421,
        ),
        (kv, "GET /kv/list", vec![rebound, browser], "", 421),
        (
            node.http,
            config,
            vec![rebound, foreign_origin, json],
            setting,
            421,
        ),
        (node.http, "GET /cluster", vec![rebound, browser], "", 421),
        // Requests by people and scripts.
        (kv, "GET /kv/get?key=page", vec![browser], "", 404),
        (kv, "POST /kv/set", vec![], pair, 200),
        (
            kv,
            "GET /kv/get?key=page",
            vec!["Host: kv.example.com"],
            "",
            200,
        ),
        (node.http, config, vec![json], setting, 200),
        (node.http, "GET /", vec![browser], "", 200),
        (
            node.http,
            "GET /metrics",
            vec!["Host: n1.example.com"],
            "",
            200,
        ),
    ] {
        let (found, answer) = ask(to, line, &headers, body);
        assert_eq!(found, status, "{line} {headers:?}: {answer}");
        let allowed = answer.contains("access-control-");
        assert!(!allowed, "{line} {headers:?}: {answer}");
    }
}

/// A page of the browser's own machine may use the DynamoDB port after its browser has sent a preflight
/// request. Pages of other sites may not, although signatures are not verified.
#[test]
fn sdks_in_pages_reach_the_dynamodb_frontend() {
    let cluster = Cluster::serving(1);
    let to = cluster.nodes[0].dynamo;
    let origin = "Origin: http://localhost:3000";
    let create = "X-Amz-Target: DynamoDB_20120810.CreateTable";
    let table = r#"{"TableName":"tab","BillingMode":"PAY_PER_REQUEST",
        "AttributeDefinitions":[{"AttributeName":"k","AttributeType":"S"}],
        "KeySchema":[{"AttributeName":"k","KeyType":"HASH"}]}"#;
    for foreign_origin in [
        "Origin: https://foreign.example",
        "Origin: https://localhost.foreign.example",
        "Origin: null",
    ] {
        // The second host name is one that was changed to resolve to this node (DNS rebinding).
        for host in [format!("Host: {to}"), "Host: foreign.example".into()] {
            for line in ["OPTIONS /", "POST /"] {
                let (status, answer) = ask(to, line, &[foreign_origin, &host, create], table);
                assert_eq!(status, 403, "{answer}");
                assert!(answer.contains("--dynamo-pages"), "{answer}");
                assert!(!answer.contains("access-control-"), "{answer}");
            }
        }
    }
    let target = "X-Amz-Target: DynamoDB_20120810.ListTables";
    let wanted = "Access-Control-Request-Headers: x-amz-target,authorization";
    let (status, answer) = ask(to, "OPTIONS /", &[origin, wanted], "");
    assert_eq!(status, 200, "{answer}");
    for header in [
        "access-control-allow-origin: http://localhost:3000\r\n",
        "access-control-allow-headers: x-amz-target,authorization\r\n",
    ] {
        assert!(answer.contains(header), "{answer}");
    }
    let (status, answer) = ask(to, "POST /", &[origin, target], "{}");
    assert_eq!(status, 200, "{answer}");
    assert!(answer.contains(r#""tablenames":[]"#), "{answer}");
    assert!(answer.contains("access-control-allow-origin: http://localhost:3000\r\n"));
    // Requests that do not come from a page get none of these headers.
    for (line, headers) in [
        ("OPTIONS /", vec![wanted]),
        ("POST /", vec![target]),
        ("GET /", vec![]),
    ] {
        let (status, answer) = ask(to, line, &headers, "{}");
        assert_eq!(status, 200, "{answer}");
        assert!(!answer.contains("access-control-"), "{line}: {answer}");
    }
    // An HTML form cannot name an operation.
    let request = r#"{"TableName":"tab"}"#;
    let (status, answer) = ask(to, "POST /", &[origin, "Content-Type: text/plain"], request);
    assert_eq!(status, 400, "{answer}");
}
