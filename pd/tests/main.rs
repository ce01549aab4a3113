//! The tests of this crate that use its public interface alone. They are one program, because each program costs a link.

mod convergence;
mod scale;
mod schedule;
mod steady;

// Shared by the tests.
mod loaded;
mod model;
