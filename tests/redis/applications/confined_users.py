"""Applications as the users of docs/guides/several-redis.md, made by the guide's own commands. No command may be refused."""

import shlex
import subprocess
import sys
from pathlib import Path

import redis
from celery import Celery

import celery_tasks
import rq_jobs
import web_site

sys.path.append(str(Path(__file__).parents[2] / "acceptance"))

from pages import block  # noqa: E402


def celery_program(nodes):
    """Unlike the worker of `celery_tasks`, this one also subscribes to the events of other workers."""
    url = f"redis://{nodes[0]}/1"
    command = [sys.executable, "-Bm", "celery", "-A", "celery_tasks", "-b", url, "--result-backend", url, "worker", "--pool", "solo", "-E"]
    with subprocess.Popen(command, cwd=Path(__file__).parent, env={}, stdout=subprocess.DEVNULL) as worker:
        try:
            with Celery(broker=url, backend=url, set_as_current=False) as app:
                assert app.send_task("celery_tasks.add", (2, 3)).get(timeout=60) == 5
        finally:
            worker.kill()


def run(nodes):
    admin = redis.Redis.from_url(f"redis://{nodes[0]}")
    for line in block("docs/guides/several-redis.md", "ACL SETUSER"):
        if "ACL SETUSER" in line:
            admin.execute_command(*shlex.split(line[line.index("ACL SETUSER"):]))
    web, worker, login = ([f"{user}:secret{db}@{node}" for node in nodes] for db, user in enumerate(["web", "worker", "login"]))
    try:
        celery_tasks.run(worker, results_db=1)
        celery_program(worker)
        rq_jobs.run([f"{node}/1" for node in worker])
        web_site.cached(web[0])
        web_site.of_django(login, db=2)
    finally:
        assert not (refused := [(it["username"], it["object"]) for it in admin.acl_log()]), refused
