//! Machines that are half broken: damaged files, lying links and clocks, clones. The scripts in tests/faults start their own nodes.

use crate::interfaces::security::check;
