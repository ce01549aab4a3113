//! DynamoDB's API over a keyspace in memory that is cut into several ranges.

mod access;
mod api;
mod backups;
mod cluster;
mod cross_range;
mod fuzz;
mod indexes;
mod items;
mod leaders;
mod pages;
mod partiql;
mod refusals;
mod streams;
mod tables;
