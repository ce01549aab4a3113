#!/usr/bin/python
"""Gives the user rangekv the directories that `flags` name for backups, buckets and the audit log.

A directory is made if it is missing, and given away only if it is empty, so a wrong path costs no other program its files.
"""

import os
import shutil
import subprocess
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule

# The unit hides these, makes them read-only, or empties them at each restart.
OUT_OF_REACH = ["/boot", "/dev", "/etc", "/home", "/root", "/run", "/tmp", "/usr", "/var/tmp"]


def directories(flags):
    buckets = flags.get("dynamo-bucket", [])
    buckets = buckets.split(",") if isinstance(buckets, str) else buckets
    for target in [flags.get("backup-to", ""), *(it.partition("=")[2] for it in buckets)]:
        if target and not target.startswith("s3://"):
            yield Path("/", target.replace("file://", "", 1))
    log = Path("/", flags.get("audit-log", "-"))
    if log.name != "-" and not is_writable(log):
        yield log.parent


def is_writable(path):
    """Asks as the user, because a file server may treat root as nobody."""
    return subprocess.run(["runuser", "-u", "rangekv", "--", "test", "-w", str(path)]).returncode == 0


def mount_points(*source):
    listed = subprocess.run(["findmnt", *source, "--list", "--noheadings", "--output=TARGET"], capture_output=True, text=True)
    return set(map(Path, listed.stdout.splitlines()))


def provide(directory):
    """Returns whether anything has changed."""
    above = {directory, *directory.parents}
    for path in above & set(map(Path, OUT_OF_REACH)):
        raise OSError(f"the node can't keep files below {path}")
    for path in above & mount_points("--fstab") - mount_points():
        raise OSError(f"{path} is in /etc/fstab, but not mounted")
    if is_writable(directory):
        return False
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    if set(os.listdir(directory)) <= {"lost+found"}:
        shutil.chown(directory, "rangekv", "rangekv")
    if not is_writable(directory):
        raise OSError("the user rangekv can't write there. Give it the directory, or name a new one")
    return True


def main():
    module = AnsibleModule({"flags": {"type": "dict", "required": True}})
    os.umask(0o022)
    changed = False
    for directory in directories(module.params["flags"]):
        try:
            changed |= provide(directory)
        except OSError as error:
            module.fail_json(f"{directory}: {error}")
    module.exit_json(changed=changed)


if __name__ == "__main__":
    main()
