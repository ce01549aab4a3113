"""What a service relies on: `--check` beside a running node, the messages to systemd, and a Unix socket on a node with TLS."""

import os
import socket
import subprocess
from pathlib import Path

import redis

from lab import BINARY, TIME_BUDGET, launcher, rangekv, run, secret


def files():
    """The names of all files, and the contents of the certificates."""
    return sorted(Path().glob("*")), {path: path.read_bytes() for path in Path("certs").glob("*")}


def check():
    host = launcher.draw_host()
    ports = launcher.draw_ports(host, ["address", "redis-address", "http-address", "dynamo-address", "kv-http-address"])
    lines = [f'{flag} = "{host}:{port}"' for flag, port in ports.items()]
    Path("node.toml").write_text("\n".join([*lines, 'data-dir = "data"', 'secure = "certs"', 'redis-socket = "redis.sock"']))
    before = files()
    assert "is valid" in rangekv("start --config node.toml --check")
    assert files() == before

    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(f"\0rangekv-{os.getpid()}")
        systemd.settimeout(TIME_BUDGET)
        node = launcher.spawn([BINARY, "start", "--config", "node.toml"], "node.log", env={"NOTIFY_SOCKET": f"@rangekv-{os.getpid()}"})
        assert systemd.recv(1000) == b"READY=1\nSTATUS=serving"

        client = redis.Redis(unix_socket_path="redis.sock", password=secret("redis-password"), decode_responses=True)
        assert client.set("a", 1) and client.client_info()["addr"] == "redis.sock:0"
        assert client.config_get("port", "unixsocket") == {"port": str(ports["redis-address"]), "unixsocket": "redis.sock"}
        assert Path("redis.sock").stat().st_mode & 0o777 == 0o700
        stranger = subprocess.run(["redis-cli", "-s", "redis.sock", "GET", "a"], text=True, capture_output=True)
        assert stranger.stdout.startswith("NOAUTH"), stranger

        Path("empty").touch()
        Path("plain.toml").write_text('data-dir = "data"')
        before = files()
        assert "is valid" in rangekv("start --config node.toml --check")
        for flags, words in [
            ("--id other", "belongs to store \"n1\""),
            ("--requirepass-file empty", "has 0 lines"),
            ("--dynamo-credentials-file none", "none"),
            ("--redis-address 192.0.2.1:6379", "can't listen on 192.0.2.1"),
            (f"--http-address {host}:{ports['address']}", "--address has that port"),
            (f"--dynamo-address 0.0.0.0:{ports['redis-address']}", "--redis-address has that port"),
            ("--audit-log empty/audit.log", "--audit-log"),
            ("--audit-log none/audit.log", "its directory does not exist"),
            ("--audit-log certs", "another type of file"),
            ("--redis-socket empty", "another type of file"),
            ("--redis-socket " + "s" * 120, "too long"),
            ("--data-dir new --secure new-certs --requirepass-file empty", "has 0 lines"),
            ("--backup-to /proc/sys/kv --backup-unencrypted", "--backup-to"),
            ("--backup-to kv --backup-key none", "none"),
            ("--config plain.toml", "last ran with --secure"),
        ]:
            config = "" if "--config" in flags else "--config node.toml"
            assert words in (said := rangekv(f"start {config} {flags} --check", status=1)), (flags, said)
        assert files() == before
        Path("certs/node.n1.key").write_text("")
        assert "node.n1.key" in rangekv("start --config node.toml --check", status=1)
        assert client.get("a") == "1"

        node.terminate()
        assert systemd.recv(1000).startswith(b"STOPPING=1")
        assert node.wait(TIME_BUDGET) == 0 and not Path("redis.sock").exists()


run(check)
