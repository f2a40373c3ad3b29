"""Reads a page of the manual as a list of steps. docs/internals/testing.md describes the comments that direct a test."""

import re
import shlex
from collections.abc import Iterator
from dataclasses import dataclass, field

COMMENT = re.compile(r"\s*<!-- (prepare|test|not tested): (.+?) -->\s*")
FENCE = re.compile(r"( *)```(\w*)\s*")
HERE_DOCUMENT = re.compile(r"(?<!<)<<['\"]?(\w+)")
OPTIONS = ("repeat", "fails", "background", "any order")


class PageError(Exception):
    """A page has a mistake in a block or in a comment. The message begins with the line number."""


@dataclass
class Preparation:
    """Shell code that does something which the page describes in words."""

    line: int
    code: str
    # The code block after the comment, unless that is a console block. The code gets it as its standard input.
    block: str = ""


@dataclass
class Options:
    # If this is empty, the commands run on the machine of the previous block.
    machines: list[str] = field(default_factory=list)
    words: set[str] = field(default_factory=set)


@dataclass
class Command:
    line: int
    text: str
    output: list[str] = field(default_factory=list)


@dataclass
class Block:
    line: int
    commands: list[Command]
    options: Options


def steps(text: str) -> list[Preparation | Block]:
    """Returns the preparations and the console blocks in their order, without the blocks that are marked as not tested."""
    found: list[Preparation | Block] = []
    # The comments since the last paragraph or block.
    comments: dict[str, tuple[int, str]] = {}
    lines = enumerate(text.splitlines(), 1)
    for number, line in lines:
        if comment := COMMENT.fullmatch(line):
            comments[comment[1]] = (number, comment[2])
            if comment[1] == "prepare":
                found.append(Preparation(number, comment[2]))
        elif (fence := FENCE.fullmatch(line)) and fence[2] == "console":
            commands = commands_of(block_of(lines, len(fence[1])))
            if "not tested" not in comments:
                found.append(Block(number, commands, options_of(*comments.get("test", (number, "")))))
            comments = {}
        elif line.strip():
            for kind in comments.keys() - {"prepare"}:
                raise PageError(f"{comments[kind][0]}: the comment `{kind}` must stand directly before a console block")
            if fence:
                block = "".join(f"{line}\n" for _, line in block_of(lines, len(fence[1])))
                if comments and isinstance(found[-1], Preparation):
                    found[-1].block = block
            elif re.match(r"\s*<!-- *(prepare|test|not tested)", line):
                raise PageError(f"{number}: a comment for the runner must be one line: <!-- KIND: TEXT -->")
            comments = {}
    return found


def block_of(lines: Iterator[tuple[int, str]], indent: int) -> list[tuple[int, str]]:
    """Takes the lines up to the closing fence."""
    block = []
    for number, line in lines:
        if line.strip() == "```":
            break
        block.append((number, line[indent:]))
    return block


def commands_of(block: list[tuple[int, str]]) -> list[Command]:
    commands: list[Command] = []
    for number, line in block:
        if commands and not is_complete(commands[-1].text):
            commands[-1].text += f"\n{line}"
        elif line.startswith("$ "):
            commands.append(Command(number, line[2:]))
        elif commands:
            commands[-1].output.append(line)
        else:
            raise PageError(f"{number}: a console block must begin with `$ ` and a command")
    return commands


def is_complete(command: str) -> bool:
    if here_document := HERE_DOCUMENT.search(command):
        return command.endswith(f"\n{here_document[1]}")
    try:
        shlex.split(command, comments=True)
    except ValueError:
        return False
    return not command.endswith(("|", "&&"))


def options_of(number: int, text: str) -> Options:
    options = Options()
    for option in filter(None, text.split(", ")):
        if option.startswith("on "):
            options.machines = option.split()[1:]
        elif option in OPTIONS:
            options.words.add(option)
        else:
            raise PageError(f"{number}: unknown option `{option}`: use `on MACHINE` or one of {', '.join(OPTIONS)}")
    return options
