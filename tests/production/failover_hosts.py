"""Gives each node of failover.py a network namespace, so that it can fail without closing a connection. It needs root.

The script itself runs in new namespaces, with a bridge to the nodes. So no rule of a firewall reaches the machine's own network.
"""

import os
import shutil
import subprocess
import sys

CLIENTS = "10.1.0.1"
# A second address of the clients' machine, for connections that vanish.
VANISHING = "10.1.0.2"


def shell(*commands):
    for command in commands:
        subprocess.run(command.split(), check=True)


def enter():
    """Starts this program again in new namespaces. Returns in that second run."""
    if os.getpid() != 1 or "IN_NAMESPACES" not in os.environ:
        unshare = "unshare --mount --net --pid --fork --kill-child --mount-proc".split()
        os.execvpe(unshare[0], [*unshare, sys.executable, "-Bu", *sys.argv], os.environ | {"IN_NAMESPACES": "1"})
    shell("mount -t tmpfs tmpfs /run", "ip link set lo up", "ip link add lan address 02:00:00:00:00:01 up type bridge",
          f"ip address add {CLIENTS}/24 dev lan", f"ip address add {VANISHING}/24 dev lan")


def place(node, number):
    """Moves a node that has not started yet to a machine of its own."""
    node.host = f"10.1.0.{11 + number}"
    node.advertised, node.wrapper = node.address(), [shutil.which("nsenter"), f"--net=/run/netns/{node.name}"]
    boot(node)


def boot(node):
    name, last = node.name, node.host.split(".")[-1]
    shell(f"ip netns add {name}", f"ip link add {name} up master lan type veth peer name eth0 address 02:00:00:00:01:{last} netns {name}",
          f"ip -n {name} address add {node.host}/24 dev eth0", f"ip -n {name} link set eth0 up", f"ip -n {name} link set lo up")


def reboot(node):
    """The machine's new kernel knows no connection of the old one, and has no firewall."""
    shell(f"ip link delete {node.name}", f"ip netns delete {node.name}")
    boot(node)


def drop_packets(node, but_of_clients=False):
    """ARP is still answered, so nobody gets "no route to host": that is the slower case for clients."""
    for chain, side in ("INPUT", "-s"), ("OUTPUT", "-d"):
        exception = f"! {side} {CLIENTS}" if but_of_clients else ""
        shell(f"ip netns exec {node.name} iptables -A {chain} {exception} -j DROP")


def pass_packets(node):
    shell(f"ip netns exec {node.name} iptables -F")


def vanish():
    shell(f"iptables -A INPUT -d {VANISHING} -j DROP", f"iptables -A OUTPUT -s {VANISHING} -j DROP")
