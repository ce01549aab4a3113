#!/usr/bin/env python3
"""Runs the targets of `cargo fuzz`, and adds inputs that reach new code to corpus/. Needs `cargo install cargo-fuzz`.

A file of corpus/ has one input per line, percent-encoded. An input that fails is left in artifacts/, and printed as
such a line: add it to the corpus when the fault is mended.
"""

import argparse
import os
import re
import resource
import shutil
import string
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from urllib.parse import quote_from_bytes, unquote_to_bytes

HERE = Path(__file__).absolute().parent
# No input is added to a larger file.
CORPUS_BYTES_MAX = 32 << 10


def line_of(file):
    return quote_from_bytes(file.read_bytes(), " " + string.punctuation.replace("%", "")) + "\n"


def dictionary(target):
    """Words for libFuzzer to insert: the keywords, texts and numbers of grammar.txt. DynamoDB's JSON has the keywords of its parsers."""
    rules = [line.split(" ", 1) for line in (HERE / "grammar.txt").read_text().splitlines() if line and line[0] != "#"]
    texts = [text for name, text in rules if target in ("search", "jsonpath") or name in ("extreme", "real", "odd")]
    words = {word.replace("·", " ") for text in texts for word in re.split("«.*?»|[ ¦¶]", text) if word}
    if target == "json":
        words |= {"9" * 38, "9" * 39, "9.9e125", "1e126", "1e-130", "1e-131", "1e2147483648"}
        for file in HERE.parents[1].glob("*/dynamo/src/**/*.rs"):
            words.update(re.findall(r'"([A-Za-z_]{1,40})"', file.read_text()))
    return "".join('"' + "".join(f"\\x{byte:02x}" for byte in word.encode()) + '"\n' for word in sorted(words))


def processor_seconds():
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime


def fuzz(target, asked, flags, folder):
    corpus, kept, found = HERE / "corpus" / f"{target}.txt", folder / "kept", folder / "found"
    kept.mkdir()
    found.mkdir()
    text = corpus.read_text()
    for number, line in enumerate(text.splitlines()):
        (kept / f"line-{number}").write_bytes(unquote_to_bytes(line))
    subprocess.run(["cargo", "fuzz", "build", *flags, target], check=True)
    run = ["cargo", "fuzz", "run", *flags, target]
    (folder / "dictionary").write_text(dictionary(target))
    limits = [f"-max_total_time={asked.seconds}", "-max_len=2048", "-malloc_limit_mb=128", "-timeout=120"]
    # The sanitizer keeps freed memory for a while.
    limits.append(f"-rss_limit_mb={512 if asked.sanitizer == 'none' else 2048}")
    began, used = time.monotonic(), processor_seconds()
    ended = subprocess.run([*run, found, kept, "--", f"-dict={folder}/dictionary", *limits])
    print(f"{target}: {time.monotonic() - began:.0f} s, {processor_seconds() - used:.0f} s of a processor", flush=True)
    if ended.returncode:
        print(f"{target} has failed:", *map(line_of, (HERE / "artifacts" / target).iterdir()), sep="\n")
        return False
    if asked.keep_corpus:
        return True
    subprocess.run([*run, kept, found, "--", "-merge=1", "-use_counters=0"], check=True)
    for file in sorted(kept.iterdir()):
        if not file.name.startswith("line-") and len(text) < CORPUS_BYTES_MAX:
            text += line_of(file)
    corpus.write_text(text)
    return True


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("targets", nargs="*", default=sorted(file.stem for file in (HERE / "targets").iterdir()))
    parser.add_argument("--seconds", type=int, default=400, help="for each target (default: 400, an hour in all)")
    parser.add_argument("--keep-corpus", action="store_true", help="add nothing to corpus/")
    parser.add_argument("--dev", action="store_true", help="build quickly, without optimisation")
    parser.add_argument("--sanitizer", default="none", help="`address` needs RUSTUP_TOOLCHAIN=nightly")
    asked = parser.parse_args()
    flags = ["--fuzz-dir", HERE, "--sanitizer", asked.sanitizer] + ["--dev"] * asked.dev
    if asked.sanitizer == "address":
        # The interpreter for scripts is written in C. It runs on a stack of its own, where the sanitizer does not
        # see errors unwind. So only the heap is checked.
        os.environ["CFLAGS"] = "-fsanitize=address --param asan-stack=0"
        os.environ["RUSTFLAGS"] = "-Cllvm-args=-asan-stack=0"
    # The parsers of other crates are fuzzed in the versions that the binary has.
    shutil.copy(HERE / "../../Cargo.lock", HERE)
    failed = False
    for target in asked.targets:
        with tempfile.TemporaryDirectory() as folder:
            failed |= not fuzz(target, asked, flags, Path(folder))
    sys.exit(failed)


if __name__ == "__main__":
    main()
