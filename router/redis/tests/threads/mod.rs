//! State that the frontend's threads share, in every order of their steps. See `store/tests/threads`.

#![allow(dead_code, reason = "these files have more than the tests use")]

pub mod poll;
mod server;
#[path = "../../../../store/tests/threads/sync.rs"]
pub mod sync;
