"""Keeps an engine running if its release does not fit a connector, by giving it a class from `uncached` instead."""

from __future__ import annotations

import abc
import importlib.util
import inspect
import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import kvkeep

from . import interfaces, uncached, versions
from .option_values import switch


@dataclass(frozen=True)
class Way:
    """A way to connect an engine."""

    name: str
    """Its key in `interfaces.WAYS`."""
    log: logging.Logger
    uncached: Callable[[], type]

    def check(self, any_version: bool) -> None:
        """For the constructor of a `Guarded` class. Raises UnknownVersion."""
        versions.check(self.name, self.log, any_version=any_version)

    def export_misfit(self, options: Mapping[str, Any]) -> None:
        """For vLLM's front end, which serves the metrics, but does not learn that another process replaces the class."""
        if not versions.fits(self.name) and not switch("any_version", options.get("any_version")):
            uncached.export_metric()

    def substitute(self, error: Exception) -> Any:
        """Returns the class that replaces a connector whose import or constructor has raised `error`."""
        if not all(map(importlib.util.find_spec, interfaces.WAYS[self.name].engines)):
            raise error
        base: Any = self.uncached()

        # The warning waits for an instance, because the tier imports the connector's package without using it.
        def initialize(instance: Any, *args: Any, **kwargs: Any) -> None:
            instance.why = versions.explain(self.name, error)
            self.log.debug("kvkeep: the connector failed here", exc_info=error)
            base.__init__(instance, *args, **kwargs)
            self.log.warning("kvkeep: this engine runs without external cache: %s", instance.why)

        unknown = dict.fromkeys(getattr(base, "__abstractmethods__", ()), uncached.nothing)
        return type(base.__name__, (base,), unknown | {"__init__": initialize})


class Guarded(abc.ABCMeta):
    """The metaclass of the connectors. It also sees the errors that precede a constructor: those of a new argument
    or a new abstract method."""

    _way: Way
    _counting: type | None = None
    """Methods with which the substitute counts its requests in the connector's own metrics."""

    def __call__(cls, *args: Any, **kwargs: Any) -> Any:
        try:
            return super().__call__(*args, **kwargs)
        except (ValueError, kvkeep.Error):
            # A wrong option is an error with every release.
            raise
        except Exception as e:
            if not versions.untested(cls._way.name):
                raise
            substitute = cls._way.substitute(e)
            # With other interfaces, these methods could end the engine. `export_misfit` covers that case.
            if cls._counting is not None and versions.fits(cls._way.name):
                # A MultiConnector assigns counts by the name of the class.
                substitute = type(cls.__name__, (cls._counting, substitute), {})
            return substitute(*args, **kwargs)

    @property
    def __signature__(cls) -> inspect.Signature:
        """vLLM and `help` ask for the arguments of the constructor, which `__call__` would hide."""
        signature = inspect.signature(inspect.getattr_static(cls, "__init__"))
        return signature.replace(parameters=list(signature.parameters.values())[1:])


VLLM_CONNECTOR = Way("vllm connector", logging.getLogger("vllm.kvkeep"), uncached.vllm_connector)
VLLM_TIER = Way("vllm tier", logging.getLogger("vllm.kvkeep"), uncached.vllm_tier)
SGLANG = Way("sglang backend", logging.getLogger("sglang.kvkeep"), uncached.sglang_backend)
LMCACHE_ADAPTER = Way("lmcache adapter", logging.getLogger("lmcache.kvkeep"), uncached.lmcache_adapter)
LMCACHE_CONNECTOR = Way("lmcache connector", logging.getLogger("vllm.kvkeep"), uncached.lmcache_connector)
TRANSFORMERS = Way("transformers store", logging.getLogger("kvkeep.transformers"), lambda: uncached.PrefixStore)
