"""Rewrites the parts of docs/PERFORMANCE.md that lie between marker comments:

    <!-- begin NAME: STAMP -->
    <!-- end NAME -->

A section's stamp says when and where it was measured. The part `measured` shows the stamps to the reader. It is made
from the markers, so it stays true when one section is measured without the results of the others at hand.
"""
import collections
import re

from lab import Failure
from sections import SECTIONS


def update(docs, results):
    """Renders the sections in `results`, and leaves the others as they are."""
    path, charts = docs / "PERFORMANCE.md", docs / "figures"
    charts.mkdir(exist_ok=True)
    text = path.read_text()
    for name, result in results.items():
        if name not in SECTIONS:
            raise Failure(f"the results have the unknown section '{name}'")
        text = replace(text, name, SECTIONS[name].render(result["raw"], charts / f"{name}.svg"), f": {result['stamp']}")
    path.write_text(replace(text, "measured", measured(text)))


def replace(text, name, content, stamp=""):
    end = f"<!-- end {name} -->"
    part = f"<!-- begin {name}{stamp} -->\n\n{content}\n\n{end}"
    text, count = re.subn(rf"<!-- begin {name}(: [^\n]*)? -->.*?{end}", lambda _: part, text, flags=re.DOTALL)
    if count != 1:
        raise Failure(f"docs/PERFORMANCE.md needs one pair of <!-- begin {name} --> and {end}")
    return text


def measured(text):
    """One line. It names sections only if they are from different runs."""
    names = collections.defaultdict(list)
    for name, stamp in re.findall(r"<!-- begin (\S+): (.*) -->", text):
        names[stamp].append(f"`{name}`")
    return " ".join(
        f"Measured on {stamp}" + (f": {', '.join(sections)}." if len(names) > 1 else ".")
        for stamp, sections in names.items()
    )
