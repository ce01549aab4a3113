//! Finds the tables and items that a request deletes, for the timeline and for backups.

use rangekv_node::Node;
use rangekv_node::backups::flush_points;
use rangekv_proto::backup::deletion::Kind;
use rangekv_router_dynamo::access::RequestPermissions;
use rangekv_router_dynamo::request::{check_table_name, table_of_arn};
use serde_json::Value as Json;
use std::sync::Arc;

/// Takes the point before a `DeleteTable` with this body, if it is allowed. Returns its id; 0 = there is none.
pub async fn take_point(node: &Arc<Node>, access: Option<&RequestPermissions>, body: &[u8]) -> u64 {
    let json = serde_json::from_slice::<Json>(body).unwrap_or_default();
    let is_allowed = |table: &&str| access.is_none_or(|it| it.allows("DeleteTable", table, None));
    match json["TableName"]
        .as_str()
        .map(table_of_arn)
        .filter(is_allowed)
    {
        Some(table) => flush_points::take(node, format!("table {table:.255}")).await,
        None => 0,
    }
}

/// Calls `note` with the name of a table, for each deletion in a valid request.
pub fn each(operation: &str, body: &[u8], note: impl Fn(Kind, &str)) {
    let has_word = |text: &str| text.contains("elete") || text.contains("ELETE");
    let may_mix = operation.contains("Write") || operation.contains("Execute");
    let deletes = has_word(operation) || may_mix && std::str::from_utf8(body).is_ok_and(has_word);
    let Some(Ok(json)) = deletes.then(|| serde_json::from_slice::<Json>(body)) else {
        return;
    };
    let note = |kind, table: Option<&str>| {
        table
            .into_iter()
            .for_each(|it| note(kind, table_of_arn(it)))
    };
    match operation {
        "DeleteTable" => note(Kind::Table, json["TableName"].as_str()),
        "DeleteItem" => note(Kind::Items, json["TableName"].as_str()),
        "BatchWriteItem" => {
            for (table, writes) in json["RequestItems"].as_object().into_iter().flatten() {
                let deletes = array(writes).filter(|it| it["DeleteRequest"].is_object());
                deletes.for_each(|_| note(Kind::Items, Some(table)));
            }
        }
        _ => {
            let lists = ["TransactItems", "TransactStatements", "Statements"];
            for part in lists.iter().flat_map(|it| array(&json[it])).chain([&json]) {
                let table = part["Delete"]["TableName"].as_str();
                note(Kind::Items, table.or_else(|| deleted_from(part)));
            }
        }
    }
}

fn array(json: &Json) -> impl Iterator<Item = &Json> {
    json.as_array().into_iter().flatten()
}

/// The table of PartiQL's `DELETE FROM table`.
fn deleted_from(part: &Json) -> Option<&str> {
    let mut words = part["Statement"].as_str()?.split_whitespace();
    words.next()?.eq_ignore_ascii_case("DELETE").then_some(())?;
    let table = words.nth(1)?.trim_matches('"');
    check_table_name(table).ok()
}
