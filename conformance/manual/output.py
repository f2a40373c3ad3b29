"""Compares the output that a page shows with the output of a command.

Pages show real output, so both sides get placeholders for the values that differ between runs. White space is ignored, because
the width of a column and the end of a wrapped line depend on those values.
"""

import re

ESCAPE_SEQUENCE = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")
# `...` as a word of its own, or `…` anywhere, stands for any text.
OMISSION = re.compile(r" ?(?<!\S)\.\.\.(?!\S) ?| ?… ?")
UNIT = r"(?:[µm]?s|m|min|[hdy]|[KMG]i?B?|k?B|bytes?|seconds?|minutes?|hours?|days?)"
VARYING = re.compile(
    "|".join(
        [
            # The addresses of the test machines and the number of a release are the same in every run.
            r"(?P<fixed>\b192\.0\.2\.\d+|\+k0s\.\d+)",
            # The suffix of a name that Kubernetes has generated.
            r"(?<=-)[bcdfghjklmnpqrstvwxz2456789]{5,10}\b",
            # A UUID, a hexadecimal ID or a checksum.
            r"\b[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}\b",
            r"\b[0-9a-f]{8,}\b",
            # A duration or a size.
            rf"\b(?:\d+(?:[.,]\d+)* ?{UNIT}(?: (?=\d))?)+\b",
            # A number of several digits, which may be a part of a time, an address or a version. A single digit is a count.
            r"\d+(?:[.,]\d+)+|\d\d+",
        ]
    )
)


def on_screen(raw: str) -> str:
    """Returns the text that stays visible on a terminal. Progress lines overwrite themselves after a carriage return."""
    lines = [line.rstrip("\r").rsplit("\r", 1)[-1] for line in raw.split("\n")]
    return "\n".join(ESCAPE_SEQUENCE.sub("", line).rstrip() for line in lines).strip("\n")


def matches(shown: str, printed: str) -> bool:
    first, *rest = OMISSION.split(with_placeholders(shown))
    text = with_placeholders(printed)
    if not rest:
        return text == first
    if not text.startswith(first):
        return False
    position = len(first)
    for part in rest[:-1]:
        position = text.find(part, position)
        if position < 0:
            return False
        position += len(part)
    return text[position:].endswith(rest[-1])


def matches_in_any_order(shown: str, printed: str) -> bool:
    wanted = [line for line in shown.splitlines() if line.strip() != "..."]
    left = printed.splitlines()
    for line in wanted:
        found = next((candidate for candidate in left if matches(line, candidate)), None)
        if found is None:
            return False
        left.remove(found)
    return not left or len(wanted) < len(shown.splitlines())


def with_placeholders(text: str) -> str:
    # The borders of a table are as long as its widest value.
    text = re.sub(r"([-─=])\1\1+", r"\1", text)
    return VARYING.sub(lambda found: found["fixed"] or "#", " ".join(text.split()))
