#!/usr/bin/env python3
"""Prints the licences of everything that is linked into the binary `rangekv` on this platform: licences.py

The texts come from the sources of the crates. A crate that ships no text gets the standard text of the licence that it
declares. If that text is not known here, or a crate links a C library that is not listed here, the script fails.
Crates that only run during the build, such as procedural macros, are left out.
"""

import json
import os
import re
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parent.parent
LICENCE_FILE = re.compile(r"((un)?licen[cs]e|copying|copyright|notice)(?!.*\.rs$)", re.IGNORECASE)


@dataclass
class Library:
    """C or C++ code that a crate compiles in. Its sources are in the crate `source`."""

    name: str
    licence: str
    source: str
    files: list[str]


# Every crate that links native code, with the libraries that it brings. These crates also hold code that is not
# compiled, so their subdirectories are not searched. Of a header file, the comments with a licence are taken.
NATIVE = {
    # The licences of these crates cover their C++, and the C++ library is the system's.
    "cxx": [],
    "link-cplusplus": [],
    "usearch": [],
    "libmimalloc-sys": [Library("mimalloc", "MIT", "libmimalloc-sys", ["c_src/mimalloc/v2/LICENSE"])],
    "librocksdb-sys": [
        Library("RocksDB, copyright Meta Platforms, Inc. and affiliates", "Apache-2.0 (chosen instead of GPL-2.0-only)",
                "librocksdb-sys", ["rocksdb/LICENSE.Apache"]),
        Library("LevelDB, in RocksDB", "BSD-3-Clause", "librocksdb-sys", ["rocksdb/LICENSE.leveldb"]),
        Library("xxHash, in RocksDB", "BSD-2-Clause", "librocksdb-sys",
                ["rocksdb/util/xxhash.h", "rocksdb/util/xxph3.h"]),
    ],
    "lz4-sys": [Library("LZ4", "BSD-2-Clause", "lz4-sys", ["liblz4/lib/LICENSE"])],
    "zstd-sys": [Library("Zstandard", "BSD-3-Clause (chosen instead of GPL-2.0-only)", "zstd-sys", ["zstd/LICENSE"])],
    "mlua-sys": [Library("Lua 5.1", "MIT", "lua-src", ["lua-5.1.5/lua.h"])],
    "ring": [
        Library("BoringSSL, in ring", "Apache-2.0 AND ISC", "ring", ["LICENSE-BoringSSL"]),
        Library("Fiat Cryptography, in ring", "Apache-2.0", "ring", ["third_party/fiat/LICENSE"]),
        Library("once_cell, in ring", "MIT OR Apache-2.0", "ring",
                ["src/polyfill/once_cell/LICENSE-APACHE", "src/polyfill/once_cell/LICENSE-MIT"]),
    ],
}

MIT = """\
Permission is hereby granted, free of charge, to any person obtaining a copy
of this software and associated documentation files (the "Software"), to deal
in the Software without restriction, including without limitation the rights
to use, copy, modify, merge, publish, distribute, sublicense, and/or sell
copies of the Software, and to permit persons to whom the Software is
furnished to do so, subject to the following conditions:

The above copyright notice and this permission notice shall be included in all
copies or substantial portions of the Software.

THE SOFTWARE IS PROVIDED "AS IS", WITHOUT WARRANTY OF ANY KIND, EXPRESS OR
IMPLIED, INCLUDING BUT NOT LIMITED TO THE WARRANTIES OF MERCHANTABILITY,
FITNESS FOR A PARTICULAR PURPOSE AND NONINFRINGEMENT. IN NO EVENT SHALL THE
AUTHORS OR COPYRIGHT HOLDERS BE LIABLE FOR ANY CLAIM, DAMAGES OR OTHER
LIABILITY, WHETHER IN AN ACTION OF CONTRACT, TORT OR OTHERWISE, ARISING FROM,
OUT OF OR IN CONNECTION WITH THE SOFTWARE OR THE USE OR OTHER DEALINGS IN THE
SOFTWARE."""
STANDARD_TEXTS = {"Apache-2.0": (REPOSITORY / "LICENSE").read_text(encoding="utf-8"), "MIT": MIT}


@dataclass
class Component:
    """An entry of the list. `texts` maps the origin of a licence text, such as a file name, to the text."""

    name: str
    licence: str
    texts: dict[str, str]
    remark: str = ""


def main():
    host = re.search(r"^host: (.*)$", output(os.environ.get("RUSTC", "rustc"), "-vV"), re.MULTILINE)[1]
    packages = json.loads(cargo("metadata", "--format-version", "1", "--filter-platform", host))["packages"]
    # The graph of `cargo metadata` also has the features that only tests turn on. That of `cargo tree` does not.
    tree = cargo("tree", "--package", "rangekv", "--edges", "normal,no-proc-macro", "--prefix", "none")
    linked = sorted({tuple(line.split()[:2]) for line in tree.splitlines()})
    by_id = {(package["name"], "v" + package["version"]): package for package in packages}
    directories = {package["name"]: directory_of(package) for package in packages}

    rust = "The Rust standard library"
    components = [Component(rust, "MIT OR Apache-2.0", standard_texts(rust, "MIT OR Apache-2.0"),
                            "Copyright The Rust Project Developers.")]
    # Our own crates have no source.
    for package in (by_id[crate] for crate in linked if by_id[crate]["source"]):
        components.append(crate_component(package))
        for library in NATIVE.get(package["name"], []):
            texts = {name: licence_in(directories[library.source] / name) for name in library.files}
            components.append(Component(library.name, library.licence, texts, f"Compiled by {package['name']}."))
    sys.stdout.buffer.write(document(components).encode())


def crate_component(package):
    name, directory = f"{package['name']} {package['version']}", directory_of(package)
    is_native = package["name"] in NATIVE
    if package["links"] and not is_native:
        sys.exit(f"licences.py: {name} links the library {package['links']}. Add its licence to NATIVE")
    candidates = directory.glob("*" if is_native else "**/*")
    files = {path for path in candidates if LICENCE_FILE.match(path.name) and path.is_file()}
    if package["license_file"]:
        files.add(directory / package["license_file"])
    texts = {str(path.relative_to(directory)): licence_in(path) for path in sorted(files)}
    # A file in a subdirectory covers only that directory.
    if package["license_file"] or any(path.parent == directory for path in files):
        return Component(name, package["license"] or "see the text", texts)
    remark = "The crate ships no text of its licence."
    if package["authors"]:
        remark += f" Its authors: {', '.join(package['authors'])}."
    return Component(name, package["license"], standard_texts(name, package["license"] or "") | texts, remark)


def standard_texts(name, expression):
    """Returns texts that satisfy an SPDX expression: any of the alternatives, but all parts of a conjunction."""
    words = set(re.findall(r"[\w.+-]+", expression))
    licences = words - {"AND", "OR", "WITH"}
    known = licences & STANDARD_TEXTS.keys()
    if not known or (words & {"AND", "WITH"} and known != licences):
        sys.exit(f"licences.py: {name} ships no text of its licence {expression!r}. Add the text to STANDARD_TEXTS")
    return {f"standard text of {licence}": STANDARD_TEXTS[licence] for licence in sorted(known)}


def licence_in(path):
    text = path.read_text(encoding="utf-8", errors="replace")
    if path.suffix != ".h":
        return text
    comments = re.findall(r"/\*.*?\*/", text, re.DOTALL)
    licences = [comment for comment in comments if "Copyright" in comment and '"AS IS"' in comment]
    if not licences:
        sys.exit(f"licences.py: {path} has no comment with a licence. Correct NATIVE")
    return "\n\n".join(licences)


def document(components):
    """Lists the components, and then each distinct text once."""
    numbers = {}
    lines = ["The program rangekv contains the following software of other authors.",
             "The numbers refer to the licence texts after the list.", ""]
    for component in components:
        lines += [component.name, f"    Licence: {component.licence}"]
        if component.remark:
            lines.append(f"    {component.remark}")
        for origin, text in component.texts.items():
            number = numbers.setdefault(text.strip("\n"), len(numbers) + 1)
            lines.append(f"    [{number}] {origin}")
    for text, number in numbers.items():
        lines += ["", f" [{number}] ".center(79, "="), "", text]
    return "\n".join(lines) + "\n"


def directory_of(package):
    return Path(package["manifest_path"]).parent


def cargo(*arguments):
    return output(os.environ.get("CARGO", "cargo"), *arguments, "--locked", "--quiet", "--color", "never")


def output(*command):
    return subprocess.run(command, cwd=REPOSITORY, check=True, stdout=subprocess.PIPE, encoding="utf-8").stdout


if __name__ == "__main__":
    main()
