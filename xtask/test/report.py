"""Prints the end of `make test`: the slowest tests, the seconds of every test binary and step, and the summary.

Usage: report.py DIR STATUS. DIR has the files that xtask/test.sh has written, and STATUS is its exit status.
"""

import re
import sys
from pathlib import Path
from xml.etree import ElementTree

SLOWEST_SHOWN = 10


def lines(path):
    return path.read_text().splitlines() if path.exists() else []


def print_seconds(title, rows):
    print(f"\n{title}")
    for seconds, name in rows:
        print(f"{seconds:8.1f}  {name}")


def seconds_of(test):
    return float(test.get("time", "0"))


def has_failed(test):
    return test.find("failure") is not None or test.find("error") is not None


def main(directory, status):
    junit = next(directory.glob("*/junit.xml"), None)
    binaries = ElementTree.parse(junit).findall("testsuite") if junit else []
    tests = [test for binary in binaries for test in binary.findall("testcase")]
    if tests:
        each = [(seconds_of(test), f"{test.get('classname')} {test.get('name')}") for test in tests]
        print_seconds("Seconds of the slowest tests:", sorted(each, reverse=True)[:SLOWEST_SHOWN])
        sums = [
            (sum(map(seconds_of, binary.findall("testcase"))), f"{binary.get('name')} ({binary.get('tests')} tests)")
            for binary in binaries
        ]
        print_seconds("Seconds of the tests of each binary, which run side by side:", sorted(sums, reverse=True))

    steps = [(float(seconds), name) for seconds, name in map(str.split, lines(directory / "steps"))]
    print_seconds("Seconds of each step:", [*steps, (sum(seconds for seconds, _ in steps), "total")])
    if not any(name == "tests" for _, name in steps):
        return

    print()
    failures = [test for test in tests if has_failed(test)]
    for test in failures:
        print(f"failed: {test.get('classname')} {test.get('name')}")
    # nextest counts a test that could not run on this machine as passed.
    not_run = lines(directory / "not-run")
    for line in not_run:
        print(f"not run: {line}")
    passed, failed, ignored = len(tests) - len(failures) - len(not_run), len(failures), len(not_run)
    for line in lines(directory / "doctests"):
        if counts := re.match(r"test result: \w+\. (\d+) passed; (\d+) failed; (\d+) ignored", line):
            passed, failed, ignored = passed + int(counts[1]), failed + int(counts[2]), ignored + int(counts[3])
    result = "FAILED" if failed or status else "ok"
    print(f"test result: {result}. {passed} passed; {failed} failed; {ignored} ignored")


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]))
