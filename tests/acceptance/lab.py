"""Hosts with their own addresses on a private network, one node each. They are containers of the real image if a
Docker Engine runs, and network namespaces otherwise. Everything is named `rangekv-test-…` or `rk…`, and removed at
the end.

Tests are the same for both kinds. They start, stop, kill, pause and isolate hosts, and type commands on this machine,
which reaches every host.
"""

import json
import os
import pathlib
import shutil
import signal
import subprocess
import sys
import tempfile
import time

HERE = pathlib.Path(__file__).resolve().parent
ROOT = HERE.parents[1]
DEPLOY = ROOT / "deploy"

# Timeout for anything that must happen eventually, in seconds. Generous, because no row measures speed.
TIME_BUDGET = 120

# The port of slow.py, and the packets that are redirected to it. Packets of slow.py itself are marked.
RELAY = 15001
TO_STORES = ["OUTPUT", "-p", "tcp", "--dport", "50051", "-m", "mark", "!", "--mark", "1"]


class Unavailable(Exception):
    """This machine can't run such hosts. The message says why."""


class Skip(Exception):
    """This row can't run here. The message says why."""


def run(*command, check=True, timeout=TIME_BUDGET, **more):
    """Runs a program and returns its output as text."""
    done = subprocess.run(
        [str(word) for word in command], text=True, stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT, timeout=timeout, **more)
    if check and done.returncode != 0:
        raise AssertionError(f"{' '.join(map(str, command))}: exit {done.returncode}\n{done.stdout}")
    return done.stdout


class Lab:
    """Hosts on one private network."""

    def __init__(self, binary):
        self.binary = pathlib.Path(binary)
        self.tag = f"rangekv-test-{os.getpid()}"
        self.directory = pathlib.Path(tempfile.mkdtemp(prefix="rangekv-test-"))
        self.hosts = {}
        self.networks = 0

    def host(self, drill, name, number):
        """Creates a host `name` at the `number`th address of the network, without a running node."""
        host = self.Host(self, f"{drill}-{name}", name, f"{self.prefix}.{number}")
        self.hosts[host.label] = host
        return host

    def retire(self, hosts):
        """Removes hosts."""
        for host in hosts:
            host.remove()
            self.hosts.pop(host.label, None)

    def close(self):
        self.retire(list(self.hosts.values()))
        shutil.rmtree(self.directory, ignore_errors=True)


class Host:
    """One machine on the network, with its node."""

    def __init__(self, lab, label, name, ip):
        self.lab, self.label, self.name, self.ip = lab, label, name, ip
        self.relay = None
        self.disk = lab.directory / label
        self.disk.mkdir()

    def __repr__(self):
        return self.name

    @property
    def grpc(self):
        return f"{self.ip}:50051"

    def wipe(self):
        """Empties the data directory."""
        for entry in self.disk.iterdir():
            shutil.rmtree(entry) if entry.is_dir() else entry.unlink()

    def refuse(self, *others, both=True):
        """Drops packets from `others`, and with `both` also packets to them."""
        for other in others:
            self.in_network("iptables", "-A", "INPUT", "-s", other.ip, "-j", "DROP")
            if both:
                self.in_network("iptables", "-A", "OUTPUT", "-d", other.ip, "-j", "DROP")

    def lose(self, share, *others):
        """Drops a random share, 0 to 1, of the packets from `others`."""
        for other in others:
            self.in_network("iptables", "-A", "INPUT", "-s", other.ip, "-m", "statistic",
                            "--mode", "random", "--probability", str(share), "-j", "DROP")

    def slow(self, delay, jitter=0.0, rate=0):
        """Delays traffic with the stores of other hosts by `delay` seconds in each direction."""
        self.relay = subprocess.Popen(
            [*self.network(), sys.executable, "-B", HERE / "slow.py", str(RELAY), str(delay), str(jitter), str(rate)],
            stdout=subprocess.PIPE, text=True)
        assert self.relay.stdout.readline() == "listening\n", f"{self}: no relay"
        self.in_network("iptables", "-t", "nat", "-A", *TO_STORES, "-j", "REDIRECT", "--to-ports", str(RELAY))
        # Existing connections are not redirected. They are reset, so that nodes open new ones.
        self.in_network("iptables", "-A", *TO_STORES, "-j", "REJECT", "--reject-with", "tcp-reset")

    def heal(self):
        """Removes all faults from the host's network."""
        self.in_network("iptables", "-F")
        if self.relay:
            self.in_network("iptables", "-t", "nat", "-D", *TO_STORES, "-j", "REDIRECT", "--to-ports", str(RELAY))
            self.end_relay()

    def end_relay(self):
        if self.relay:
            self.relay.kill()
            self.relay.wait()
            self.relay.stdout.close()
            self.relay = None

    def in_network(self, *command):
        """Runs a program of this machine in the host's network namespace."""
        return run(*self.network(), *command)


class ContainerHost(Host):
    """A host that is a container of the image."""

    @property
    def data(self):
        """The data directory inside the container."""
        return f"/var/lib/{self.name}"

    @property
    def container(self):
        return f"{self.lab.tag}-{self.label}"

    def run(self, arguments, environment=(), flags=(), image=None):
        """Creates the container and starts the node, with `docker run` as the guides type it."""
        variables = [word for name, value in dict(environment).items() for word in ("-e", f"{name}={value}")]
        run("docker", "run", "-d", "--name", self.container, "--restart", "unless-stopped",
            "--network", self.lab.tag, "--ip", self.ip, "--network-alias", self.name,
            "-v", f"{self.disk}:{self.data}", *variables, *flags, image or self.lab.image, *arguments)

    def try_(self, arguments, environment=(), timeout=TIME_BUDGET):
        """Runs a container until it exits. Returns its exit status and output."""
        variables = [word for name, value in dict(environment).items() for word in ("-e", f"{name}={value}")]
        done = subprocess.run(
            ["docker", "run", "--rm", "--name", self.container, "--network", self.lab.tag, "--ip", self.ip,
             *variables, self.lab.image, *arguments],
            text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, timeout=timeout)
        return done.returncode, done.stdout

    def replace(self, arguments, image=None):
        """Replaces the container by a new one on the same data, with another image if given."""
        run("docker", "rm", "-f", self.container)
        self.run(arguments, image=image)

    def start(self):
        """Starts the stopped container with the same arguments."""
        run("docker", "start", self.container)

    def stop(self):
        """Stops the node with SIGTERM. Returns its exit status and the seconds that it took."""
        began = time.monotonic()
        run("docker", "stop", "--time", TIME_BUDGET, self.container, timeout=2 * TIME_BUDGET)
        return self.state()["ExitCode"], time.monotonic() - began

    def kill(self):
        run("docker", "kill", self.container)

    def pause(self):
        run("docker", "pause", self.container)

    def resume(self):
        run("docker", "unpause", self.container)

    def state(self):
        return json.loads(run("docker", "inspect", "-f", "{{json .State}}", self.container))

    def running(self):
        return self.state()["Running"]

    def pid(self):
        """The node's process id on this machine; 0 if it does not run."""
        return self.state()["Pid"]

    def logs(self):
        return run("docker", "logs", self.container)

    def exec(self, *arguments):
        """Runs the binary again in the node's container. Returns its exit status and output."""
        done = subprocess.run(["docker", "exec", self.container, "/app", *arguments],
                              text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, timeout=TIME_BUDGET)
        return done.returncode, done.stdout

    def network(self):
        """The command that runs a program of this machine in the host's network namespace."""
        return ["nsenter", "-t", str(self.state()["Pid"]), "-n"]

    def remove(self):
        self.end_relay()
        run("docker", "rm", "-f", "-v", self.container, check=False)
        if self.disk.is_mount():
            run("umount", "--lazy", self.disk)
        # The image's user owns these files.
        shutil.rmtree(self.disk, ignore_errors=True)


class Containers(Lab):
    """A lab of containers on a Docker network of its own."""

    Host = ContainerHost
    kind = "containers"

    def __init__(self, binary):
        if not shutil.which("docker"):
            raise Unavailable("docker is not installed")
        if subprocess.run(["docker", "info"], capture_output=True, timeout=30).returncode != 0:
            raise Unavailable("no Docker Engine answers")
        if not shutil.which("nsenter"):
            raise Unavailable("nsenter is not installed")
        super().__init__(binary)
        self.remove_leftovers()
        self.image = f"{self.tag}:latest"
        try:
            run(DEPLOY / "image.sh", self.binary, self.image, timeout=300)
            for third in range(256):
                self.prefix = f"10.231.{third}"
                made = subprocess.run(
                    ["docker", "network", "create", "--subnet", f"{self.prefix}.0/24", self.tag],
                    capture_output=True, text=True, timeout=60)
                if made.returncode == 0:
                    break
                if "overlap" not in made.stderr.lower():
                    raise Unavailable(f"no network can be made: {made.stderr.strip()}")
        except (AssertionError, Unavailable):
            self.close()
            raise

    def remove_leftovers(self):
        """Removes containers and networks of killed runs. Their names contain the process id of their run."""
        for kind, listing in (("container", "{{.Names}}"), ("network", "{{.Name}}")):
            listed = ["docker", kind, "ls", "--filter", "name=rangekv-test-", "--format", listing]
            for name in run(*listed, *(["-a"] if kind == "container" else [])).split():
                pid = name.split("-")[2].split("_")[0]
                if pid.isdigit() and not os.path.exists(f"/proc/{pid}"):
                    run("docker", kind, "rm", *(["-f", "-v"] if kind == "container" else []), name, check=False)

    def prepare(self, binary, name):
        """Builds an image of another binary."""
        image = f"{self.tag}:{name}"
        run(DEPLOY / "image.sh", binary, image, timeout=300)
        return image

    def close(self):
        super().close()
        run("docker", "network", "rm", self.tag, check=False)
        # Remove images by name, because another run's image may be the same under another name.
        images = run("docker", "image", "ls", "--format", "{{.Repository}}:{{.Tag}}", self.tag, check=False).split()
        if images:
            run("docker", "image", "rm", *images, check=False)


class NamespaceHost(Host):
    """A host that is a network namespace, with the node as a process in it."""

    def __init__(self, lab, label, name, ip):
        super().__init__(lab, label, name, ip)
        self.process = None
        self.log.unlink(missing_ok=True)
        lab.attach(self)

    @property
    def data(self):
        return str(self.disk)

    @property
    def namespace(self):
        return f"{self.lab.tag}-{self.label}"

    @property
    def log(self):
        return self.lab.directory / f"{self.label}.log"

    def _command(self, arguments, environment, binary=None):
        arguments = [str(word) for word in arguments]
        assert arguments[0] == "/app", arguments
        self.lab.name_hosts(self)
        command = ["ip", "netns", "exec", self.namespace, str(binary or self.lab.binary), *arguments[1:]]
        return command, {"PATH": os.environ["PATH"], **dict(environment)}

    def run(self, arguments, environment=(), flags=(), image=None):
        self.command = self._command(arguments, environment, image)
        self.start()

    def replace(self, arguments, image=None):
        self.run(arguments, image=image)

    def try_(self, arguments, environment=(), timeout=TIME_BUDGET):
        command, variables = self._command(arguments, environment)
        done = subprocess.run(command, env=variables, text=True, cwd=self.disk, stdout=subprocess.PIPE,
                              stderr=subprocess.STDOUT, timeout=timeout)
        return done.returncode, done.stdout

    def start(self):
        command, variables = self.command
        self.process = subprocess.Popen(command, env=variables, cwd=self.disk, stdout=self.log.open("a"),
                                        stderr=subprocess.STDOUT)

    def _signal(self, number):
        # `ip netns exec` replaces itself with the node's process.
        self.process.send_signal(number)

    def stop(self):
        began = time.monotonic()
        self._signal(signal.SIGTERM)
        return self.process.wait(TIME_BUDGET), time.monotonic() - began

    def kill(self):
        self._signal(signal.SIGKILL)
        self.process.wait(TIME_BUDGET)

    def pause(self):
        self._signal(signal.SIGSTOP)

    def resume(self):
        self._signal(signal.SIGCONT)

    def running(self):
        return self.process is not None and self.process.poll() is None

    def pid(self):
        return self.process.pid if self.running() else 0

    def logs(self):
        return self.log.read_text() if self.log.exists() else ""

    def exec(self, *arguments):
        return self.try_(["/app", *arguments])

    def network(self):
        return ["ip", "netns", "exec", self.namespace]

    def remove(self):
        self.end_relay()
        if self.running():
            self._signal(signal.SIGCONT)
            self.kill()
        if self.disk.is_mount():
            run("umount", "--lazy", self.disk)
        for pid in run("ip", "netns", "pids", self.namespace, check=False).split():
            if pid.isdigit():
                run("kill", "-9", pid, check=False)
        # The kernel removes a namespace's links only later, and the next host may have the same address.
        run("ip", "-n", self.namespace, "link", "del", "eth0", check=False)
        run("ip", "netns", "del", self.namespace, check=False)
        shutil.rmtree(f"/etc/netns/{self.namespace}", ignore_errors=True)
        shutil.rmtree(self.disk, ignore_errors=True)


class Namespaces(Lab):
    """A lab of network namespaces on a bridge."""

    Host = NamespaceHost
    kind = "namespaces"

    def __init__(self, binary):
        if os.geteuid() != 0:
            raise Unavailable("network namespaces need root")
        for program in ("ip", "iptables"):
            if not shutil.which(program):
                raise Unavailable(f"{program} is not installed")
        super().__init__(binary)
        self.bridge = f"rk{os.getpid() % 10**7}"
        self.attached = 0
        try:
            run("ip", "link", "add", self.bridge, "type", "bridge")
        except AssertionError as error:
            shutil.rmtree(self.directory)
            raise Unavailable(str(error)) from None
        taken = run("ip", "-4", "addr")
        self.prefix = next(f"10.232.{n}" for n in range(256) if f" 10.232.{n}." not in taken)
        run("ip", "addr", "add", f"{self.prefix}.1/24", "dev", self.bridge)
        run("ip", "link", "set", self.bridge, "up")
        # Needed where bridged packets are filtered, too, as beside a Docker Engine.
        run("iptables", "-I", "FORWARD", "-i", self.bridge, "-j", "ACCEPT")

    def attach(self, host):
        self.attached += 1
        outside = f"{self.bridge}-{self.attached}"[:15]
        run("ip", "netns", "add", host.namespace)
        run("ip", "link", "add", outside, "type", "veth", "peer", "name", "eth0", "netns", host.namespace)
        run("ip", "link", "set", outside, "master", self.bridge, "up")
        host.in_network("ip", "addr", "add", f"{host.ip}/24", "dev", "eth0")
        host.in_network("ip", "link", "set", "eth0", "up")
        host.in_network("ip", "link", "set", "lo", "up")

    def prepare(self, binary, name):
        """Another binary, which needs no preparation here."""
        return binary

    def name_hosts(self, host):
        """Writes the names of all hosts to each host's hosts file, as a container network does."""
        pathlib.Path("/etc/netns", host.namespace).mkdir(parents=True, exist_ok=True)
        lines = [f"{other.ip} {other.name}" for other in self.hosts.values()]
        for other in self.hosts.values():
            names = pathlib.Path("/etc/netns", other.namespace)
            if names.is_dir():
                (names / "hosts").write_text("\n".join(["127.0.0.1 localhost", *lines, ""]))

    def close(self):
        super().close()
        run("iptables", "-D", "FORWARD", "-i", self.bridge, "-j", "ACCEPT", check=False)
        run("ip", "link", "del", self.bridge, check=False)


def open_lab(binary, kind):
    """Opens containers if possible, else namespaces. Unavailable says why neither works."""
    reasons = []
    for lab in (Containers, Namespaces):
        if kind in ("auto", lab.kind):
            try:
                return lab(binary), reasons
            except Unavailable as error:
                reasons.append(f"{lab.kind}: {error}")
    raise Unavailable("; ".join(reasons))
