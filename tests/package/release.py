#!/usr/bin/env python3
"""Checks what deploy/release.sh has made, by the commands of docs/guides/install.md: release.py DISTDIR

It signs with a throwaway key in another directory, so DISTDIR gets no signature.
"""

import json
import platform
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.append(str(Path(__file__).resolve().parents[1] / "acceptance"))
from pages import ROOT, block, replaced

SCRIPT = ROOT / "deploy/release.sh"


def main():
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    dist = Path(sys.argv[1]).resolve()
    with tempfile.TemporaryDirectory() as scratch:
        check_tags(Path(scratch))
        check_signature(dist, Path(scratch))
        print("ok: tags and signatures")
    for archive in dist.glob("*-image.tar.gz"):
        check_image(dist)
        print(f"ok: {archive.name}")


def check_tags(tree):
    (tree / "deploy").mkdir()
    shutil.copy(SCRIPT, tree / "deploy")
    (tree / "Cargo.toml").write_text('[workspace.package]\nversion = "1.2.3"\n')
    released = "## 1.2.3 (2027-01-31)\nnew\n### Upgrading\n## 1.2.2 (2027-01-01)\nold\n"
    (tree / "CHANGELOG.md").write_text(released)
    assert type_(tree, "deploy/release.sh notes v1.2.3") == "new\n### Upgrading\n"
    type_(tree, "deploy/release.sh notes v1.2.2", refusal="'v1.2.2'")
    for heading in "## Unreleased", "## 1.2.4 (2027-02-01)", "## 1.2.3":
        (tree / "CHANGELOG.md").write_text(f"{heading}\n{released}")
        type_(tree, "deploy/release.sh notes v1.2.3", refusal=f"'{heading}'")


def check_signature(dist, scratch):
    download = shutil.copytree(dist, scratch / "download")
    type_(scratch, "minisign -G -W -s secret -p public", "minisign -G -W -s other-secret -p other-public")
    type_(scratch, f"'{SCRIPT}' sign download other-secret public", refusal="key id")
    # The workflow also gives the key through a pipe.
    type_(scratch, f"'{SCRIPT}' sign download <(cat secret) public", "cp public download/minisign.pub")
    verify = block("docs/guides/install.md", "minisign -V")
    said = type_(download, *verify)
    files = sorted(download.glob("rangekv*"))
    assert all(f"{file.name}: OK" in said for file in files), said
    files[0].write_text("forged")
    type_(download, *verify, refusal=f"{files[0].name}: FAILED")
    type_(download, "sha256sum rangekv* > SHA256SUMS", *verify, refusal="Signature verification failed")


def check_image(dist):
    [load] = block("docs/guides/install.md", "docker load")
    assert "rangekv:latest" in type_(dist, replaced(load, "x86_64", platform.machine()))
    said = type_(dist, "docker run --rm rangekv /app --version")
    assert re.search(r"\(commit (?!unknown\))\S+\)", said), f"--version names no commit; build with RANGEKV_COMMIT set: {said}"
    version = said.split()[1]
    sbom = json.loads((dist / f"rangekv-{version}-{platform.machine()}.spdx.json").read_text())
    files = {file["fileName"] for file in sbom["files"]}
    assert {"./app", "./usr/share/doc/rangekv/THIRD-PARTY-LICENSES"} <= files, files


def type_(directory, *commands, refusal=None):
    """Runs shell commands, and returns their output. They must succeed, or else fail with the words `refusal`."""
    done = subprocess.run(["bash", "-ec", "\n".join(commands)], cwd=directory, stdin=subprocess.DEVNULL, capture_output=True,
                          text=True, timeout=600)
    if refusal:
        assert done.returncode != 0 and refusal in done.stdout + done.stderr, done
    else:
        assert done.returncode == 0, done
    return done.stdout


if __name__ == "__main__":
    main()
