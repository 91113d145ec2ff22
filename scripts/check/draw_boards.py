"""Draws the boards for Grafana as pictures, about as Grafana shows them: one for each board, with the data of the last hour."""

import json
import math
import re
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Protocol

from matplotlib.figure import Figure
from matplotlib.patches import Rectangle
from matplotlib.ticker import FuncFormatter, MaxNLocator, MultipleLocator
from tiles import shown

SPAN = 3600
# In pixels. A board has 24 columns, and rows of a fixed height.
WIDTH, ROW, GAP, HEAD, LINE, LETTER = 1400, 36, 4, 36, 17, 6.3
DPI = 100
COLOURS = ["#56a64b", "#f2cc0c", "#3274d9", "#ff780a", "#e02f44", "#8ab8ff", "#a352cc", "#1f60c4", "#19730e", "#c4162a"]
NAMED = {"green": "#56a64b", "orange": "#ff780a", "red": "#e02f44", "gray": "#808080"}
COUNTS = ["", " K", " Mil", " Bil", " Tri"]
BYTES = [" B", " KiB", " MiB", " GiB", " TiB", " PiB"]
DURATIONS = {"weeks": 604800, "days": 86400, "hours": 3600, "mins": 60, "s": 1, "ms": 1e-3, "µs": 1e-6, "ns": 1e-9}
# Between two marks of the time axis.
TIMES = [5, 10, 15, 30, 60, 120, 300, 600, 900, 1800]

Panel = dict[str, Any]
# A name, and values with their times.
Line = tuple[str, list[tuple[float, float]]]
# From the left and from the top, width and height.
Place = tuple[float, float, float, float]


class Prometheus(Protocol):
    def ask(self, path: str, **arguments: object) -> Any: ...


def scaled(value: float, step: int, names: list[str]) -> tuple[float, str]:
    at = 0
    while abs(value) >= step and at + 1 < len(names):
        value, at = value / step, at + 1
    return value, names[at]


def formatted(value: float, unit: str) -> str:
    """A value with three digits that count, in a unit of Grafana's."""
    match unit:
        case "short":
            value, name = scaled(value, 1000, COUNTS)
        case "bytes":
            value, name = scaled(value, 1024, BYTES)
        case "binBps":
            value, name = scaled(value, 1024, [f"{name}/s" for name in BYTES])
        case "reqps":
            name = " req/s"
        case "ops":
            name = " ops/s"
        case "percentunit":
            value, name = value * 100, "%"
        case "s":
            name = next((name for name, size in DURATIONS.items() if abs(value) >= size), "s")
            value, name = value / DURATIONS[name], f" {name}"
        case _ if unit.startswith("suffix:"):
            name = " " + unit.removeprefix("suffix:")
        case _:
            raise ValueError(f"the unit {unit} is not known here")
    places = max(0, 2 - math.floor(math.log10(abs(value)))) if value and math.isfinite(value) else 0
    text = f"{value:.{places}f}"
    return (text.rstrip("0").rstrip(".") if places else text) + name


class Picture:
    """What is drawn on, in pixels from the upper left corner."""

    def __init__(self, height: float) -> None:
        self.height = height
        self.figure = Figure(figsize=(WIDTH / DPI, height / DPI), dpi=DPI, facecolor="#f4f5f5")

    def part(self, place: Place) -> Place:
        """The same place as Matplotlib has it."""
        left, top, width, height = place
        return left / WIDTH, 1 - (top + height) / self.height, width / WIDTH, height / self.height

    def box(self, place: Place, colour: str = "white") -> None:
        x, y, width, height = self.part(place)
        self.figure.add_artist(Rectangle((x, y), width, height, facecolor=colour, edgecolor="#dddddd", linewidth=0.8, zorder=-1))

    def write(self, x: float, y: float, text: str, size: float, colour: str = "#333333", **more: Any) -> None:
        self.figure.text(x / WIDTH, 1 - y / self.height, text, fontsize=size, color=colour, va="center", parse_math=False, **more)


class Drawing:
    """Draws panels with the data between two moments."""

    def __init__(self, prometheus: Prometheus, plain: Callable[[str], str]) -> None:
        self.prometheus, self.plain = prometheus, plain
        self.end = time.time()
        began = prometheus.ask("query", query="min(process_start_time_seconds)")["result"][0]["value"][1]
        self.start = max(float(began), self.end - SPAN)

    def lines(self, panel: Panel) -> list[Line]:
        found = []
        for target in panel["targets"]:
            query = self.plain(target["expr"])
            if target.get("instant"):
                result = self.prometheus.ask("query", query=query, time=self.end)["result"]
            else:
                step = max(1, (self.end - self.start) / 300)
                result = self.prometheus.ask("query_range", query=query, start=self.start, end=self.end, step=step)["result"]
            for one in result:
                name = target["legendFormat"]
                for label, value in one["metric"].items():
                    name = re.sub(rf"{{{{\s*{label}\s*}}}}", value, name)
                found.append((name, [(at, float(value)) for at, value in one.get("values") or [one["value"]]]))
        return found

    def panel(self, picture: Picture, panel: Panel, place: Place) -> None:
        left, top, width, height = place
        picture.box(place)
        picture.write(left + 10, top + 15, panel["title"], 9, weight="bold")
        if panel["type"] == "alertlist":
            states = [state for state, is_shown in panel["options"]["stateFilter"].items() if is_shown]
            alerts = [alert for alert in self.prometheus.ask("alerts")["alerts"] if alert["state"] in states]
            names = sorted({alert["labels"]["alertname"] for alert in alerts})
            for number, name in enumerate(names or ["No alerts matching filters"]):
                picture.write(left + 12, top + HEAD + number * LINE, name, 9)
            return
        defaults = panel["fieldConfig"]["defaults"]
        lines = self.lines(panel)
        if not lines:
            picture.write(left + width / 2, top + height / 2, defaults.get("noValue", "No data"), 10, "#888888", ha="center")
        elif panel["type"] == "stat":
            for number, (name, values) in enumerate(lines):
                x, y = left + (number + 0.5) * width / len(lines), top + height / 2 + 8
                if len(lines) > 1:
                    picture.write(x, y - height / 7, name, 9, ha="center")
                    y += 8
                word, colour = shown(defaults, values[-1][1])
                if colour:
                    picture.box((left + number * width / len(lines), top + 28, width / len(lines), height - 28), NAMED[colour])
                text = word or formatted(values[-1][1], defaults["unit"])
                picture.write(x, y, text, height / 7, "white" if colour else "#333333", weight="bold", ha="center")
        else:
            self.graph(picture, defaults, lines, place)

    def graph(self, picture: Picture, defaults: dict[str, Any], lines: list[Line], place: Place) -> None:
        left, top, width, height = place
        unit, least = defaults["unit"], defaults.get("min")
        columns = max(1, int((width - 20) / (30 + LETTER * max(len(name) for name, _ in lines))))
        legend = math.ceil(len(lines) / columns) * LINE
        axes = picture.figure.add_axes(picture.part((left + 72, top + HEAD - 4, width - 102, height - HEAD - 30 - legend)))
        for number, (name, values) in enumerate(lines):
            colour = COLOURS[number % len(COLOURS)]
            times = [at for at, _ in values]
            axes.plot(times, [value for _, value in values], color=colour, linewidth=1.2, clip_on=False)
            axes.fill_between(times, [value for _, value in values], color=colour, alpha=0.08, linewidth=0)
            x = left + 12 + number % columns * (width - 20) / columns
            y = top + height - 8 - legend + (number // columns + 0.5) * LINE
            picture.write(x, y, "▬", 7, colour)
            picture.write(x + 16, y, name, 7.5)
        axes.set_xlim(self.start, self.end)
        if least is not None:
            most = max((value for _, values in lines for _, value in values if not math.isnan(value)), default=least)
            axes.set_ylim(least, most * 1.1 if most > least else 1)
        low, high = axes.get_ylim()
        if unit in ("bytes", "binBps"):
            axes.yaxis.set_major_locator(MultipleLocator(2 ** max(0, math.ceil(math.log2((high - low) / 5)))))
        else:
            axes.yaxis.set_major_locator(MaxNLocator(5, steps=[1, 2, 5, 10], integer=defaults.get("decimals") == 0))
        axes.yaxis.set_major_formatter(FuncFormatter(lambda value, _: formatted(round(value, 9), unit)))
        axes.xaxis.set_major_locator(MultipleLocator(next(step for step in TIMES if (self.end - self.start) / step < width / 80)))
        axes.xaxis.set_major_formatter(FuncFormatter(lambda at, _: time.strftime("%H:%M:%S", time.gmtime(at))))
        axes.tick_params(labelsize=7, length=0, colors="#555555")
        axes.grid(color="#e8e8e8", linewidth=0.6)
        axes.set_axisbelow(True)
        axes.spines[:].set_visible(False)


def draw(prometheus: Prometheus, boards: Path, folder: Path, plain: Callable[[str], str]) -> None:
    """Draws each board into the folder. `plain` puts values in the place of a query's variables."""
    folder.mkdir(parents=True, exist_ok=True)
    drawing = Drawing(prometheus, plain)
    for file in sorted(boards.glob("*.json")):
        board = json.loads(file.read_text(encoding="utf-8"))
        places = [panel["gridPos"] for panel in board["panels"]]
        picture = Picture(HEAD + ROW * max(place["y"] + place["h"] for place in places))
        picture.write(12, 20, board["title"], 12, weight="bold")
        for panel, place in zip(board["panels"], places, strict=True):
            left, top = place["x"] * WIDTH / 24 + GAP, HEAD + place["y"] * ROW
            drawing.panel(picture, panel, (left, top, place["w"] * WIDTH / 24 - 2 * GAP, place["h"] * ROW - 2 * GAP))
        picture.figure.savefig(folder / f"{file.stem}.png")
