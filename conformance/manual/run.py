#!/usr/bin/env python3
"""Runs the commands of a page of the manual on test machines, and compares their output with the page.

It needs root, and the variables K0S_TEST_BIN_DIR, K0S_TEST_K0S and K0S_TEST_KINE. See docs/internals/testing.md.
"""

import argparse
import shutil
import sys
import tempfile
from pathlib import Path

import output
import page
from machines import Machines, Outcome, until

REPEAT_PAUSE_SECONDS = 2


class StepFailed(Exception):
    """A command or a preparation has failed, so the later steps of the page cannot run."""


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("page", type=Path)
    parser.add_argument("--keep", type=Path, metavar="DIR", help="keep the machines running, with their files in DIR")
    parser.add_argument("--from", type=int, default=0, dest="first", metavar="LINE", help="skip the steps before LINE")
    parser.add_argument("--to", type=int, default=sys.maxsize, metavar="LINE", help="skip the steps after LINE")
    parser.add_argument("--prepare", metavar="CODE", help="run only this code, as a `prepare` comment would")
    parser.add_argument("--stop", action="store_true", help="stop the machines of --keep, and delete their files")
    arguments = parser.parse_args()
    try:
        steps = page.steps(arguments.page.read_text())
    except page.PageError as error:
        sys.exit(f"{arguments.page}:{error}")
    steps = [step for step in steps if arguments.first <= step.line <= arguments.to]
    if arguments.prepare:
        steps = [page.Preparation(0, arguments.prepare)]

    directory = arguments.keep or Path(tempfile.mkdtemp(prefix="k0s-manual-"))
    machines = Machines(directory.resolve(), arguments.page.stem)
    faults = []
    if not arguments.stop:
        machines.start([] if arguments.keep else ["setpriv", "--pdeathsig=TERM"])
        faults = run(steps, machines)
    if arguments.stop or not arguments.keep:
        machines.stop()
        if faults:
            print(f"data and logs are kept in {directory}")
        else:
            shutil.rmtree(directory)
    for fault in faults:
        print(f"\nFAILED {arguments.page}:{fault}")
    return 1 if faults else 0


def run(steps: list[page.Preparation | page.Block], machines: Machines) -> list[str]:
    """Returns the faults. The run continues after a difference in the output, so that one run finds all such differences."""
    faults = []
    try:
        for step in steps:
            if isinstance(step, page.Preparation):
                print(f"[{step.line}] prepare: {step.code}", flush=True)
                prepare(machines, step)
            else:
                for command in differing_commands(machines, step):
                    faults.append(f"{command.line}: the page shows another output for: {command.text}")
    except StepFailed as failure:
        faults.append(str(failure))
        print(machines.prepare("describe_machines").text)
    return faults


def prepare(machines: Machines, step: page.Preparation) -> None:
    outcome = machines.prepare(step.code, machines.with_real_values(step.block))
    if outcome.text:
        print(outcome.text, flush=True)
    if outcome.status != 0:
        raise StepFailed(f"{step.line}: the preparation has exited with status {outcome.status}: {step.code}")


def differing_commands(machines: Machines, block: page.Block) -> list[page.Command]:
    """Runs a block on each of its machines. The page shows the output of the first machine."""
    differing = []
    for index, machine in enumerate(block.options.machines or [""]):
        if machine:
            prepare(machines, page.Preparation(block.line, f"on {machine}"))
        for command in block.commands:
            shown = machines.with_real_values("\n".join(command.output)) if index == 0 else "..."
            expectation = Expectation(command, shown, block)
            print(f"[{command.line}] {machine}$ {command.text}", flush=True)
            outcome = type_command(machines, machines.with_real_values(command.text), expectation)
            if outcome.text:
                print(outcome.text, flush=True)
            if not expectation.has_status(outcome):
                raise StepFailed(f"{command.line}: unexpected exit status {outcome.status} of: {command.text}")
            if not expectation.has_output(outcome):
                differing.append(command)
    return differing


class Expectation:
    """The exit status and the output that the page promises for one command."""

    def __init__(self, command: page.Command, shown: str, block: page.Block) -> None:
        # The options `background` and `fails` concern only the last command of a block.
        is_last = command is block.commands[-1]
        self.words = block.options.words
        self.is_background = command.text.endswith(" &") or (is_last and "background" in self.words)
        self.fails = is_last and "fails" in self.words
        self.shown = f"{shown}\n..." if self.is_background else shown

    def has_status(self, outcome: Outcome) -> bool:
        return outcome.status is None if self.is_background else (outcome.status != 0) == self.fails

    def has_output(self, outcome: Outcome) -> bool:
        compare = output.matches_in_any_order if "any order" in self.words else output.matches
        return compare(self.shown, outcome.text)


def type_command(machines: Machines, text: str, expectation: Expectation) -> Outcome:
    if expectation.is_background:
        running = machines.type(text.removesuffix(" &"))
        until(lambda: machines.has_taken_command() or running.so_far().status is not None, pause=0.05)
        until(lambda: running.so_far().status is not None or expectation.has_output(running.so_far()), pause=0.5)
        return running.so_far()
    outcomes = []

    def is_done() -> bool:
        outcome = machines.type(text).wait()
        outcomes.append(outcome)
        return "repeat" not in expectation.words or (
            expectation.has_status(outcome) and expectation.has_output(outcome)
        )

    until(is_done, pause=REPEAT_PAUSE_SECONDS)
    return outcomes[-1]


if __name__ == "__main__":
    sys.exit(main())
