//! What a team needs in its first month: a cache that evicts, zones, and a look at its load. The scripts in tests/production start their
//! own nodes.

use crate::interfaces::security::check;

#[test]
fn keys_are_evicted_or_writes_refused_beyond_maxmemory() {
    check("../production/cache.py");
}

#[test]
fn a_zone_is_lost_and_the_timeline_hot_keys_and_report_show_what_has_happened() {
    check("../production/insight.py");
}
