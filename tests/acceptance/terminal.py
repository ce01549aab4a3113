"""A shell on a host of the lab, into which a drill types the commands of a page (pages.py).

The commands are typed as they are written, but for what a lab can't have:
- The guides' addresses 10.0.0.N become those of the lab, and 10.1.0.N its addresses 100 + N.
- Paths in /var, /etc, /data and /backups lead into the host's own directory.
- All hosts share one Docker Engine. So a container gets the name of its host, the lab's image, and the host's address on
  the lab's network in place of `--network host`.

The shell has none of this process's variables but PATH, and an empty home. curl and redis-cli fail if they get an error.
"""

import os
import re
import select
import shlex
import signal
import subprocess
import tempfile
import time
from pathlib import Path

from lab import TIME_BUDGET, ROOT
from typed import Typed, until


class Terminal:
    """One bash. Variables and the working directory last from one command to the next."""

    def __init__(self, host):
        self.host, self.lab, self.home = host, host.lab, host.disk / "root"
        self.outputs = Path(tempfile.mkdtemp(dir=self.lab.directory))
        for name in ("root/.aws", "var/lib", "etc/sysctl.d", "etc/rangekv"):
            (host.disk / name).mkdir(parents=True, exist_ok=True)
        (self.home / ".curlrc").write_text("fail\n")
        entry = []
        if self.lab.kind == "namespaces":
            self.lab.name_hosts(host)
            entry = host.network()
        variables = {name: value for name, value in os.environ.items() if name == "PATH" or name.startswith("DOCKER_")}
        # Unless told not to, the AWS CLI asks the network for the role of this machine.
        variables |= {"HOME": str(self.home), "TMPDIR": str(self.outputs), "AWS_EC2_METADATA_DISABLED": "true"}
        self.bash = subprocess.Popen([*entry, "bash", "-o", "pipefail"], stdin=subprocess.PIPE, stdout=subprocess.PIPE,
                                     text=True, cwd=self.home, env=variables, start_new_session=True)
        self.type('redis-cli() { command redis-cli -e "$@"; }')

    def type(self, *commands):
        """Types commands, each of which must succeed. Returns their standard output."""
        outs = []
        for command in commands:
            typed = self.try_(command)
            assert typed.status == 0, typed
            outs.append(typed.out)
        return "\n".join(filter(None, outs))

    def insist(self, *commands):
        """As `type`, but repeats a command that fails. A cluster refuses some changes while it makes others."""
        outs = [until(f"`{command}`", lambda command=command: [self.type(command)])[0] for command in commands]
        return "\n".join(filter(None, outs))

    def try_(self, command, keys=None):
        """Types a command, and returns its result. With `keys`, the command has a terminal, and they are typed into it."""
        command, began = self.adapt(command), time.monotonic()
        line = command if keys is None else f"printf %s {shlex.quote(keys)} | script -qec {shlex.quote(command)} /dev/null"
        out, err = self.outputs / "out", self.outputs / "err"
        status = self.ask(f"{{ eval {shlex.quote(line)}; }} </dev/null >{out} 2>{err}; echo $?")
        texts = [path.read_text(errors="replace") for path in (out, err)]
        assert status is not None, f"`{command}`: no end after {TIME_BUDGET} s, or the shell has ended\n{''.join(texts)[-2000:]}"
        return Typed(command, status, texts[0].rstrip("\n"), texts[1], time.monotonic() - began)

    def start(self, command):
        """Types a command that goes on, such as a server. Its output is the host's log. Returns its process id."""
        return self.ask(f"{self.adapt(command)} </dev/null >>{self.host.log} 2>&1 & echo $!")

    def stop(self, *pids):
        """Ends commands of `start`, which must succeed."""
        self.type(*(f"kill {pid}" for pid in pids), *(f"wait {pid}" for pid in pids))

    def close(self):
        """Kills the shell, and all that it has started."""
        os.killpg(self.bash.pid, signal.SIGKILL)
        self.bash.communicate()

    def ask(self, line):
        """Gives a line to bash, and returns the number that it prints, or None."""
        print(line, file=self.bash.stdin, flush=True)
        if not select.select([self.bash.stdout], [], [], TIME_BUDGET)[0]:
            # A late answer would be taken for that of the next command.
            os.kill(self.bash.pid, signal.SIGKILL)
            return None
        answer = self.bash.stdout.readline()
        return int(answer) if answer else None

    def adapt(self, command):
        host, lab = self.host, self.lab
        command = command.replace("10.0.0.", f"{lab.prefix}.").replace("10.1.0.", f"{lab.prefix}.1")
        real = "|".join(re.escape(str(path)) for path in (ROOT, lab.binary, lab.directory))
        command = re.sub(rf"(?<=[ =:\x22])(?=/(var|etc|data|backups)/)(?!{real})", str(host.disk), command)
        if lab.kind == "containers":
            command = re.sub(r"\b(rangekv|NEW_IMAGE)(?= /app)", lab.image, command) if "docker run" in command else command
            command = re.sub(r"(--name |docker (?:stop|restart|rm|logs|exec) (?:-\w (?:\d+ )?)?)\w+", rf"\g<1>{host.container}", command)
            command = command.replace("--network host", f"--network {lab.tag} --ip {host.ip} --network-alias {host.name}")
        return command
