"""Changes an imported engine as a future release could. An engine's process imports this, and so no other engine."""

import abc
import functools
import importlib
import sys

import pytest


def change(engine, what=None, patch=None):
    """`what`: `-module:name` removes a name, and `+module:Class.name` adds an abstract method."""
    patch = patch or pytest.MonkeyPatch()
    patch.setattr(importlib.import_module(engine), "__version__", "99.0.0")
    for name in [name for name in sys.modules if name.startswith(f"kvkeep.connectors.{engine}")]:
        parent, _, last = name.rpartition(".")
        patch.delattr(sys.modules.get(parent), last, raising=False)
        patch.delitem(sys.modules, name)
    if what:
        module, _, path = what[1:].partition(":")
        *owners, name = path.split(".")
        owner = functools.reduce(getattr, owners, importlib.import_module(module))
        if what.startswith("-"):
            patch.delattr(owner, name)
        else:
            patch.setattr(owner, name, abc.abstractmethod(lambda self: None), raising=False)
            patch.setattr(owner, "__abstractmethods__", owner.__abstractmethods__ | {name})
