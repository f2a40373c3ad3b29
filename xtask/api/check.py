"""Fails if a library crate in the current directory breaks the public API that the files in promised/ list.

It also fails for a new public type that could not grow after its release.

Usage: cargo clippy --workspace --all-targets --message-format json | check.py [--record]

--record replaces the lists with the current API, for a release. It refuses while the check fails.
A line of a list has an item's path and its facts, with tabs between them.

This runs rustdoc on the files that clippy has compiled. `cargo doc` would select other features of the dependencies,
and compile them once more.
"""

import gc
import hashlib
import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from facts import Api, broken, newly_frozen

PROMISED = Path(__file__).parent / "promised"
ADVICE = """Public items have changed in a way that breaks their users. Keep the old item in the crate's `compat` module.
A type that must grow gets a #[non_exhaustive] successor."""
ADVICE_FOR_NEW_TYPES = """These new public types and variants could never gain a field or a variant after a release.
Make them private, give a struct a private field, or mark them #[non_exhaustive]."""


def main():
    if sys.argv[1:] not in ([], ["--record"]):
        sys.exit(__doc__)
    # The documents are millions of objects without cycles, which the collector would scan again and again.
    gc.disable()
    rows = [line.split("\t") for file in PROMISED.glob("*.txt") for line in file.read_text().splitlines()]
    promised = {path: set(facts) for path, *facts in rows}
    if not promised:
        sys.exit(f"{PROMISED} has no lists")
    current = Build(list(map(json.loads, sys.stdin))).facts(promised)
    if lost := broken(promised, current):
        for path, facts in sorted(lost.items()):
            now = current[path] - promised[path] if path in current else ["removed"]
            lines = [f"was: {fact}" for fact in sorted(facts)] + [f"now: {fact}" for fact in sorted(now)]
            print(path, *lines, sep="\n    ")
        sys.exit(ADVICE)
    if frozen := newly_frozen(promised, current):
        print(*frozen, sep="\n")
        sys.exit(ADVICE_FOR_NEW_TYPES)
    if sys.argv[1:]:
        record(current)
    print(f"{len(promised)} promised paths are intact; {len(current.keys() - promised.keys())} are new")


def record(current):
    for crate in (path for path in current if "::" not in path):
        rows = [[path, *sorted(facts)] for path, facts in sorted(current.items()) if path.split("::")[0] == crate]
        (PROMISED / f"{crate}.txt").write_text("".join("\t".join(row) + "\n" for row in rows))


def rustdoc(arguments, variables):
    # The variable lets a stable rustdoc write JSON.
    environment = os.environ | variables | {"RUSTC_BOOTSTRAP": "1"}
    options = ["-Zunstable-options", "--output-format=json", "--output=-", "--crate-type=lib", "--cap-lints=allow"]
    # Without this, a public type in a private module would have no methods.
    options.append("--document-private-items")
    # Programs can use an item that is marked #[doc(hidden)] like any other.
    options.append("--document-hidden-items")
    return subprocess.check_output(["rustdoc", *options, *arguments], env=environment)


class Build:
    """The libraries that cargo has checked, according to its messages."""

    def __init__(self, messages):
        if not messages or not messages[-1].get("success"):
            sys.exit("the API cannot be compared, because cargo has failed")
        command = ["cargo", "metadata", "--locked", "--format-version=1", "--filter-platform=host-tuple"]
        metadata = json.loads(subprocess.check_output(command))
        self.dependencies = {node["id"]: node["deps"] for node in metadata["resolve"]["nodes"]}
        self.cache = Path(metadata["target_directory"]) / "api"
        self.scripts = {each["package_id"]: each for each in messages if each["reason"] == "build-script-executed"}
        self.libraries = {each["package_id"]: each for each in messages if is_checked_library(each)}
        with_library = self.libraries.keys() & metadata["workspace_members"]
        self.members = [package for package in metadata["packages"] if package["id"] in with_library]

    def facts(self, promised):
        libraries = [self.libraries[package["id"]] for package in self.members]
        compiled = {library["target"]["name"]: Path(library["filenames"][0]) for library in libraries}
        facts = Api(self.documents(), promised).all_facts(compiled)
        for crate, package in zip(compiled, self.members):
            facts[crate] |= {f"feature {name}" for name in package["features"]}
        return facts

    def documents(self):
        self.cache.mkdir(exist_ok=True)
        with ThreadPoolExecutor(os.cpu_count()) as pool:
            return list(pool.map(self.document, self.members))

    def document(self, package):
        library, script = self.libraries[package["id"]], self.scripts.get(package["id"], {})
        target, compiled = library["target"], Path(library["filenames"][0])
        arguments = [target["src_path"], f"--crate-name={target['name']}", f"--edition={target['edition']}"]
        arguments += [f"-Ldependency={compiled.parent}", *(f'--cfg=feature="{name}"' for name in library["features"])]
        for dependency in self.dependencies[package["id"]]:
            if any(each["kind"] is None for each in dependency["dep_kinds"]):
                arguments.append(f"--extern={dependency['name']}={self.libraries[dependency['pkg']]['filenames'][0]}")
        variables = {f"CARGO_PKG_{key.upper()}": package[key] or "" for key in ("name", "version", "description")}
        variables["CARGO_MANIFEST_DIR"] = str(Path(package["manifest_path"]).parent)
        variables |= dict(script.get("env", []), OUT_DIR=script.get("out_dir", ""))

        # The compiled file has hashes of the crate's sources and of its dependencies.
        digest = hashlib.sha256(compiled.read_bytes() + Path(__file__).read_bytes()).hexdigest()
        file = self.cache / f"{target['name']}-{digest}.json"
        if not file.exists():
            for old in self.cache.glob(f"{target['name']}-*"):
                old.unlink()
            file.with_suffix(".new").write_bytes(rustdoc(arguments, variables))
            file.with_suffix(".new").rename(file)
        return json.loads(file.read_bytes())


def is_checked_library(message):
    """False for the copy of a library that build scripts and macros link: it has an rlib, and may lack features."""
    return (
        message["reason"] == "compiler-artifact"
        and not message["profile"]["test"]
        and not {"lib", "rlib", "proc-macro"}.isdisjoint(message["target"]["kind"])
        and not any(name.endswith(".rlib") for name in message["filenames"])
    )


if __name__ == "__main__":
    main()
