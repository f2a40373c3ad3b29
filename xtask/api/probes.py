"""Asks the compiler for facts that rustdoc does not show, such as whether an `async fn`'s future is `Send`.

A probe is one line of Rust that compiles only if its fact holds. The probes of generic items do not compile, so those
items get no such facts.
"""

import json
import subprocess
import tempfile
from pathlib import Path

AUTO_TRAITS = ["Send", "Sync", "Unpin", "UnwindSafe", "RefUnwindSafe"]
PRELUDE = "use std::panic::*; fn any<T>() -> T { loop {} } fn send(_: impl Send) {}"


def result_is_send(function, arguments):
    """The probe for the function at this path, which has this number of arguments."""
    return f"const _: fn() = || send({function.removesuffix('()')}({'any(), ' * arguments}));"


def implements(type_path, trait):
    return f"const _: () = {{ const fn check<T: {trait}>() {{}} check::<{type_path}>() }};"


def compiling(probes, libraries):
    """The keys of the probes that compile. `libraries` maps the name of a crate to its compiled file."""
    keys = sorted(probes)
    # One error can hide another, so the remaining probes are compiled again until none fails.
    while failed := failing_lines([PRELUDE, *(probes[key] for key in keys)], libraries):
        keys = [key for line, key in enumerate(keys, start=2) if line not in failed]
    return keys


def failing_lines(lines, libraries):
    """Compiles the lines as a crate. Returns the numbers of those with errors; the first line must have none."""
    with tempfile.TemporaryDirectory() as directory:
        source = Path(directory) / "probes.rs"
        source.write_text("\n".join(lines))
        command = ["rustc", source, "--crate-type=lib", "--edition=2024", "--emit=metadata", "--out-dir", directory]
        command += ["--cap-lints=allow", "--error-format=json"]
        command += [f"--extern={name}={file}" for name, file in libraries.items()]
        command += {f"-Ldependency={file.parent}" for file in libraries.values()}
        result = subprocess.run(command, capture_output=True, text=True, check=False)
    messages = [json.loads(line) for line in result.stderr.splitlines()]
    spans = [span for message in messages if message["level"] == "error" for span in message["spans"]]
    failed = {span["line_start"] for span in spans if span["is_primary"] and span["file_name"] == str(source)} - {1}
    if result.returncode and not failed:
        raise RuntimeError("".join(message["rendered"] for message in messages))
    return failed
