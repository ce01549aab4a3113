//! Archives and loads without a cluster. The simulation tests the log shipper, and tests/backup restores real clusters.

mod archive;
mod deletions;
mod formats;
mod load;
mod log_shipper;
mod memory;
