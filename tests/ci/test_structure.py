"""ops/dev/structure notices each kind of fault, in small checkouts that have one."""

import runpy

import pytest
from testbed.build import ROOT

STRUCTURE = runpy.run_path(str(ROOT / "ops/dev/structure"))


def write(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


def tangled(modules):
    return [folder.name for folders, _ in modules.tangled_folders() for folder in folders]


def test_folders_can_form_a_circle_although_no_files_do(tmp_path):
    write(tmp_path / "src", {"lib.rs": "", "a/mod.rs": "use crate::b::x;", "a/y.rs": "", "b/mod.rs": "", "b/x.rs": ""})
    assert tangled(STRUCTURE["Imports"](tmp_path)) == []
    write(tmp_path / "src", {"b/mod.rs": "use crate::a::y;"})
    assert tangled(STRUCTURE["Imports"](tmp_path)) == ["a", "b"]


@pytest.mark.parametrize("back", ["from .. import b", "from ..b import B", "import p.b", "def f(): from p import b"])
def test_every_form_of_import_closes_a_circle_in_python(tmp_path, back):
    package = tmp_path / "p"
    write(package, {"__init__.py": "", "a/__init__.py": "import b", "a/y.py": "", "b.py": "from .a import y"})
    assert tangled(STRUCTURE["PythonImports"](package)) == []
    write(package, {"a/__init__.py": back})
    assert tangled(STRUCTURE["PythonImports"](package)) == ["a"]


def test_the_methods_of_a_class_are_counted(tmp_path):
    write(tmp_path, {"__init__.py": "class C:\n x = 1\n def f(self): ...\n async def g(self): ..."})
    assert list(STRUCTURE["PythonImports"](tmp_path).methods()) == [(2, 1, "C")]


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("gateway/Cargo.toml", "[dependencies]\ntool.workspace = true"),
        ("base/Cargo.toml", '[build-dependencies]\ntool = { path = "../ops/tool" }'),
        ("base/src/lib.rs", 'const A: &str = include_str!("../../ops/a.txt");'),
        ("base/src/lib.rs", 'include!(concat!(env!("CARGO_MANIFEST_DIR"), "/../ops/a.rs"));'),
        ("gateway/src/main.rs", '#[path = "../../ops/a.rs"]\nmod a;'),
    ],
)
def test_a_server_that_uses_ops_is_noticed(tmp_path, name, text):
    manifests = {
        ".": '[workspace.dependencies]\nbase.path = "base"\ntool.path = "ops/tool"',
        "kvstore/node": "[dependencies]\nbase.workspace = true",
        **dict.fromkeys(["gateway", "base", "ops/tool"], ""),
    }
    write(tmp_path, {f"{crate}/Cargo.toml": manifest for crate, manifest in manifests.items()})
    assert list(STRUCTURE["uses_of_ops"](tmp_path)) == []
    write(tmp_path, {name: text})
    assert [user for user, _ in STRUCTURE["uses_of_ops"](tmp_path)] == [tmp_path / name]
