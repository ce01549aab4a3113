#!/usr/bin/python
"""Sets the fact `rangekv`, without asking the node.

cluster      the id of the cluster that the data directory belongs to, or ""
name         the name of the node that it belongs to, or ""
authorities  the certificates that the node trusts
backup_key   the SHA-256 of the key that encrypts its backups, or ""
running      whether the service has a process
outdated     whether that process was started with another `revision`, or its program has been replaced since
"""

import hashlib
import json
import os
import re
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule


def read(path):
    """Only a missing file counts as empty. A disk that can't be read must not look like a new one."""
    try:
        return Path(path).read_text(errors="replace")
    except FileNotFoundError:
        return ""


def main():
    module = AnsibleModule({"revision": {"required": True}}, supports_check_mode=True)
    # Such a node may keep its data elsewhere, and would look new. The package's own file sets only this directory.
    for path in "/etc/rangekv/rangekv.toml", "/etc/rangekv/rangekv.env":
        settings = set(re.findall(r"(?m)^\s*([^#\s].*)", read(path))) - {'data-dir = "/var/lib/rangekv"'}
        if settings and not read(path).startswith("# Ansible"):
            module.fail_json(f"{path} was written by hand. This role does not take over such a node.")
    # Release 0.2.0 kept its data in the second directory. If the first is missing, the unit makes it a link to the second.
    identity = read("/var/lib/rangekv/IDENTITY" if os.path.exists("/var/lib/rangekv") else "/var/lib/private/rangekv/IDENTITY")
    keys = read("/etc/rangekv/certs/backup.key").split()
    pid = module.run_command("systemctl show --property MainPID --value rangekv", check_rc=True)[1].strip()
    try:
        replaced = os.readlink(f"/proc/{pid}/exe").endswith(" (deleted)")
        running, outdated = True, replaced or module.params["revision"] not in read(f"/proc/{pid}/environ")
    except (FileNotFoundError, ProcessLookupError):
        running = outdated = False
    module.exit_json(ansible_facts={"rangekv": {
        "cluster": identity and format(json.loads(identity.splitlines()[1])["cluster"], "016x"),
        "name": identity and json.loads(identity.splitlines()[1])["name"],
        "authorities": re.findall("BEGIN CERTIFICATE-+([^-]+)", read("/etc/rangekv/certs/ca.crt")),
        "backup_key": hashlib.sha256(keys[0].encode()).hexdigest() if keys else "",
        "running": running,
        "outdated": outdated,
    }})


if __name__ == "__main__":
    main()
