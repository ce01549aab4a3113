//! The tests of this crate that use its public interface alone. They are one program, because each program costs a link.

mod cost;
mod differential;
mod files;
