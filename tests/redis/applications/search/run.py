"""Seven libraries that need JSON and search, on five stores with many ranges: `run.py BINARY [NAME...]`, in an empty directory.

Each script here runs in an environment that `./x test --long` installs. A range is split while it runs.
"""

import os
import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.append(str(HERE.parents[2] / "backup"))

from clusters import Cluster, run, until  # noqa: E402

RANGES = 32
# LlamaIndex needs an older RedisVL than the others.
ENVIRONMENTS = {"langgraph_agents": "search", "langchain_stores": "search", "redisvl_queries": "search",
                "llama_index_stores": "llama-index", "mem0_memories": "search", "om_models": "search", "mcp_tools": "search"}


def check():
    cluster, failed = Cluster("n", 5, ranges=RANGES), []
    nodes = [node.address("Redis") for node in cluster.nodes]
    for number, name in enumerate(sys.argv[2:] or ENVIRONMENTS):
        cluster.redis().flushall()
        python = Path(sys.prefix).parent / ENVIRONMENTS[name] / "bin/python3"
        home = {"HOME": os.getcwd(), "PATH": os.environ["PATH"]}
        with subprocess.Popen([python, "-Bu", HERE / f"{name}.py", *nodes], env=home) as script:
            until("the script has an index", lambda: script.poll() is not None or cluster.redis().execute_command("FT._LIST"))
            cluster.ask(f"ctl range split --slot {2000 * number + 777}")
        if script.returncode:
            failed.append(name)
    assert not failed, failed


run(check)
