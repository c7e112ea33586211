"""The Rust SDK. Its baseline is a program that uses every item, so the check needs only the stable compiler."""

import json
import re
import tempfile
from collections.abc import Iterable
from functools import cache
from pathlib import Path

from build import Build, read_baseline, run, write_baseline
from rust_program import OWN_CRATES, SDK, Writer

ADVICE = (
    "Restore the item, and add a new one beside it (`#[deprecated]` can mark the old one). A struct that callers can "
    "build cannot gain a field, and an enum without `#[non_exhaustive]` cannot gain a variant."
)
ABOUT = """\
A program that uses every item of kvkeep-client, and every type of kvkeep-core and kvkeep-wire that these items name.
It builds the structs, matches the enums and implements the traits. Generated types (`proto`) grow with the protocol,
so it builds messages from another value, ends their matches with `_`, and leaves the services to the check of proto/."""


@cache
def compiled(build: Build) -> dict[str, Path]:
    """Returns all libraries and macros by the names of their files. There can be several builds of one crate."""
    return {file.name: file for file in build.programs.glob("build/*/*/out/lib*") if file.suffix in (".rlib", ".so")}


def search_flags(build: Build) -> list[str]:
    return [f"-Ldependency={folder}" for folder in sorted({file.parent for file in compiled(build).values()})]


@cache
def libraries(build: Build) -> dict[str, Path]:
    """Returns the compiled SDK and its dependencies by name."""
    with tempfile.TemporaryDirectory() as folder:
        main = Path(folder, "main.rs")
        main.write_text(f"extern crate {SDK};\nfn main() {{}}\n")
        sdk = build.programs / f"lib{SDK}.rlib"
        flags = ["--print=link-args", "-Clinker=true", *search_flags(build), f"--extern={SDK}={sdk}"]
        linked = run("rustc", main, "--edition=2024", "--out-dir", folder, *flags).stdout
    found = re.findall(r"lib(\w+)-([0-9a-f]{16})", linked)
    files = [(name, compiled(build).get(f"lib{name}-{suffix}.rlib")) for name, suffix in found]
    return {name: file for name, file in files if file} | {SDK: sdk}


def compiler_flags(build: Build, without: str = "") -> list[str]:
    externs = [f"--extern={name}={file}" for name, file in libraries(build).items() if name != without]
    return ["--edition=2024", "--crate-type=lib", *search_flags(build), *externs]


def errors(build: Build, lines: Iterable[str]) -> dict[int, str]:
    """Compiles a program with one item in each line. Returns the first error of each line, by its index."""
    with tempfile.TemporaryDirectory() as folder:
        program = Path(folder, "program.rs")
        program.write_text("\n".join(lines))
        flags = ["--emit=metadata", "--cap-lints=allow", "--error-format=json", "--out-dir", folder]
        done = run("rustc", program, *flags, *compiler_flags(build), codes=(0, 1))
    found: dict[int, str] = {}
    for error in (json.loads(line) for line in done.stderr.splitlines() if line.startswith("{")):
        for span in error["spans"]:
            if error["level"] == "error" and span["is_primary"] and span["file_name"] == str(program):
                text = error["message"] + (f" ({span['label']})" if span["label"] else "")
                found.setdefault(span["line_start"] - 1, text)
    if done.returncode and not found:
        raise RuntimeError(f"rustc failed:\n{done.stderr}")
    return found


def first_that_compile(build: Build, choices: list[list[str]]) -> list[str]:
    """Returns the first line of each list that compiles."""
    while failed := errors(build, (lines[0] for lines in choices)):
        if stuck := [f"{choices[at][0]}\n  {text}" for at, text in failed.items() if len(choices[at]) == 1]:
            raise RuntimeError("rust_program.py cannot express these items:\n" + "\n".join(stuck))
        choices = [lines[1:] if at in failed else lines for at, lines in enumerate(choices)]
    return [lines[0] for lines in choices]


def documentation(build: Build, crate: str) -> dict:
    """Returns rustdoc's JSON for a crate. The format is unstable, and only `record` reads it."""
    variables = {"RUSTC_BOOTSTRAP": "1", "CARGO_PKG_VERSION": "0.0.0"}
    if (inputs := libraries(build)[crate]).parent.name == "out":
        text = inputs.with_name(f"{inputs.stem.removeprefix('lib')}.d").read_text()
        variables |= dict(re.findall(r"^# env-dep:(\w+)=(.*)$", text, re.MULTILINE))
    with tempfile.TemporaryDirectory() as folder:
        flags = ["-Zunstable-options", "--output-format=json", f"--crate-name={crate}", "--out-dir", folder]
        source = build.source / OWN_CRATES[crate] / "src/lib.rs"
        run("rustdoc", source, *flags, *compiler_flags(build, without=crate), **variables)
        return json.loads(Path(folder, f"{crate}.json").read_text())


def public_paths(build: Build, defined: list[tuple[str, ...]]) -> dict[tuple[str, ...], str]:
    """Finds the names of other crates' items. rustdoc reports where they are defined, which can be a private module."""
    choices = []
    for crate, *modules, name in defined:
        crate = {"core": "std", "alloc": "std", "serde_core": "serde"}.get(crate, crate)
        paths = ["::".join([crate, *modules[:depth], name]) for depth in range(len(modules), -1, -1)]
        choices.append([f"use {path} as _;" for path in paths])
    return {key: line.split()[1] for key, line in zip(defined, first_that_compile(build, choices), strict=True)}


def record(build: Build, release: Path) -> None:
    writer = Writer({crate: documentation(build, crate) for crate in OWN_CRATES})
    writer.program()  # finds the items of other crates
    writer.foreign = public_paths(build, list(writer.foreign))
    write_baseline(release / "sdk.rs", ABOUT, first_that_compile(build, writer.program()), "//")


def breaks(build: Build, release: Path) -> list[str]:
    lines = read_baseline(release / "sdk.rs", "//")
    return [f"{lines[at].rpartition('// ')[2]}: {text}" for at, text in sorted(errors(build, lines).items())]
