#!/usr/bin/env python3
"""Draws the output of run.py as an SVG picture of a terminal. This command, with run.py's variables, makes the README's picture:

conformance/manual/run.py conformance/manual/picture.md | conformance/manual/picture.py >docs/terminal.svg
"""

import re
import sys
from html import escape

COMMAND = re.compile(r"\[\d+\] \S*\$ (.*)")
PREPARATION = re.compile(r"\[\d+\] prepare: ")
CHARACTER_WIDTH_PX = 8.5
LINE_HEIGHT_PX = 20
MARGIN_PX = 16


def main() -> None:
    lines = [line for line in sys.stdin.read().splitlines() if not PREPARATION.match(line)]
    if not lines or any(line.startswith("FAILED ") for line in lines):
        sys.exit("\n".join(["the run has failed:", *lines]))
    lines = [COMMAND.sub(r"$ \1", line) for line in lines]
    width = round(max(map(len, lines)) * CHARACTER_WIDTH_PX) + 2 * MARGIN_PX
    height = len(lines) * LINE_HEIGHT_PX + 2 * MARGIN_PX
    print(f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}">')
    print('<rect width="100%" height="100%" rx="8" fill="#1b1f27"/>')
    print('<g font-family="ui-monospace, Menlo, Consolas, monospace" font-size="14">')
    for index, line in enumerate(lines):
        colour = "#8fe39a" if line.startswith("$ ") else "#dde2ea"
        baseline = MARGIN_PX + index * LINE_HEIGHT_PX + 15
        # Browsers collapse ordinary spaces, which would destroy the columns of a table.
        text = escape(line).replace(" ", "\N{NO-BREAK SPACE}")
        print(f'<text x="{MARGIN_PX}" y="{baseline}" fill="{colour}">{text}</text>')
    print("</g></svg>")


if __name__ == "__main__":
    main()
