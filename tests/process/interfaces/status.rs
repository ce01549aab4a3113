//! Status over HTTP from real nodes: metrics, Raft state, a node that dies, and the status page.

use crate::admin::ask;
use crate::browser::Browser;
use crate::cluster::{Cluster, Node, TIME_BUDGET, rangekv, until};
use crate::resp::describe;
use serde_json::{Value, json};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

/// Environment variable that names a directory for screenshots of the page.
const PICTURES: &str = "RANGEKV_PICTURES";

/// A key that would add an element to the page if it were taken for markup.
const HOT_KEY: &str = "<img src=x id=injected>&amp;";

/// A response over HTTP.
pub struct Answer {
    pub status: u16,
    headers: String,
    pub body: String,
}

impl Answer {
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|e| panic!("{e}: {}", self.body))
    }

    fn header(&self, name: &str) -> Option<&str> {
        let mut lines = self.headers.lines();
        lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }
}

/// Sends one request on a connection of its own.
pub fn request(to: SocketAddr, head: &str, body: &str) -> std::io::Result<Answer> {
    let mut stream = TcpStream::connect_timeout(&to, TIME_BUDGET)?;
    stream.set_read_timeout(Some(TIME_BUDGET))?;
    let length = body.len();
    let text = format!(
        "{head}\r\nhost: {to}\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}"
    );
    stream.write_all(text.as_bytes())?;
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer)?;
    let answer = String::from_utf8_lossy(&answer).into_owned();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap_or((&answer, ""));
    let status = head
        .split(' ')
        .nth(1)
        .and_then(|status| status.parse().ok());
    Ok(Answer {
        status: status.unwrap_or(0),
        headers: head.to_owned(),
        body: body.to_owned(),
    })
}

pub fn get(to: SocketAddr, path: &str) -> Answer {
    request(to, &format!("GET {path} HTTP/1.1"), "").unwrap_or_else(|e| panic!("{to}{path}: {e}"))
}

/// The value that a store shows for one series of a metric; the count if it is a histogram.
pub fn metric(to: SocketAddr, name: &str, label: Option<(&str, &str)>) -> u64 {
    number(to, name, label).as_u64().unwrap()
}

/// The same for a metric with fractions and without labels.
pub fn gauge(to: SocketAddr, name: &str) -> f64 {
    number(to, name, None).as_f64().unwrap()
}

fn number(to: SocketAddr, name: &str, label: Option<(&str, &str)>) -> Value {
    let metrics = get(to, "/metrics").json();
    let samples = metrics[name]["samples"].as_array().cloned();
    let is_meant =
        |sample: &Value| label.is_none_or(|(name, value)| sample["labels"][name] == value);
    let found = samples.unwrap_or_default().into_iter().find(is_meant);
    let found = found.unwrap_or_else(|| panic!("{name} {label:?} in {metrics}"));
    let number = found.get("value").or(found.get("count"));
    number.unwrap().clone()
}

/// A new cluster uses all formats from its first write on, and a node remembers the version after a
/// restart.
#[test]
fn a_new_cluster_has_the_newest_version() {
    let mut cluster = Cluster::serving(3);
    let newest = u64::from(rangekv_proto::ClusterVersion::CURRENT.0);
    let status = get(cluster.nodes[1].http, "/cluster").json();
    assert_eq!(status["cluster"]["version"], newest);
    assert_eq!(status["cluster"]["version_held_back"], json!([]));
    assert_eq!(status["cluster"]["upgrade"]["state"], "finalized");
    // A node alone can't hear the version from another.
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.nodes[0].start();
    let http = cluster.nodes[0].http;
    until("n1 listens", || {
        match request(http, "GET /metrics HTTP/1.1", "") {
            Ok(answer) if answer.body.contains("rangekv_cluster_version") => Ok(()),
            other => Err(format!("{:?}", other.map(|answer| answer.body))),
        }
    });
    assert_eq!(metric(http, "rangekv_cluster_version", None), newest);
}

#[test]
#[expect(clippy::too_many_lines, reason = "one story, step by step")]
fn metrics_move_and_any_node_answers() {
    let cluster = Cluster::serving(3);
    let addresses: Vec<SocketAddr> = cluster.nodes.iter().map(|node| node.http).collect();
    let mut redis = cluster.nodes[0].client();

    let sets = ("command", "set");
    let before = metric(addresses[0], "rangekv_frontend_requests_total", Some(sets));
    let errors = metric(
        addresses[0],
        "rangekv_frontend_errors_total",
        Some(("kind", "WRONGTYPE")),
    );
    let syncs = metric(addresses[0], "rangekv_log_syncs_total", None);
    for n in 0..10 {
        redis
            .call(&[b"SET", format!("k{n}").as_bytes(), b"v"])
            .unwrap();
    }
    assert_eq!(
        metric(addresses[0], "rangekv_frontend_requests_total", Some(sets)),
        before + 10
    );
    assert_eq!(
        metric(
            addresses[0],
            "rangekv_frontend_errors_total",
            Some(("kind", "WRONGTYPE"))
        ),
        errors
    );
    assert!(metric(addresses[0], "rangekv_log_syncs_total", None) > syncs);
    assert!(
        metric(
            addresses[0],
            "rangekv_frontend_request_seconds",
            Some(("frontend", "redis"))
        ) >= 10
    );
    let text = get(addresses[0], "/metrics?format=prometheus");
    assert!(
        text.headers.contains("openmetrics-text"),
        "{}",
        text.headers
    );
    assert!(text.body.ends_with("# EOF\n"));

    // Every node shows the same leader of range 1, and the range's applied index grows with a
    // change of settings.
    let state = |address: SocketAddr, group: u64| {
        get(address, &format!("/raft/state?group={group}")).json()
    };
    until("one leader in all answers", || {
        let leaders: Vec<Value> = addresses
            .iter()
            .map(|d| state(*d, 1)["leader"]["store"].clone())
            .collect();
        if leaders[0].is_u64() && leaders.iter().all(|leader| *leader == leaders[0]) {
            Ok(())
        } else {
            Err(format!("{leaders:?}"))
        }
    });
    let before = state(addresses[1], 1);
    assert_eq!(before["members"].as_array().map(Vec::len), Some(3));
    let set = json!({ "name": "leader-balance-tolerance", "value": "7" }).to_string();
    let post = "POST /pd/api/v1/config HTTP/1.1\r\ncontent-type: application/json";
    let done = request(addresses[2], post, &set).unwrap();
    assert_eq!(
        (done.status, &done.json()["value"]),
        (200, &json!("7")),
        "{}",
        done.body
    );
    until("the follower applies it", || {
        let now = state(addresses[1], 1)["applied"].as_u64();
        if now > before["applied"].as_u64() {
            Ok(())
        } else {
            Err(format!("{now:?} after {before}"))
        }
    });

    for (path, status, quoted) in [
        ("/raft/state?group=x", 400, "group=\\\"x\\\""),
        ("/raft/state?group=99", 404, "group=99"),
        ("/pd/api/v1/ranges/99", 404, "range 99"),
        ("/nowhere", 404, "/nowhere"),
        ("/partitions/key", 400, "?key="),
    ] {
        let answer = get(addresses[0], path);
        assert_eq!(answer.status, status, "{path}: {}", answer.body);
        assert!(answer.body.contains(quoted), "{path}: {}", answer.body);
        assert_eq!(answer.json()["success"], false);
    }
    let wrong = request(addresses[0], "DELETE /cluster HTTP/1.1", "").unwrap();
    assert_eq!(
        (wrong.status, wrong.header("allow")),
        (405, Some("GET, HEAD"))
    );

    // An HTTP client at the gRPC port and the gRPC client of `probe` at the HTTP port are told
    // about their mistake.
    let wrong = get(cluster.nodes[0].grpc, "/health");
    let said = wrong.json()["message"].to_string();
    assert_eq!(wrong.status, 421, "{said}");
    assert!(
        said.contains(&format!("http://{}/", addresses[0])),
        "{said}"
    );
    let probe = rangekv()
        .args(["probe", &addresses[0].to_string()])
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&probe.stderr).into_owned();
    assert!(
        !probe.status.success() && said.contains("this is the HTTP port"),
        "{said}"
    );
}

#[test]
fn a_dead_node_stays_listed_and_the_page_says_so() {
    let mut cluster = Cluster::serving(3);
    let address = cluster.nodes[0].http;
    let ready = |address| get(address, "/ready").status;
    // Its replicas catch up first.
    until("n1 is ready", || match ready(address) {
        200 => Ok(()),
        status => Err(status.to_string()),
    });
    assert_eq!(get(address, "/health").status, 200);
    let detailed = get(address, "/health/detailed").json();
    assert_eq!(detailed["node"], "n1");
    assert_eq!(
        detailed["groups"].as_array().map(Vec::len),
        detailed["replicas"].as_u64().map(|n| n as usize)
    );

    let again = until("nothing changes", || {
        let listed = get(address, "/cluster");
        let etag = listed.header("etag").ok_or("no ETag")?;
        let again = format!("GET /cluster HTTP/1.1\r\nif-none-match: {etag}");
        match request(address, &again, "") {
            Ok(answer) if answer.status == 304 => Ok(again),
            other => Err(other.map(|answer| answer.body).unwrap_or_default()),
        }
    });

    let url = format!("http://{address}/");
    let profile = cluster.root().join("browser");
    let mut browser = Browser::start(&profile);
    match &mut browser {
        Some(page) => {
            look_at_the_page(page, &url);
            look_at_the_keys(page, &cluster);
            look_at_the_timeline(page, &cluster);
        }
        None => rangekv_testing::record_skip("no Chromium: the page was not looked at"),
    }

    cluster.nodes[2].kill();
    until("n3 is no longer active", || {
        let nodes = get(address, "/cluster").json()["nodes"].clone();
        match (nodes.as_array().map(Vec::len), nodes[2]["status"].as_str()) {
            (Some(3), Some("down")) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    assert_eq!(request(address, &again, "").unwrap().status, 200);
    if let Some(page) = &mut browser {
        page.until("document.querySelector('#stores [data-state=down] h3')?.textContent === 'n3'");
        page.until("document.querySelector('#verdict').textContent.includes('n3 is down')");
        page.until("document.querySelector('#stores [data-state=down] [data-metric=memory]').textContent === '–'");
        page.until(&refreshed("document.querySelector('#history-events [data-ongoing] [href=\"/runbooks/store-down\"]') !== null"));
        keep(page, "one-down");
    }

    cluster.nodes[1].kill();
    if let Some(page) = &mut browser {
        page.until("!document.querySelector('#banner').hidden");
        page.until("document.querySelector('#verdict[data-tone=bad]')?.textContent.includes('no majority')");
        page.until("document.querySelector('#attention li').textContent.startsWith('no-majority')");
        keep(page, "no-leader");
        assert_eq!(page.evaluate("faults"), json!([]));
    }
    // The last node keeps leading until it can no longer believe that the others hear it.
    until("nobody leads", || {
        let refused = get(address, "/pd/api/v1/operators");
        match (refused.status, refused.json()["leader"].clone()) {
            (503, Value::Null) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    cluster.start_all();
    cluster.wait_until_serving();
    if let Some(page) = &mut browser {
        page.until(
            "/^3 stores serve.* ended .* ago/.test(document.querySelector('#verdict').textContent)",
        );
    }
}

/// Checks the page at first sight, with the keyboard, in dark mode and on a phone.
fn look_at_the_page(page: &mut Browser, url: &str) {
    page.resize(1280, 900, false);
    page.prefer("light");
    page.open(url);
    page.until("document.querySelectorAll('#stores > li').length === 3");
    page.until("document.querySelector('#verdict').textContent.startsWith('3 stores serve')");
    page.until(
        "document.querySelector('#stores [data-metric=memory]').textContent.includes('MiB')",
    );
    page.until("document.querySelectorAll('#strip [role=option]').length >= 4");
    page.until("document.querySelectorAll('#strip [role=option][tabindex=\"0\"]').length === 1");
    page.evaluate("document.querySelector('#strip [tabindex=\"0\"]').focus()");
    let press = "document.activeElement.dispatchEvent(new KeyboardEvent('keydown', \
                 { key: KEY, bubbles: true, cancelable: true }))";
    page.evaluate(&press.replace("KEY", "'ArrowRight'"));
    page.evaluate(&press.replace("KEY", "'Enter'"));
    page.until("document.querySelectorAll('#range tbody tr').length === 3");
    page.until(
        "[...document.querySelectorAll('#range tbody td')].some(td => td.textContent === 'leader')",
    );
    keep(page, "laptop-light");
    page.prefer("dark");
    page.resize(390, 844, true);
    page.until("document.documentElement.scrollWidth <= 390");
    keep(page, "phone-dark");
    page.evaluate(&press.replace("KEY", "'Escape'"));
    page.until("document.querySelector('#range').hidden");
    page.resize(1280, 900, false);
    assert_eq!(page.evaluate("faults"), json!([]));
}

/// Checks the lists of hot keys and of the largest keys.
fn look_at_the_keys(page: &mut Browser, cluster: &Cluster) {
    let mut redis = cluster.nodes[0].client();
    until("the large key is written", || {
        match describe(&redis.call(&[b"SET", b"large", &[b'x'; 4096]])).as_str() {
            "+OK" => Ok(()),
            other => Err(other.to_owned()),
        }
    });
    // Few requests are sampled, and samples are forgotten, so the load goes on until the key shows.
    let hottest = refreshed("document.querySelector('#hottest code')?.textContent");
    until("the hot key is listed first", || {
        for _ in 0..128 {
            redis.call(&[b"GET", HOT_KEY.as_bytes()]).ok();
        }
        let first = page.evaluate(&hottest);
        (first == HOT_KEY).then_some(()).ok_or(first.to_string())
    });
    for list in ["most-time", "most-bytes", "client-commands", "client-bytes"] {
        let first = format!("document.querySelector('#{list} code') !== null");
        page.until(&refreshed(&first));
    }
    page.until("document.querySelector('#slowest li') !== null");
    page.until("document.querySelector('#injected') === null");

    page.until("document.querySelector('#largest li') === null");
    page.evaluate("document.querySelector('#find-largest').click()");
    page.until("document.querySelector('#largest code')?.textContent === 'large'");
    page.until("document.querySelector('#largest .metric').textContent.endsWith(' KiB')");
    page.until("!document.querySelector('#find-largest').disabled");
}

/// Checks that the timeline shows the load of [`look_at_the_keys`], and a split.
fn look_at_the_timeline(page: &mut Browser, cluster: &Cluster) {
    until("the split", || {
        ask(cluster, &["range", "split", "--key", HOT_KEY])
    });
    for selector in [
        "#heat [data-redis] path[d^=M]",
        "#charts [data-key=requests]:not([data-empty]) path[d^=M]",
        "#charts [data-key=requests] .ticks div + div",
        "#charts .p50[d^=M]",
        "#charts .p99[d^=M]",
        "#charts [data-key=errors] path[d^=M]",
        "#events [data-key=split] i",
    ] {
        page.until(&refreshed(&format!(
            "document.querySelector('{selector}') !== null"
        )));
    }
    page.evaluate(
        "document.querySelector('#events [data-key=split] i') \
         .dispatchEvent(new PointerEvent('pointermove', { bubbles: true }))",
    );
    page.until("document.querySelector('#tooltip').innerText.includes('Splits: range')");
    page.resize(390, 844, true);
    page.until("document.documentElement.scrollWidth <= 390");
    page.resize(1280, 900, false);
    assert_eq!(page.evaluate("faults"), json!([]));
}

/// An expression that also makes the page poll at once, as it does when its tab becomes visible.
fn refreshed(expression: &str) -> String {
    format!("document.dispatchEvent(new Event('visibilitychange')), {expression}")
}

/// Writes a screenshot of the page if [`PICTURES`] is set.
fn keep(page: &mut Browser, name: &str) {
    if let Some(directory) = std::env::var_os(PICTURES) {
        let path = std::path::Path::new(&directory).join(format!("{name}.png.base64"));
        std::fs::write(path, page.picture()).unwrap();
    }
}
