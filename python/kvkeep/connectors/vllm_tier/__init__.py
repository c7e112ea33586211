"""A tier below vLLM's OffloadingConnector. It shares identity, probe and events with the package `vllm` beside it.

* `tier`: vLLM's interface. `releases`: the differences between releases of vLLM.
"""

from .tier import KVKeepTier, layout_of, weights_id_of

__all__ = ["KVKeepTier", "layout_of", "weights_id_of"]
