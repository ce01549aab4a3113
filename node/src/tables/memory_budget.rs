//! Reserves memory for the items in the replies of ranges.

use crate::request_memory::{self as request, FREE_BYTES};
use rangekv_model_dynamo::command::{DynamoReply, OperationResult};
use rangekv_model_dynamo::stream::ItemChangeRecord;
use rangekv_model_dynamo::value::{Item, item_values};
use rangekv_proto::reservation::{copies, overhead};
use rangekv_router_dynamo::error::{DynamoError, Exception};

tokio::task_local! {
    /// Whether the current request makes a tree of JSON of the items that it reads.
    static MAKES_TREE: bool;
}

/// Reserves memory for the items in a reply of `bytes` from a range, and for the answer that is made of them.
pub fn reserve_for_items(reply: &DynamoReply, bytes: usize) -> bool {
    if bytes < FREE_BYTES {
        return true;
    }
    let of_change = |change: ItemChangeRecord| {
        sum([Some(&change.key), change.old.as_ref(), change.new.as_ref()])
    };
    let of_ended = |ended: &OperationResult| match ended {
        OperationResult::Done(done) => sum([done.old.as_ref(), done.new.as_ref()]),
        OperationResult::ConditionFailed(item) => sum([item.as_ref()]),
        OperationResult::Invalid(_) => 0,
    };
    let values: usize = match reply {
        DynamoReply::Ended(all)
        | DynamoReply::Cancelled(all)
        | DynamoReply::Stamped(_, all)
        | DynamoReply::WithEffects(all, _) => all.iter().map(of_ended).sum(),
        DynamoReply::Page(page) => page.items.values(),
        DynamoReply::Changes(all, _) => {
            let changes = all
                .iter()
                .filter_map(|(_, record)| ItemChangeRecord::decode(record));
            changes.map(of_change).sum()
        }
        _ => 0,
    };
    // `Query`, `Scan` and `GetItem` write their items directly to the answer. Other operations make a tree of them.
    let value_bytes = match MAKES_TREE.try_with(|makes| *makes) {
        Ok(false) => overhead::JSON_VALUE,
        _ => overhead::JSON_OBJECT + 2 * overhead::JSON_VALUE,
    };
    request::reserve(copies::ITEMS * bytes + values * value_bytes)
}

fn sum<const N: usize>(items: [Option<&Item>; N]) -> usize {
    items.into_iter().flatten().map(item_values).sum()
}

/// Runs `work`, which answers a request for `operation`.
pub fn answering<F: Future>(operation: &str, work: F) -> impl Future<Output = F::Output> {
    MAKES_TREE.scope(!matches!(operation, "GetItem" | "Query" | "Scan"), work)
}

/// The error for a request that has found no memory, and has written nothing.
pub fn no_memory() -> DynamoError {
    DynamoError::new(Exception::Throttling, request::NO_MEMORY)
}
