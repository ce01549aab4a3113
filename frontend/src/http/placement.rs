//! `/pd/api/v1`: the state and work of the placement driver, with the same names as in
//! `rangekv ctl --json`.
//!
//! Every answer says whose view it shows. Information that only the placement driver's leader has
//! is answered with 503 while there is no leader.

use super::answer::{HttpError, JsonResponse};
use super::snapshot::{self, StatusSnapshot};
use rangekv_node::admin::wire::{OperatorInfo, RangeDetail};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// An overview of the cluster.
pub fn status(snapshot: &StatusSnapshot) -> JsonResponse {
    answer(snapshot, "status", &snapshot.overview.status)
}

/// All stores.
pub fn stores(snapshot: &StatusSnapshot) -> JsonResponse {
    answer(snapshot, "stores", &snapshot.overview.status.stores)
}

/// All ranges, in key order.
pub fn ranges(snapshot: &StatusSnapshot) -> JsonResponse {
    let ranges = snapshot.overview.ranges.iter().map(snapshot::range);
    answer(snapshot, "ranges", &Value::from_iter(ranges))
}

/// One range, with the state of each of its replicas.
pub fn range(snapshot: &StatusSnapshot, mut detail: RangeDetail) -> JsonResponse {
    // The replicas know their own state. The load is known to the placement driver.
    let mut all = snapshot.overview.ranges.iter();
    if let Some(known) = all.find(|r| r.id == detail.range.id) {
        (detail.range.reads, detail.range.writes) = (known.reads, known.writes);
        detail.range.keys = known.keys;
        for replica in &mut detail.range.replicas {
            let mut replicas = known.replicas.iter();
            replica.lagging = replicas.any(|r| r.id == replica.id && r.lagging);
        }
    }
    let value = json!({
        "source": snapshot.source(),
        "range": snapshot::range(&detail.range),
        "replicas": detail.replicas,
    });
    JsonResponse::json(&value)
}

/// Running operators.
pub fn operators(snapshot: &StatusSnapshot) -> Result<JsonResponse, HttpError> {
    of_leader(snapshot, "operators")?;
    Ok(answer(snapshot, "operators", &select(snapshot, true)))
}

/// Finished operators, the newest last.
pub fn history(snapshot: &StatusSnapshot) -> Result<JsonResponse, HttpError> {
    of_leader(snapshot, "the history of operators")?;
    Ok(answer(snapshot, "history", &select(snapshot, false)))
}

/// The schedulers, what they do, and why they do no more.
pub fn schedulers(snapshot: &StatusSnapshot) -> Result<JsonResponse, HttpError> {
    of_leader(snapshot, "schedulers")?;
    let schedulers = &snapshot.overview.schedulers;
    Ok(answer(snapshot, "schedulers", schedulers))
}

/// All settings, with their values, defaults and meanings.
pub fn config(snapshot: &StatusSnapshot) -> Result<JsonResponse, HttpError> {
    of_leader(snapshot, "the configuration")?;
    let settings = &snapshot.overview.settings;
    Ok(answer(snapshot, "settings", settings))
}

/// The body of `POST /pd/api/v1/config`.
#[derive(Deserialize, Debug, PartialEq, Eq)]
#[serde(deny_unknown_fields)]
pub struct SetConfigBody {
    /// A name from `/pd/api/v1/config`.
    pub name: String,
    /// The new value, with a unit if the setting has one.
    pub value: String,
}

/// Parses the body of `POST /pd/api/v1/config`. `content_type` must be JSON: a page of another site
/// can't send that without a preflight request, which is never granted here.
pub fn set_config(content_type: Option<&str>, body: &[u8]) -> Result<SetConfigBody, HttpError> {
    let expected = r#"expected {"name":"replication-factor","value":"3"}"#;
    let content_type = content_type.unwrap_or_default();
    let essence = content_type.split(';').next().unwrap_or_default();
    if !essence.trim().eq_ignore_ascii_case("application/json") {
        let why = format!("Content-Type {content_type:?}: expected application/json");
        return Err(HttpError::UnsupportedMediaType(why));
    }
    serde_json::from_slice(body).map_err(|error| {
        let body = String::from_utf8_lossy(&body[..body.len().min(200)]);
        HttpError::BadRequest(format!("{body:?}: {error}; {expected}"))
    })
}

/// Parses the id in `/pd/api/v1/ranges/{id}`.
pub fn range_id(text: &str) -> Result<u64, HttpError> {
    let digits = text.bytes().all(|b| b.is_ascii_digit());
    let why = || format!("range {text:?}: expected a number; /pd/api/v1/ranges lists them");
    let id = text.parse().ok().filter(|_| digits);
    id.ok_or_else(|| HttpError::BadRequest(why()))
}

fn select(snapshot: &StatusSnapshot, running: bool) -> Vec<&OperatorInfo> {
    let all = snapshot.overview.operators.iter();
    all.filter(|o| (o.state == "running") == running).collect()
}

fn answer(snapshot: &StatusSnapshot, name: &str, value: &impl Serialize) -> JsonResponse {
    let value = serde_json::to_value(value).expect("plain data");
    let mut body = json!({ "source": snapshot.source() });
    if let Value::Array(list) = &value {
        body["count"] = json!(list.len());
    }
    body[name] = value;
    JsonResponse::json(&body)
}

fn of_leader(snapshot: &StatusSnapshot, what: &str) -> Result<(), HttpError> {
    if snapshot.is_of_leader() {
        return Ok(());
    }
    let why = format!("{what}: the placement driver has no leader that this store can reach");
    Err(HttpError::unavailable(why))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::snapshot::tests::example;

    #[test]
    fn without_a_leader_only_what_this_store_knows() {
        let mut snapshot = example();
        assert!(operators(&snapshot).is_ok() && config(&snapshot).is_ok());
        snapshot.overview.status.placement_leader = None;
        for refused in [
            operators(&snapshot),
            history(&snapshot),
            schedulers(&snapshot),
            config(&snapshot),
        ] {
            assert!(matches!(refused, Err(HttpError::Unavailable { .. })));
        }
    }

    #[test]
    fn a_setting_is_changed_by_json_alone() {
        let body = br#"{"name":"replication-factor","value":"3"}"#;
        let set = |content_type, body: &[u8]| set_config(content_type, body);
        assert_eq!(
            set(Some("application/json; charset=utf-8"), body),
            Ok(SetConfigBody {
                name: "replication-factor".into(),
                value: "3".into()
            })
        );
        for content_type in [None, Some("text/plain"), Some("application/jsonp")] {
            let refused = set(content_type, body);
            assert!(matches!(refused, Err(HttpError::UnsupportedMediaType(_))));
        }
        let refused = set(Some("application/json"), br#"{"name":3}"#);
        let Err(HttpError::BadRequest(why)) = refused else {
            panic!("{refused:?}");
        };
        assert!(why.contains("name") && why.contains("expected {"), "{why}");
    }

    #[test]
    fn ids_are_digits() {
        assert_eq!(range_id("7"), Ok(7));
        for text in ["", "x", "-1", "+7", "99999999999999999999"] {
            let refused = range_id(text);
            assert!(
                matches!(&refused, Err(HttpError::BadRequest(why)) if why.contains(text)),
                "{refused:?}"
            );
        }
    }
}
