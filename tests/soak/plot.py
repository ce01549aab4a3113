"""Draws a run's samples as one SVG, in the style of the other figures."""
import math

import matplotlib
from matplotlib.figure import Figure
from matplotlib.ticker import NullFormatter

import growth
from chart import BLUE, GREEN, ORANGE, RED, SKY, STYLE, TEXT, WIDTH

COLOURS = [BLUE, RED, SKY, GREEN, ORANGE, TEXT]
PANELS = {name: resource.title for name, resource in growth.RESOURCES.items()} | {"slowest": "slowest operation, ms"}
LOGARITHMIC = {"latency", "slowest"}


def draw(path, samples):
    """One panel for each resource. The warm-up is shaded, and the lines of restarted stores are thin where they are not judged."""
    minutes, steady = [sample["seconds"] / 60 for sample in samples], growth.never_restarted(samples)
    warm_up = (growth.warm_up_end(samples) or samples[-1]["seconds"]) / 60
    style = STYLE | dict.fromkeys(["axes.edgecolor", "axes.labelcolor", "xtick.color", "ytick.color"], TEXT)
    with matplotlib.rc_context(style):
        figure = Figure(figsize=(WIDTH, 1.6 * len(PANELS)), layout="constrained")
        all_axes = figure.subplots(len(PANELS), sharex=True)
        for axes, (field, title) in zip(all_axes, PANELS.items()):
            only_steady = field in growth.RESOURCES and growth.RESOURCES[field].ends_with_process
            owners = sorted(growth.owners(samples, field), key=lambda owner: owner == "archive")
            for owner, colour in zip(owners, COLOURS):
                is_thin = field == "slowest" or only_steady and owner not in steady
                axes.plot(minutes, [sample[field].get(owner, math.nan) for sample in samples], color=colour, label=owner,
                          linewidth=0.6 if is_thin else 1.2, zorder=3 if owner in steady else 2)
            axes.axvspan(0, warm_up, color=TEXT, alpha=0.12, linewidth=0)
            if field in LOGARITHMIC:
                axes.set_yscale("log")
                axes.yaxis.set_major_formatter("{x:,.0f}")
                axes.yaxis.set_minor_formatter(NullFormatter())
                axes.set_ylim(bottom=1)
            else:
                axes.set_ylim(0, axes.get_ylim()[1] * 1.05)
            axes.set_xlim(0, minutes[-1])
            axes.set_title(title, loc="left", fontsize=10, fontweight="bold", pad=4)
            axes.spines[["top", "right"]].set_visible(False)
            axes.legend(loc="lower right", bbox_to_anchor=(1, 1), ncols=len(owners), frameon=False, fontsize=9,
                        borderpad=0, borderaxespad=0.1, handlelength=1, columnspacing=1)
        all_axes[-1].set_xlabel("minutes (shaded: the warm-up)")
        figure.savefig(path, transparent=True, metadata={"Date": None, "Creator": None, "Format": None, "Type": None})
