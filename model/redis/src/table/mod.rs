//! The table of commands: a row for each, with all that is known about it before it is evaluated.
//!
//! The table imports the [types](crate::types). They and the [layout](crate::layout) never import the table.

pub mod action;
pub mod command_docs;
pub(crate) mod commands;
pub mod cross_range_plan;
pub mod key_specs;
pub mod modules;
pub(crate) mod row_builders;
pub mod spec;
pub mod subcommands;
