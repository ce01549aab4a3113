"""Types what `rangekv demo --secure` prints, and starts placement nodes with TLS."""

import os
import re
import subprocess
import sys
from pathlib import Path

from lab import BINARY, Node, rangekv, run, until


def check_demo():
    demo = Node("demo")
    ports = " ".join(f"--{frontend}-port 0" for frontend in ("redis", "grpc", "http", "dynamo", "kv-http"))
    demo.run(f"demo --secure --nodes 3 --data-dir demo {ports}")
    until("the demo serves", lambda: "Ctrl-C" in demo.log())
    commands = re.findall("^  (.*)", demo.log().split("Every port needs TLS")[1].split("Kill a store")[0], re.M)
    path = f"{Path(BINARY).parent}:{Path(sys.executable).parent}:{os.environ['PATH']}"
    said = subprocess.check_output(["bash", "-ec", "\n".join(commands)], env={"PATH": path}, text=True)
    assert said.startswith("OK\nhello\n") and '"hello"' in said and "TableNames" in said, said
    demo.stop()


def check_placement_nodes():
    assert "rangekv cert create-ca" in rangekv("start --id n1 --secure certs --data-dir none", 1)
    rangekv("cert create-ca certs")
    one, two, store, met = Node("pd1"), Node("pd2"), Node("n1"), Node("n2")
    for node, peer in (one, two), (two, one):
        node.run(f"pd --id {node.name} --addr {node.address()} --http-port {node.ports['status']} --data-dir {node.name} "
                 f"--peers https://{peer.address('status')} --secure certs")
    store.start(f"--id n1 --pd {one.address()} --secure certs")
    met.start("--id n2 --secure certs")
    store.wait()
    until("CLUSTER MEET", lambda: store.redis().execute_command("CLUSTER MEET", met.host, met.ports["Redis"]))
    met.wait()
    assert [path for path in Path("n1").iterdir() if path.stat().st_mode & 0o077] == []


run(lambda: (check_demo(), check_placement_nodes()))
