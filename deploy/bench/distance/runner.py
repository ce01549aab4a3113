"""Runs a workload on a system: prepares its keys, runs one kind of client, checks the result, and cleans up."""
import time

import recording
import resp
from lab import Cluster, Failure, cpu_seconds
from workloads import WORKLOADS, Tally


class Runner:
    """Has both kinds of client: "library" and "fast"."""

    def __init__(self, lab, libraries, replay, workloads):
        """Records the workloads for the fast clients. A producer must come before its consumer."""
        self.lab, self.clients = lab, {"library": libraries, "fast": replay}
        # What the checks have found, as sentences.
        self.wrong = []
        redis = lab.redis("recording")
        for workload in workloads:
            self.prepare(redis, workload, resp.TIMEOUT, jobs_max=3)
            replay.recordings[workload.name] = recording.record(workload, libraries, redis.addresses[0])
            # The next workload may use the same keys. These jobs have no tally, so their check is ignored.
            with resp.Connection(redis.addresses[0]) as connection:
                workload.finish(connection, Tally())

    def prepare(self, system, workload, seconds, jobs_max=None):
        """Runs the workload's producer, if it has one, for `seconds`. Returns the producer's tally."""
        with resp.Connection(system.addresses[0]) as connection:
            workload.prepare(connection)
        if not workload.producer:
            return Tally()
        return self.clients["fast"].run(WORKLOADS[workload.producer], system.addresses, seconds, jobs_max)

    def finish(self, system, workload, kind, tally, stock):
        """Checks a run and removes its keys. The producer's errors are added to the run's. Returns what is wrong."""
        tally.errors += stock.errors
        with resp.Connection(system.addresses[0]) as connection:
            wrong = workload.finish(connection, tally, stock.jobs)
        self.wrong += [f"{workload.name}, {kind} clients, on {system.name}: {one}" for one in wrong]
        return wrong

    def warm(self, system, workload, kind):
        """Lets each client connect and do two jobs."""
        clients = self.clients[kind]
        each = -(-2 * clients.count // self.clients["fast"].count)
        stock = self.prepare(system, workload, resp.TIMEOUT, jobs_max=each)
        tally = clients.run(workload, system.addresses, resp.TIMEOUT, jobs_max=2)
        self.finish(system, workload, kind, tally, stock)
        if not tally.jobs:
            raise Failure(f"{workload.name}, {kind} clients, on {system.name}: no job succeeded: {dict(tally.errors)}")
        return tally.errors

    def measure(self, system, workload, kind, seconds):
        """One measurement, as a row of the JSON file."""
        # A producer is about twice as fast as its consumer, or more. If the queue still runs dry, the run is shorter.
        stock = self.prepare(system, workload, seconds * 0.75)
        relay = self.lab.relay.process
        servers_before, relay_before, began = cpu_seconds(*system.processes), cpu_seconds(relay), time.monotonic()
        tally = self.clients[kind].run(workload, system.addresses, seconds)
        servers_cpu, relay_cpu = cpu_seconds(*system.processes) - servers_before, cpu_seconds(relay) - relay_before
        row = {
            "system": system.name, "workload": workload.name, "kind": kind,
            "rate": tally.rate, "jobs": tally.jobs, "seconds": tally.seconds, "ran_dry": tally.ran_dry,
            "server_cpu_seconds": servers_cpu, "relay_cores": relay_cpu / (time.monotonic() - began),
        }
        if isinstance(system, Cluster):
            placement = system.placement()
            row |= {"ranges": len(placement), "leader_stores": len(set(placement.values()))}
        row["wrong"] = self.finish(system, workload, kind, tally, stock)
        return row | {"errors": dict(tally.errors)}
