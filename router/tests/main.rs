//! State that the router's threads share, in every order of their steps. See `store/tests/threads`.

#![allow(dead_code, reason = "the included files have more than the tests use")]

mod cache;
#[path = "../../store/tests/threads/sync.rs"]
mod sync;
