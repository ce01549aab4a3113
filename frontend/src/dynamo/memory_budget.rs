//! Admission control: bounds the memory of parsed requests, and of the items in their answers.
//!
//! A tree of JSON can take a hundred times the bytes of its text, and the text may have come compressed. So a request
//! reserves memory for its tree before it is parsed, and keeps the reservation until it is answered.

use rangekv_node::client::REQUEST_TIME_MAX;
use rangekv_node::request_memory::{self as request, FREE_BYTES, tree_bytes};
use rangekv_node::tables::memory_budget::no_memory;
use rangekv_proto::reservation::copies;
use rangekv_router_dynamo::error::{DynamoError, Exception};
use tokio::sync::{Semaphore, SemaphorePermit};

/// The memory budget of all requests of a node together.
pub struct RequestMemoryBudget {
    bytes: usize,
    /// A permit for each byte.
    free: Semaphore,
}

impl RequestMemoryBudget {
    /// A budget of so many bytes.
    pub fn new(bytes: u32) -> Self {
        let (bytes, free) = (bytes as usize, Semaphore::new(bytes as usize));
        RequestMemoryBudget { bytes, free }
    }

    /// Waits until the budget covers `json`. Fails if it can never fit, if others hold the budget for too long, or if
    /// the process has too little memory.
    pub async fn take(&self, json: &[u8]) -> Result<Option<SemaphorePermit<'_>>, DynamoError> {
        if json.len() < FREE_BYTES {
            return Ok(None);
        }
        let bytes = tree_bytes(json);
        if bytes > self.bytes {
            let (wanted, all) = (bytes >> 20, self.bytes >> 20);
            return Err(DynamoError::validation(format!(
                "The request has too many values: they take {wanted} MiB, and this node has {all} MiB for requests"
            )));
        }
        // The text may have come compressed, and it stays while the request waits.
        request::reserve(json.len()).ok_or_else(no_memory)?;
        match tokio::time::timeout(REQUEST_TIME_MAX, self.free.acquire_many(bytes as u32)).await {
            Ok(Ok(permit)) if request::reserve(bytes + copies::ITEMS * json.len()) => {
                Ok(Some(permit))
            }
            Ok(Ok(_)) => Err(no_memory()),
            _ => Err(DynamoError::new(
                Exception::Throttling,
                "too many large requests at once",
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn objects_count_and_text_that_looks_like_them_does_not() {
        let memory_budget = RequestMemoryBudget::new(1 << 20);
        let objects = format!("[{}0]", r#"{"":0},"#.repeat(2_000));
        assert!(memory_budget.take(objects.as_bytes()).await.is_err());
        let text = serde_json::to_vec(&objects).unwrap();
        let taken = memory_budget.take(&text).await.unwrap();
        assert_eq!(
            memory_budget.free.available_permits(),
            (1 << 20) - text.len()
        );
        drop(taken);
    }
}
