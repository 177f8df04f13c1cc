"""Rewrite Matplotlib's SVG, so that it can stand in a page.

The console's content security policy forbids inline styles, so they become attributes. The ids of two charts in one page would
collide, and some are random, so none is kept. Black becomes the page's text colour, which is light on a dark page.
"""

from __future__ import annotations

import json
import re
import xml.etree.ElementTree as ET
from typing import Final

from hansa.presentation.svg_charts import read_size, replace_forbidden, text

_LINK: Final = "{http://www.w3.org/1999/xlink}href"
_DECIMAL: Final = re.compile(r"-?\d+\.\d{3,}")


def make_inline(document: str, description: str) -> str:
    """Return a document of Matplotlib as an ``<svg>`` element, with a description for screen readers."""
    root = ET.fromstring(document)  # noqa: S314 - Matplotlib has just written it
    definitions = {f"#{shape.get('id')}": shape for shape in root.iterfind(".//{*}defs/*")}
    content = "\n".join(ET.tostring(shape, encoding="unicode") for shape in _list_shapes(root, definitions))

    return (
        f'<svg class="chart" role="img" aria-label="{text(description)}" viewBox="{root.get("viewBox")}"'
        f' xmlns="http://www.w3.org/2000/svg" fill="currentColor" stroke-linejoin="round">\n{content}\n</svg>'
    )


def make_document(chart: str) -> str:
    """Return an inline chart as a document that needs no style sheet: black on white, in a common font."""
    width, height = read_size(chart)

    # A chart's attributes are escaped, so its first angle bracket ends its opening tag.
    attributes, _, content = chart.removeprefix('<svg class="chart"').partition(">")
    return (
        f'<svg class="hansa-figure"{attributes} width="{width}" height="{height}" color="#000"'
        ' font-family="Helvetica, Arial, sans-serif">\n'
        f'<rect fill="#fff" width="{width}" height="{height}"/>{content}\n'
    )


def _list_shapes(group: ET.Element, definitions: dict[str, ET.Element]) -> list[ET.Element]:
    """Return the paths and texts below a group, in their order. Matplotlib's groups only name and clip them."""
    shapes = []
    for element in group:
        tag = element.tag.rpartition("}")[2]
        if tag == "g":
            shapes += _list_shapes(element, definitions)
        elif tag == "use":
            outline = definitions[element.attrib[_LINK]].get("d", "")
            offset = f"translate({element.get('x')} {element.get('y')})"
            shapes.append(_make_shape("path", {"d": outline, "transform": offset, "style": element.get("style", "")}))
        elif tag in ("path", "text"):
            shapes.append(_make_shape(tag, element.attrib))
            shapes[-1].text = element.text

    if group.get("id", "").startswith("["):  # from `set_tooltips`
        for shape, tooltip in zip(shapes, json.loads(group.attrib["id"]), strict=False):
            ET.SubElement(shape, "title").text = replace_forbidden(tooltip)
    return shapes


def _make_shape(tag: str, attributes: dict[str, str]) -> ET.Element:
    """Return an element with its style as attributes, and with its coordinates to a hundredth of a point."""
    style = dict(re.findall(r"([\w-]+): ([^;]+)", attributes.get("style", "")))

    shape = ET.Element(tag)
    for name, value in (attributes | style).items():
        if name not in ("style", "clip-path", "font-family") and not value.startswith("rotate(-0 "):
            rounded = _DECIMAL.sub(lambda number: f"{float(number[0]):.2f}", " ".join(value.split()))
            shape.set(name, rounded.replace("#000000", "currentColor"))
    return shape
