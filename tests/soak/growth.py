"""Decides whether a resource keeps growing. This module is pure: it sees only the samples of a run.

The clients' data is bounded, and the stores' caches and logs are full after the warm-up. From then on each resource must level off.
The rest of the run is cut into thirds, and a third's *level* is the lower quartile of its samples. A resource *keeps growing* if
its level rises by more than its tolerance from the first third to the second, and again from the second to the last.

- The lower quartile ignores the spikes of faults, and follows the troughs of the saw teeth that compactions and log segments make.
- A single step is no leak.
- A restart would hide a leak of memory, files or threads, and the refilling of caches after it would look like one.
  So these resources are judged only for processes that have lived through the whole run.
- The continuous backup takes memory and threads wherever it runs. So a process is judged by its samples with the backup, or by
  those without it, whichever are more.
- A table's stream must keep its records for a day. So their size is subtracted from the disk of each store.
- A leak below the tolerance passes. The tolerance holds for a third of any length, so a longer run finds a slower leak.
- A leak that begins in the second half of the run makes only one step, and passes. Look at the plot.
"""
import dataclasses
import statistics

MIB = 1 << 20
# The warm-up lasts until the backup's retention has begun, and the clients have written more than a store's log and caches hold.
WARM_UP_SECONDS, WARM_UP_BYTES = 600, 192 * MIB
# A third must hold a whole saw tooth, and several faults.
THIRD_SECONDS_MIN = 300
# The size on disk of one record in the stream of the load `orders`. It has 80 bytes before compression.
STREAM_RECORD_BYTES = 40


@dataclasses.dataclass(frozen=True)
class Resource:
    """A field of the samples. Its tolerance is the greater of `share` of the earlier level, and `least`."""

    title: str
    share: float
    least: float
    ends_with_process: bool = False


RESOURCES = {
    "heap": Resource("allocated memory, MiB", 0.03, 2, ends_with_process=True),
    # The allocator keeps free blocks for each thread and size, up to the greatest need so far. docs/design/reliability.md has figures.
    "memory": Resource("resident memory, MiB", 0.10, 2, ends_with_process=True),
    "disk": Resource("disk, MiB", 0.05, 4),
    "files": Resource("file descriptors", 0, 2, ends_with_process=True),
    "threads": Resource("threads", 0, 1, ends_with_process=True),
    # Other programs on the machine change latencies, so only a large rise counts.
    "latency": Resource("median latency, ms", 0.5, 1),
}


class TooShort(Exception):
    """The run has ended too soon after its warm-up for a verdict."""


@dataclasses.dataclass(frozen=True)
class Verdict:
    """The levels of one resource of one owner: a store, the archive or a workload."""

    resource: str
    owner: str
    levels: tuple

    @property
    def grows(self):
        resource = RESOURCES[self.resource]
        steps = zip(self.levels, self.levels[1:])
        return all(after - before > max(before * resource.share, resource.least) for before, after in steps)


def judge(samples):
    """A verdict for each resource of each owner that can be judged. samples.py describes a sample."""
    began, ended = warm_up_end(samples), samples[-1]["seconds"] if samples else 0
    if began is None or ended - began < 3 * THIRD_SECONDS_MIN:
        raise TooShort(f"a verdict needs {3 * THIRD_SECONDS_MIN // 60} minutes after the warm-up, which lasts "
                       f"{WARM_UP_SECONDS // 60} minutes and until {WARM_UP_BYTES // MIB} MiB are written")
    steady = never_restarted(samples)
    if not steady:
        raise ValueError("all stores were restarted, so a leak could not show")
    if not any(any(it["runs_backup"].values()) for it in samples):
        raise ValueError("no store was seen to run the backup")
    warm, verdicts = [it for it in samples if it["seconds"] >= began], []
    for store in steady:
        if not 0.1 < level(warm, "heap", store) / level(warm, "memory", store) < 2:
            raise ValueError(f"the heap of {store} is miscounted: it is far from its resident memory")
    for name, resource in RESOURCES.items():
        for owner in steady if resource.ends_with_process else owners(samples, name):
            judged = in_usual_role(warm, owner) if resource.ends_with_process else warm
            verdicts.append(Verdict(name, owner, tuple(level(third, name, owner) for third in thirds(judged))))
    return verdicts


def in_usual_role(samples, store):
    usual = statistics.mode(it["runs_backup"][store] for it in samples)
    kept = [it for it in samples if it["runs_backup"][store] == usual]
    if (samples[-1]["seconds"] - samples[0]["seconds"]) * len(kept) / len(samples) < 3 * THIRD_SECONDS_MIN:
        raise TooShort(f"a verdict needs {3 * THIRD_SECONDS_MIN // 60} minutes in which {store} has one role in the backup")
    return kept


def thirds(samples):
    return [samples[len(samples) * n // 3:len(samples) * (n + 1) // 3] for n in range(3)]


def warm_up_end(samples):
    """In seconds of the run. None if the warm-up has not ended."""
    warm = (it["seconds"] for it in samples if it["seconds"] >= WARM_UP_SECONDS and it["written_bytes"] >= WARM_UP_BYTES)
    return next(warm, None)


def never_restarted(samples):
    return [store for store, pid in samples[0]["pid"].items() if all(it["pid"].get(store) == pid for it in samples)]


def owners(samples, resource):
    return sorted({owner for sample in samples for owner in sample[resource]})


def level(samples, resource, owner):
    each_record = STREAM_RECORD_BYTES / MIB if resource == "disk" and owner != "archive" else 0
    values = [sample[resource][owner] - each_record * sample["served"]["orders"] for sample in samples if owner in sample[resource]]
    if len(values) < 2:
        raise ValueError(f"a third of the run has no samples of the {resource} of {owner}")
    return statistics.quantiles(values, n=4, method="inclusive")[0]
