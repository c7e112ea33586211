"""Writes the public classes and functions of the Python package as Markdown. It parses their source, so it needs no engine."""

import ast
import inspect
import re
import textwrap
from collections.abc import Iterator, Sequence
from pathlib import Path

MODULES: dict[str, list[tuple[str, list[str] | None]]] = {
    "kvkeep": [("_native.pyi", None), ("_appended.py", ["Appended"]), ("_doctor.py", ["doctor"])],
    "kvkeep.keys": [("keys.py", None)],
    "kvkeep.connectors.transformers": [
        ("connectors/transformers/prefix_store.py", ["PrefixStore", "of_parameters"]),
        ("connectors/conversations.py", ["SessionNotSaved"]),
        ("connectors/transformers/inputs.py", ["Unsupported"]),
    ],
}
"""The files of each module, with the names that it takes from them. None: the file's docstring and all its public names."""

CONSTRUCTORS = ("__new__", "__init__")
SPECIAL_METHODS = {
    "__add__": "`+`",
    "__buffer__": "the buffer protocol",
    "__enter__": "`with`",
    "__eq__": "`==`",
    "__hash__": "`hash()`",
    "__iter__": "iteration",
    "__len__": "`len()`",
}


def _is_public(name: str) -> bool:
    return not name.startswith("_")


def _is_property(function: ast.FunctionDef) -> bool:
    return any(ast.unparse(decorator) == "property" for decorator in function.decorator_list)


def _item(declaration: str, description: str | None) -> str:
    return f"- `{declaration}`: {' '.join(description.split())}" if description else f"- `{declaration}`"


def _docstring_after(statements: Sequence[ast.stmt], index: int) -> str | None:
    match statements[index + 1 : index + 2]:
        case [ast.Expr(value=ast.Constant(value=str(text)))]:
            return inspect.cleandoc(text)
    return None


class SourceFile:
    def __init__(self, path: Path) -> None:
        self._text = path.read_text(encoding="utf-8")
        self._module = ast.parse(self._text)

    def paragraphs(self, names: list[str] | None) -> Iterator[str]:
        body = self._module.body
        definitions = {each.name: each for each in body if isinstance(each, ast.ClassDef | ast.FunctionDef)}
        if names is None:
            names = list(filter(_is_public, definitions))
            yield ast.get_docstring(self._module) or ""
            yield "### Types and constants"
            yield "\n".join(self._values(body))
        for name in names:
            definition = definitions[name]
            yield f"### {name}"
            if isinstance(definition, ast.ClassDef):
                yield from self._class(definition)
            else:
                yield from self._function(definition, name)

    def _class(self, definition: ast.ClassDef) -> Iterator[str]:
        yield ast.get_docstring(definition) or ""
        if definition.bases:
            yield f"Derived from {', '.join(f'`{self._source(base)}`' for base in definition.bases)}."
        functions = [each for each in definition.body if isinstance(each, ast.FunctionDef)]
        for function in functions:
            if function.name in CONSTRUCTORS:
                yield from self._function(function, definition.name)
        yield "\n".join(self._values(definition.body))
        for function in functions:
            if _is_public(function.name) and not _is_property(function):
                if comment := self._comment_above(function):
                    yield f"---\n\n{comment}"
                yield f"#### {definition.name}.{function.name}"
                is_static = any(ast.unparse(decorator) == "staticmethod" for decorator in function.decorator_list)
                yield from self._function(
                    function, f"{definition.name}.{function.name}" if is_static else function.name
                )

    def _values(self, statements: Sequence[ast.stmt]) -> Iterator[str]:
        """Lists constants, type aliases, attributes, properties and operators."""
        for index, statement in enumerate(statements):
            match statement:
                case ast.AnnAssign(target=ast.Name(id=name)) | ast.Assign(targets=[ast.Name(id=name)]):
                    if _is_public(name):
                        if comment := self._comment_above(statement):
                            yield f"\n{comment}\n"
                        declaration = self._source(statement).replace(": TypeAlias", "")
                        yield _item(declaration, _docstring_after(statements, index))
                case ast.FunctionDef(name=name, returns=ast.expr() as returns) if _is_property(statement):
                    if _is_public(name):
                        yield _item(f"{name}: {self._source(returns)}", ast.get_docstring(statement))
                case ast.FunctionDef(name=name) if name in SPECIAL_METHODS:
                    description = " ".join((ast.get_docstring(statement) or "").split())
                    yield f"- Supports {SPECIAL_METHODS[name]}. {description}".rstrip()

    def _comment_above(self, statement: ast.stmt) -> str | None:
        """Such a comment introduces all definitions up to the next one."""
        line = self._text.splitlines()[statement.lineno - 2].strip()
        return line.removeprefix("# ") if line.startswith("# ") else None

    def _function(self, function: ast.FunctionDef, called_as: str) -> Iterator[str]:
        """Keeps the line breaks of the signature, which the formatter has chosen."""
        first = function.body[0]
        lines = self._text.splitlines()[function.lineno - 1 : first.lineno]
        lines[-1] = lines[-1][: first.col_offset]
        header = textwrap.dedent("\n".join(lines)).rstrip().removesuffix(":")
        parameters = header.removeprefix(f"def {function.name}(")
        parameters = re.sub(r"^\n +(self|cls),(?=\n)|^(\s*)(self|cls)\b(, )?", r"\2", parameters)
        if function.name in CONSTRUCTORS:
            parameters = parameters.removesuffix(" -> Self").removesuffix(" -> None")
        yield f"```python\n{called_as}({parameters}\n```"
        yield ast.get_docstring(function) or ""

    def _source(self, node: ast.AST) -> str:
        return " ".join((ast.get_source_segment(self._text, node) or "").split())


def markdown(package: Path) -> str:
    paragraphs = []
    for module, files in MODULES.items():
        paragraphs.append(f"## {module}")
        for file, names in files:
            paragraphs.extend(SourceFile(package / file).paragraphs(names))
    return "\n\n".join(filter(None, paragraphs))
