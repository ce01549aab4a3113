//! The table of commands: a row for each, with all that is known about it before it is evaluated.
//!
//! The table imports the [types](crate::types). They and the [layout](crate::layout) never import the table.

pub mod action;
pub mod command_docs;
pub(crate) mod commands;
pub mod key_specs;
pub mod modules;
pub mod plan;
pub(crate) mod row;
pub mod spec;
pub mod subcommands;
