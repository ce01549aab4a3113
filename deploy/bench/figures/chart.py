"""Draws bar charts, dot charts and line charts as SVG. The same runs give the same bytes, and text stays text."""
import statistics

import matplotlib
from matplotlib.figure import Figure
from matplotlib.patches import Patch
from matplotlib.ticker import EngFormatter

import report

# Okabe and Ito's colours, which colour-blind readers can tell apart.
BLUE, SKY, GREEN, RED, ORANGE = "#0072b2", "#56b4e9", "#009e73", "#d55e00", "#e69f00"
# The background is transparent. This grey has a contrast above 4:1 on both white and dark pages.
TEXT = "#767c85"
STYLE = {
    "svg.fonttype": "none", "svg.hashsalt": "rangekv", "font.size": 10, "text.color": TEXT,
    "font.sans-serif": ["DejaVu Sans", "Helvetica", "Arial"],
}
# In inches. A row holds one bar, or the gap between two loads. The head holds the legend and the panels' titles.
WIDTH, LOADS_WIDTH, ROW, HEAD = 9, 2.6, 0.18, 0.6
# The heights of a row of line charts and of a row of dots, in inches.
LINE_ROW, DOT_ROW = 1.1, 0.2
# The longest bar of a load takes this share of its panel. The rest is for its figure.
BAR_MAX = 0.68


def draw(path, loads, systems, panels):
    """Draws a group of bars for each load, in each panel. A bar is the median of a system's runs.

    `loads` has the runs by title, `systems` has (title, colour) by name, and `panels` has titles by the field of a run.
    Loads differ by orders of magnitude. So each group has its own linear scale from zero, and each bar has its figure.
    """
    groups = {
        load: {system: found for system in systems if (found := report.select(runs, system=system))}
        for load, runs in loads.items()
    }
    rows = sum(len(group) + 1 for group in groups.values())
    height, left = HEAD + rows * ROW, LOADS_WIDTH / WIDTH
    with matplotlib.rc_context(STYLE):
        figure = Figure(figsize=(WIDTH, height))
        figure.subplots_adjust(left=left, right=1, bottom=0, top=1 - HEAD / height, wspace=0)
        all_axes = figure.subplots(1, len(panels), squeeze=False)[0]
        for axes, (field, title) in zip(all_axes, panels.items()):
            axes.set(xlim=(0, 1), ylim=(rows - 1, -1))
            axes.set_axis_off()
            axes.set_title(title, loc="left", fontsize=10, fontweight="bold", pad=2)
            row = 0
            for load, group in groups.items():
                if axes is all_axes[0]:
                    axes.annotate(load, (0, row + (len(group) - 1) / 2), (-8, 0), textcoords="offset points",
                                  ha="right", va="center")
                values = [statistics.median(run[field] for run in runs) for runs in group.values()]
                bars = axes.barh(range(row, row + len(group)), [value / (max(values) or 1) * BAR_MAX for value in values],
                                 height=0.85, color=[systems[system][1] for system in group], clip_on=False)
                axes.bar_label(bars, map(shown, values), padding=3, fontsize=9)
                row += len(group) + 1
        figure.legend(handles=[Patch(facecolor=colour, label=title) for title, colour in systems.values()],
                      loc="upper left", bbox_to_anchor=(left, 1), ncols=len(systems), frameon=False,
                      borderpad=0, borderaxespad=0.2, handlelength=1)
        save(figure, path)


def draw_dots(path, loads, systems, unit):
    """Draws a row for each load, with a dot for each system. All rows share a logarithmic scale, so equal distances are equal ratios.

    `loads` has the value of each system by the load's title, and `systems` has (title, colour, marker) by name.
    """
    with matplotlib.rc_context(STYLE):
        figure = Figure(figsize=(WIDTH, 2 * HEAD + len(loads) * DOT_ROW), layout="constrained")
        axes, rows = figure.subplots(), [title.replace("`", "") for title in loads]
        for layer, (system, (title, colour, marker)) in enumerate(systems.items()):
            axes.scatter([values[system] for values in loads.values()], rows, color=colour, marker=marker, label=title, zorder=9 - layer)
        axes.set(xscale="log", ylim=(len(rows) - 0.5, -0.5))
        axes.set_xlabel(unit, color=TEXT)
        axes.xaxis.set_major_formatter("{x:,.0f}")
        axes.tick_params(which="both", colors=TEXT, left=False)
        axes.grid(color=TEXT, alpha=0.25, linewidth=0.5)
        axes.spines[:].set_visible(False)
        axes.legend(loc="lower left", bbox_to_anchor=(0, 1), frameon=False, borderpad=0, handlelength=1)
        save(figure, path)


def draw_over_time(path, loads, panels):
    """Draws a row of line charts for each load, and a column for each panel. Each chart has its own scale from zero.

    `loads` has the samples by title, and `panels` has titles by the field of a sample. Each sample has `seconds`.
    """
    with matplotlib.rc_context(STYLE):
        figure = Figure(figsize=(WIDTH, HEAD + len(loads) * LINE_ROW), layout="constrained")
        rows = figure.subplots(len(loads), len(panels), sharex=True, squeeze=False)
        for row, (load, samples) in zip(rows, loads.items()):
            row[0].set_ylabel(load, rotation=0, ha="right", va="center", color=TEXT)
            for axes, field in zip(row, panels):
                values = [sample[field] for sample in samples]
                axes.plot([sample["seconds"] for sample in samples], values, color=BLUE)
                axes.set_ylim(0, 1.1 * max(values) or 1)
                axes.yaxis.set_major_formatter(EngFormatter())
                axes.tick_params(colors=TEXT, labelsize=9)
                axes.spines[["top", "right"]].set_visible(False)
                axes.spines[["left", "bottom"]].set_color(TEXT)
        for top, bottom, title in zip(rows[0], rows[-1], panels.values()):
            top.set_title(title, loc="left", fontsize=10, fontweight="bold")
            bottom.set_xlim(left=0)
            bottom.set_xlabel("seconds", color=TEXT)
        save(figure, path)


def save(figure, path):
    figure.savefig(path, transparent=True, metadata={"Date": None, "Creator": None, "Format": None, "Type": None})


def shown(value):
    """Three significant digits, since the noise is larger than the fourth."""
    value = float(f"{value:.3g}")
    return f"{value:,.0f}" if value >= 100 else f"{value:.1f}" if value >= 10 else f"{value:.2f}"
