"""How Grafana shows the value of a stat panel."""

from typing import Any


def shown(defaults: dict[str, Any], value: float) -> tuple[str | None, str | None]:
    """The word that a value is mapped to, and the colour of its threshold, if the panel has them."""
    words = [mapping["options"].get(f"{value:g}", {}).get("text") for mapping in defaults.get("mappings", [])]
    steps = defaults.get("thresholds", {}).get("steps", [])
    colours = [step["color"] for step in steps if step["value"] is None or value >= step["value"]]
    return next(iter(words), None), colours[-1] if colours else None
