"""The test machines of one page, which `site.sh` runs in namespaces, and a terminal on each of them.

All state is in one directory, so that a later run of `run.py` can continue on the same machines.
"""

import os
import re
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import output

HERE = Path(__file__).resolve().parent
# Limit for one command or one preparation. A move or an upgrade of three controllers takes minutes on a busy machine.
COMMAND_SECONDS_MAX = 600
# Limit for a condition that should become true within a minute or so.
PATIENCE_SECONDS = 300
# The test machines inherit the real machine's limit of open files, and may not be allowed to raise it.
WARNING_OF_REAL_MACHINE = re.compile(r"^.* pre-flight check: Max\. file descriptors .*\n", re.MULTILINE)


@dataclass
class Outcome:
    # None while the command is still running.
    status: int | None
    text: str


class Machines:
    def __init__(self, directory: Path, page: str) -> None:
        self.directory = directory
        self.environment = os.environ | {"SITE": str(directory), "PAGE": page}

    def start(self, prefix: list[str]) -> None:
        """Starts the network, unless it is running. Each machine starts when it is first used."""
        if (self.directory / "pid").exists():
            return
        self.directory.mkdir(parents=True, exist_ok=True)
        with open(self.directory / "site.log", "w") as log:
            holder = self.spawn([*prefix, str(HERE / "site.sh"), "start"], log.fileno())
        until(lambda: (self.directory / "pid").exists() or holder.poll() is not None, pause=0.05)
        if not (self.directory / "pid").exists():
            raise OSError(f"the test machines did not start: {(self.directory / 'site.log').read_text()}")

    def stop(self) -> None:
        subprocess.run([HERE / "site.sh", "stop"], env=self.environment, check=True)

    def prepare(self, code: str, block: str = "") -> Outcome:
        """Runs shell code beside the machines, with the functions of `functions.sh` and of the page's own script."""
        (self.directory / "block").write_text(block)
        return self.begin(f"{{ {code}\n}} <$SITE/block").wait()

    def type(self, command: str) -> "Running":
        """Starts a command in a terminal of the current machine."""
        (self.directory / "command").write_text(command)
        return self.begin("in_terminal")

    def has_taken_command(self) -> bool:
        """True once the terminal has read the last command, so that the next one can be typed."""
        return not (self.directory / "command").exists()

    def with_real_values(self, text: str) -> str:
        """Replaces the example values that the function `use` has named."""
        values = self.directory / "values"
        lines = values.read_text().splitlines() if values.exists() else []
        for example, value in dict(line.split("\t", 1) for line in lines).items():
            text = text.replace(example, value)
        return text

    def begin(self, code: str) -> "Running":
        descriptor, name = tempfile.mkstemp(dir=self.directory / "tmp")
        process = self.spawn([str(HERE / "site.sh"), "run", code], descriptor)
        os.close(descriptor)
        return Running(process, Path(name))

    def spawn(self, words: list[str], log: int) -> subprocess.Popen[bytes]:
        return subprocess.Popen(
            words, env=self.environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
        )


@dataclass
class Running:
    process: subprocess.Popen[bytes]
    log: Path

    def so_far(self) -> Outcome:
        status = self.process.poll()
        raw = self.log.read_bytes().decode(errors="replace")
        return Outcome(status, output.on_screen(WARNING_OF_REAL_MACHINE.sub("", raw)))

    def wait(self) -> Outcome:
        try:
            self.process.wait(COMMAND_SECONDS_MAX)
        except subprocess.TimeoutExpired:
            os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()
            return Outcome(-signal.SIGKILL, f"{self.so_far().text}\n(killed after {COMMAND_SECONDS_MAX} seconds)")
        return self.so_far()


def until(is_true: Callable[[], bool], pause: float) -> None:
    """Returns when the condition is true, or after PATIENCE_SECONDS. The caller then judges the state."""
    deadline = time.monotonic() + PATIENCE_SECONDS
    while not is_true() and time.monotonic() < deadline:
        time.sleep(pause)
