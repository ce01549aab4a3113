#!/usr/bin/env python3
"""Tests the rule of growth.py with synthetic runs. It needs only Python's standard library, and starts no process."""
import random
import unittest

import growth
import heap

USUAL = {"heap": 150, "memory": 200, "disk": 160, "files": 60, "threads": 30, "latency": 4}


def run(resource="heap", added=lambda minute: 0, minutes=60, owner="n1", kib_a_second=256, backup_from=0, orders_a_second=0):
    """The samples of two stores. n2 is restarted every 20 minutes. `added` changes one resource of one of them.

    The backup moves from n2 to n1 at the minute `backup_from`.
    """
    samples = []
    for seconds in range(0, minutes * 60, 10):
        sample = {name: {"n1": value, "n2": value} for name, value in USUAL.items()}
        sample[resource][owner] += added(seconds / 60)
        sample["runs_backup"] = {"n1": seconds >= backup_from * 60, "n2": seconds < backup_from * 60}
        sample["served"] = {"orders": seconds * orders_a_second}
        pids = {"n1": 1, "n2": 2 + seconds // 1200}
        samples.append(sample | {"seconds": seconds, "written_bytes": seconds * kib_a_second << 10, "pid": pids})
    return samples


def growing(*arguments, **named):
    return [(it.resource, it.owner) for it in growth.judge(run(*arguments, **named)) if it.grows]


def saw(minute, period, height):
    return (minute / period) % 1 * height


class Growth(unittest.TestCase):
    def test_a_steady_leak_of_each_resource_is_found(self):
        for resource, each_minute in {"heap": 0.4, "memory": 2, "disk": 0.7, "files": 0.2, "threads": 0.1, "latency": 2}.items():
            added = (lambda minute: 1.06 ** minute * each_minute) if resource == "latency" else lambda minute: minute * each_minute
            self.assertEqual(growing(resource, added), [(resource, "n1")])

    def test_a_leak_at_every_seventh_fault_is_found(self):
        self.assertEqual(growing("threads", lambda minute: minute // 7), [("threads", "n1")])

    def test_a_leak_below_saw_teeth_and_noise_is_found(self):
        for seed in range(50):
            draw = random.Random(seed)
            period = draw.uniform(0.5, 5)
            self.assertTrue(growing("disk", lambda minute: 1.5 * minute + saw(minute, period, 48) + draw.gauss(0, 4)), seed)

    def test_saw_teeth_and_noise_pass(self):
        for seed in range(50):
            draw = random.Random(seed)
            period = draw.uniform(0.5, 15)
            self.assertFalse(growing("disk", lambda minute: saw(minute, period, 48) + draw.gauss(0, 4)), seed)

    def test_a_cache_that_fills_during_the_warm_up_passes(self):
        self.assertFalse(growing("heap", lambda minute: 10 * min(minute, 12), minutes=30))

    def test_a_single_step_passes_whenever_it_comes(self):
        for at in range(60):
            self.assertFalse(growing("heap", lambda minute: 50 * (minute >= at)), at)

    def test_the_move_of_the_backup_is_no_step_and_hides_no_leak(self):
        for at in range(60):
            self.assertFalse(growing("heap", lambda minute: 20 * (minute >= at) + 20 * (minute >= 45), backup_from=at), at)
            self.assertTrue(growing("heap", lambda minute: 20 * (minute >= at) + minute, backup_from=at), at)

    def test_the_records_of_a_stream_pass_and_hide_no_leak(self):
        each_minute = 60 * 400 * growth.STREAM_RECORD_BYTES / growth.MIB
        self.assertTrue(growing("disk", lambda minute: each_minute * minute))
        self.assertFalse(growing("disk", lambda minute: each_minute * minute, orders_a_second=400))
        self.assertTrue(growing("disk", lambda minute: 2 * each_minute * minute, orders_a_second=400))

    def test_ever_higher_spikes_of_faults_pass(self):
        self.assertFalse(growing("latency", lambda minute: 100 * minute * (minute % 1 < 0.4)))

    def test_a_longer_run_finds_a_slower_leak(self):
        self.assertFalse(growing("heap", lambda minute: minute / 10))
        self.assertTrue(growing("heap", lambda minute: minute / 10, minutes=240))

    def test_only_the_disk_of_a_restarted_store_is_judged(self):
        self.assertFalse(growing("heap", lambda minute: minute, owner="n2"))
        self.assertEqual(growing("disk", lambda minute: minute, owner="n2"), [("disk", "n2")])

    def test_a_run_that_could_not_show_a_leak_gets_no_verdict(self):
        self.assertRaises(growth.TooShort, growing, minutes=25)
        self.assertRaises(growth.TooShort, growing, kib_a_second=16)
        self.assertRaises(growth.TooShort, growing, minutes=30, backup_from=20)
        samples = [it | {"runs_backup": {"n1": False, "n2": False}} for it in run()]
        self.assertRaisesRegex(ValueError, "no store was seen", growth.judge, samples)
        self.assertRaisesRegex(ValueError, "miscounted", growing, "heap", lambda minute: -150)
        samples = run()
        samples[-1]["pid"]["n1"] = 9
        self.assertRaisesRegex(ValueError, "restarted", growth.judge, samples)
        samples = run()
        for sample in samples[200:]:
            del sample["latency"]["n1"]
        self.assertRaisesRegex(ValueError, "no samples", growth.judge, samples)

    def test_the_allocator_has_the_version_whose_layout_is_known(self):
        heap.check_layout()


if __name__ == "__main__":
    unittest.main()
