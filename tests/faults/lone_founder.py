"""A node that began alone loses its directory while the others can't call it. It yields when they do. A node that inherits its address does not."""

import shutil
import signal
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "security"))

from lab import Node, run, until  # noqa: E402

PLAIN = {"tls": False, "password": False}


def yields(node):
    until(f"{node.name} ends", lambda: node.process.poll() is not None)
    assert node.process.returncode == 1 and "has its store 1 at the same address" in node.log(), node.log()


def goes_on(node):
    until(f"{node.name} is called", lambda: "another cluster expects" in node.log())
    assert node.redis(**PLAIN).get("k") == node.name.encode()
    node.kill()


def begin(node):
    node.start()
    until(f"{node.name} serves", lambda: node.redis(**PLAIN).set("k", node.name))


def check():
    first, *others = [Node(f"n{n}") for n in (1, 2, 3)]
    begin(first)
    for node in others:
        node.start(f"--id {node.name} --join {first.address()}")
        node.wait(**PLAIN)
    until("the others can do without n1", lambda: first.ctl("store can-stop n1"))
    first.kill()
    shutil.rmtree(first.dir)
    for node in others:
        node.process.send_signal(signal.SIGSTOP)
    begin(first)
    # It does not forget in a restart that it is new.
    first.kill()
    begin(first)
    for node in others:
        node.process.send_signal(signal.SIGCONT)
    yields(first)
    first.start()
    yields(first)
    assert "is up" not in first.log()

    (first.dir / "FOUNDED").unlink()
    first.start()
    first.wait(**PLAIN)
    goes_on(first)

    heir = Node("heir")
    begin(heir)
    heir.kill()
    heir.host, heir.ports, heir.advertised = first.host, first.ports, first.advertised
    heir.start()
    heir.wait(**PLAIN)
    goes_on(heir)


run(check)
