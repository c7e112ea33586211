"""The Python package. Its baseline is an outline of its names and signatures, which griffe compares with today's."""

import ast
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import griffe
from build import Build, read_baseline, run, write_baseline

ADVICE = "Keep the old name or argument beside the new one. A new argument needs a default, and comes last."
ABOUT = """\
The public names of the Python package, with modules written as classes. Public are all names of `kvkeep` without a
leading underscore, and those of `kvkeep.keys` and the connectors that docs/, the examples or an `__all__` offer (KEYS and
OFFERED in python_api.py). The other modules of the connectors are internal. `options` has the options of each connector, and
`hints` the fields and kinds of a request's hints."""

# The names of the connectors that users write. Where only an engine calls the methods of a class, its constructor counts.
OFFERED = {
    "lmcache": {"KVKeepAdapter": "constructor"},
    "lmcache.vllm": {"KVKeepLMCacheConnector": "constructor", "Options": "fields"},
    "revision": {"of_weights": "members", "short": "members"},
    "sglang": {"KVKeepStorage": "constructor"},
    "transformers": dict.fromkeys(
        ("PrefixStore", "SessionNotSaved", "Unsupported", "of_parameters", "STAGING_BYTES", "GPU_STAGING_BYTES"),
        "members",
    ),
    "vllm": {"KVKeepConnector": "constructor"},
    "vllm_tier": {"KVKeepTier": "constructor", "layout_of": "members", "weights_id_of": "members"},
    "weights": {"of_weights": "members", "short": "members"},
}
KEYS = ("HASH_ALGORITHM", "Media", "block_keys", "weights_id")
Kind = griffe.ParameterKind


def signature(function: griffe.Function) -> str:
    words = []
    kinds = [parameter.kind for parameter in function.parameters]
    for at, parameter in enumerate(function.parameters):
        if parameter.kind is Kind.keyword_only and not {Kind.keyword_only, Kind.var_positional} & set(kinds[:at]):
            words.append("*")
        stars = {Kind.var_positional: "*", Kind.var_keyword: "**"}.get(parameter.kind, "")
        default = "" if stars or parameter.default is None else f"={parameter.default}"
        words.append(stars + parameter.name + default)
        if parameter.kind is Kind.positional_only and Kind.positional_only not in kinds[at + 1 :]:
            words.append("/")
    return ", ".join(words)


def block(name: str, body: list[str], bases: str = "") -> list[str]:
    return [f"class {name}{f'({bases})' if bases else ''}:", *(f"    {line}" for line in body or ["pass"])]


def outline(name: str, member: griffe.Object | griffe.Alias, scope: str = "members") -> list[str]:
    if member.is_function:
        return [f"def {name}({signature(member)}): ..."]
    if not member.is_class:
        return [f"{name}: ..."]
    body = []
    for inner, value in member.all_members.items():
        is_public = not inner.startswith("_") or inner.endswith("__")
        if scope == "fields":
            body += [f"{inner} = {value.value}"] if is_public and value.is_attribute else []
        elif inner == "__init__" or (is_public and scope == "members"):
            body += outline(inner, value)
    # Callers catch an exception by its base class.
    return block(
        name, body, ", ".join(str(base) for base in member.bases if str(base).endswith(("Error", "Exception")))
    )


def modules(module: griffe.Module) -> Iterator[griffe.Module]:
    yield module
    for member in module.members.values():
        if not member.is_alias and member.is_module:
            yield from modules(member)


def options(connector: griffe.Module) -> list[str]:
    """Outlines the dataclass of a connector's options, in whichever of its modules that is."""
    return [
        f"{name} = {field.value}"
        for module in modules(connector)
        for found in module.members.values()
        if not found.is_alias and found.is_class and any(base.name == "ConnectorOptions" for base in found.mro())
        for name, field in sorted(found.all_members.items())
        if field.is_attribute and not name.startswith("_")
    ]


@cache
def package_outline(build: Build) -> list[str]:
    package = griffe.load("kvkeep", search_paths=[build.source / "python"], allow_inspection=False)
    # The stubs describe the native module, but only an import shows what the package exports.
    exported = run(sys.executable, "-Bc", "import kvkeep; print(*dir(kvkeep))", PYTHONPATH=build.package).stdout.split()
    body = []
    for name in exported:
        member = package["_native"].members.get(name) or package.members.get(name)
        if member is not None and (not name.startswith("_") or name == "__version__") and not member.is_module:
            body += outline(name, member)
    keys = package["keys"].members
    body += block("keys", [line for name in KEYS if name in keys for line in outline(name, keys[name])])
    connectors = package["connectors"]
    inner = []
    present = {module.path.removeprefix("kvkeep.connectors.") for module in modules(connectors)}
    for module in sorted(OFFERED.keys() & present):
        offered = {name: scope for name, scope in OFFERED[module].items() if name in connectors[module].members}
        lines = [line for name, scope in offered.items() for line in outline(name, connectors[module][name], scope)]
        found = options(connectors[module])
        inner += block(module.replace(".", "_"), lines + (block("options", found) if found else []))
    words = [word for name in ("FIELDS", "KINDS") for word in ast.literal_eval(str(connectors[f"hints.{name}"].value))]
    return body + block("connectors", inner + block("hints", [f"{word}: ..." for word in words]))


def record(build: Build, release: Path) -> None:
    write_baseline(release / "python.txt", ABOUT, package_outline(build))


def breaks(build: Build, release: Path) -> list[str]:
    outlines = read_baseline(release / "python.txt"), package_outline(build)
    old, new = (griffe.visit("kvkeep", Path("kvkeep.py"), "\n".join(lines)) for lines in outlines)
    found = []
    for change in griffe.find_breaking_changes(old, new):
        values = [value for value in (change.old_value, change.new_value) if isinstance(value, griffe.Parameter)]
        found.append(f"{change.obj.path}{f'({values[0].name})' if values else ''}: {change.kind.value}")
    return found
