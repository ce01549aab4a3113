#!/usr/bin/env python3
"""Runs the test suites that libraries for Redis ship, against whatever answers at 127.0.0.1:6379.

Usage: suites.py FOLDER [NAME...]    (without names: all)

Each suite's source archive is unpacked in FOLDER, and gets an environment of its own there. The tests stay as they
are, except for the address of the server: fixtures that would start one find the one that runs (`fixtures/`). The
suites empty the database. FOLDER/NAME.log has what a suite printed.
"""

import os
import re
import shutil
import subprocess
import sys
import time
from pathlib import Path

HERE = Path(__file__).parent
PYTEST = "pytest pytest-asyncio pytest-timeout"


class Suite:
    """A package, what else its tests need, their command line, and texts to replace in them."""

    def __init__(self, package, needs, tests, replace=None, **environment):
        self.package, self.needs, self.tests = package, needs, tests
        self.replace, self.environment = replace or {}, environment


# The files of redis-py whose tests talk with a server. The others test the client alone, or need modules or TLS.
TALKING = " ".join(
    f"tests/{folder}test_{name}.py"
    for folder, names in {
        "": "background cache client command_parser commands connection connection_pool encoding function hash "
        "keyspace_notifications lock monitor multiprocessing pipeline pubsub scripting",
        "test_asyncio/": "commands connection connection_pool encoding hash keyspace_notifications lock monitor "
        "pipeline pubsub scripting",
    }.items()
    for name in names.split()
)
# Its tests of JSON and search.
MODULES = "tests/test_json.py tests/test_search.py tests/test_asyncio/test_json.py tests/test_asyncio/test_search.py"
# In the place of clients of servers that don't run.
NOBODY = "__import__('unittest.mock').mock.Mock()"

SUITES = {
    "aiocache": Suite(
        "aiocache==0.12.3",
        "pytest<9 pytest-asyncio<0.24 pytest-mock pytest-timeout redis marshmallow",
        "pytest tests/acceptance -m redis -o addopts= -o filterwarnings=",
    ),
    "arq": Suite(
        "arq==0.28.0",
        "pytest<9 pytest-asyncio<0.24 pytest-mock pytest-timeout dirty-equals msgpack pydantic pydantic-settings pytz "
        "watchfiles",
        "pytest tests --tb native -o filterwarnings=",
    ),
    "cachelib": Suite(
        "cachelib==0.17.2",
        "pytest pytest-timeout pytest-xprocess redis",
        "pytest tests/test_redis_cache.py",
        {"6360": "6379"},
        CI="true",
    ),
    "channels-redis": Suite(
        "channels-redis==4.3.0",
        f"{PYTEST} async-timeout cryptography",
        "pytest tests --ignore-glob '*sentinel.py'",
    ),
    "django-redis": Suite(
        "django-redis==7.0.0",
        f"{PYTEST} pytest-django pytest-mock pytest-xdist msgpack lz4 pyzstd redis",
        # Each of nine settings needs a process of its own.
        "pytest tests -n 9 -k 'not sentinel and not usock'",
    ),
    "dogpile.cache": Suite(
        "dogpile.cache==1.5.0",
        f"{PYTEST} mako redis",
        "pytest tests/cache/test_redis_backend.py",
        DOGPILE_REDIS_PORT="6379",
    ),
    "dramatiq": Suite(
        "dramatiq==2.2.1",
        f"{PYTEST} redis<9 pytest-benchmark",
        "pytest tests/test_redis.py tests/test_results.py tests/test_barrier.py tests/test_composition.py "
        "tests/test_*limiter.py -o addopts=",
    ),
    "fakeredis": Suite(
        "fakeredis==2.41.0",
        f"{PYTEST} pytest-mock hypothesis lupa valkey redis<9 sortedcontainers jsonpath-ng",
        # It compares its imitation with a real server. These are the tests of the latter.
        "pytest test -m real --ignore test/test_stack",
        {"6390": "6379"},
    ),
    "fakeredis-json": Suite(
        "fakeredis==2.41.0",
        f"{PYTEST} pytest-mock valkey redis<9 sortedcontainers jsonpath-ng numpy",
        "pytest test/test_stack/test_json*.py -m real",
        {"6390": "6379"},
    ),
    "Flask-Caching": Suite(
        "Flask-Caching==2.5.1",
        "pytest pytest-timeout pytest-xprocess redis asgiref",
        "pytest tests -k redis",
        {"6360": "6379"},
    ),
    "Flask-Limiter": Suite(
        "Flask-Limiter==4.1.1",
        f"{PYTEST} pytest-check pytest-cov pytest-mock hiro redis<8 pymemcache pymongo rich asgiref flask[async] "
        "flask-restful",
        "pytest -p running_server tests -o addopts= -k 'not memcached and not mongodb'",
        {
            "46379": "6379",
            'pymemcache.Client(("localhost", 31211))': NOBODY,
            'pymongo.MongoClient("mongodb://localhost:47017")': NOBODY,
        },
    ),
    "huey": Suite("huey==3.5.5", f"{PYTEST} redis", "pytest huey/tests -k 'Redis or redis'"),
    "kombu": Suite(
        "kombu==5.7.0",
        "pytest pytest-timeout pytest-rerunfailures redis<9 packaging hypothesis msgpack pyyaml pytest-freezer",
        "pytest t/integration/test_redis.py t/integration/test_redis_brpop_qos.py",
    ),
    "limits": Suite(
        "limits==5.8.0",
        f"{PYTEST} pytest-cov pytest-benchmark pytest-lazy-fixtures hiro redis<8 coredis<6 pymemcache pymongo valkey "
        "etcd3 flaky motor",
        # The others need TLS, passwords or a Unix socket.
        "pytest -p running_server tests --ignore tests/benchmarks -m 'redis or redis_cluster' "
        "-k 'not ssl and not auth and not uds' -o addopts= -o filterwarnings=",
        {"7379": "6379", "7001": "6379", "7006": "6379"},
    ),
    "pottery": Suite("pottery==3.0.1", f"{PYTEST} redis hiredis uvloop", "pytest tests -o asyncio_mode=auto"),
    "redis-om": Suite(
        "redis-om==1.2.0",
        f"{PYTEST} email-validator",
        "pytest tests_sync",
        # The archive lacks the asynchronous tests, from which these import a helper.
        {"6380": "6379", "from tests._compat": "from tests_sync._compat"},
        REDIS_OM_URL="redis://localhost:6379?decode_responses=True",
    ),
    "redis-py": Suite(
        "redis==8.2.1",
        f"{PYTEST} numpy pybreaker xxhash cachetools",
        f"pytest {TALKING} -m 'not redismod and not onlycluster and not ssl'",
    ),
    **{
        f"redis-py-modules-resp{protocol}": Suite(
            "redis==8.2.1",
            f"{PYTEST} numpy pybreaker ujson",
            f"pytest {MODULES} -m 'not onlycluster' --protocol {protocol} --redis-mod-url redis://localhost:6379",
        )
        for protocol in (2, 3)
    },
    "redisvl": Suite(
        "redisvl==0.30.0",
        f"{PYTEST} sql-redis fastmcp<4 pydantic-settings",
        # The others test providers of models.
        "pytest tests/integration -o log_cli=false -k 'not vectorizers and not reranker and not ollama and not langcache'",
    ),
    "rq": Suite("rq==3.1.0", f"{PYTEST} psutil", "pytest tests"),
    "saq": Suite(
        "saq==0.26.4",
        f"{PYTEST} redis<8 hiredis psycopg[binary] psycopg-pool time-machine croniter aiohttp starlette pandas",
        "pytest tests/test_queue.py tests/test_job.py tests/test_worker.py",
    ),
    "walrus": Suite("walrus==0.9.8", f"{PYTEST} redis", "pytest walrus/tests/*.py"),
}


def prepared(folder, name, suite):
    """Unpacks the source and installs what the suite needs; the folders of both."""
    package, version = suite.package.split("==")
    python = folder / "environments" / name
    source = folder / "sources" / name
    quiet = ["-q", "--disable-pip-version-check"]
    if not source.exists():
        subprocess.run([sys.executable, "-m", "venv", python], check=True)
        needs = [suite.package, *suite.needs.split()]
        subprocess.run([python / "bin/pip", "install", *quiet, *needs], check=True)
        archives = folder / "archives"
        download = ["download", *quiet, "--no-deps", "--no-binary", package, "-d", archives, suite.package]
        subprocess.run([python / "bin/pip", *download], check=True)
        plain = re.sub("[-_.]", "[-_.]", package)
        [archive] = [file for file in archives.iterdir() if re.match(f"{plain}-{version}\\.tar", file.name, re.I)]
        source.mkdir(parents=True)
        subprocess.run(["tar", "xf", archive, "-C", source, "--strip-components", "1"], check=True)
        # What an archive has left out of its tests.
        for file in (HERE / "fixtures/missing" / name).glob("*.py"):
            shutil.copy(file, source / "tests")
        for file in source.rglob("*.py"):
            text = changed = file.read_text()
            for old, new in suite.replace.items():
                changed = changed.replace(old, new)
            if changed != text:
                file.write_text(changed)
    return source, python


def main():
    folder = Path(sys.argv[1]).absolute()
    for name in sys.argv[2:] or SUITES:
        suite = SUITES[name]
        source, python = prepared(folder, name, suite)
        environment = {
            **os.environ,
            "PATH": f"{python}/bin:{os.environ['PATH']}",
            "PYTHONPATH": f"{source}:{HERE}/fixtures",
            **suite.environment,
        }
        began = time.monotonic()
        log = folder / f"{name}.log"
        with log.open("w") as output:
            subprocess.run(
                suite.tests, shell=True, cwd=source, env=environment, stdout=output, stderr=subprocess.STDOUT
            )
        results = re.findall("^.*(?:passed|failed|error|Ran|OK|FAILED).*$", log.read_text(errors="replace"), re.M)
        result = results[-1].strip("= ") if results else "no result"
        print(f"{name:18} {time.monotonic() - began:5.0f} s  {result}", flush=True)


if __name__ == "__main__":
    main()
