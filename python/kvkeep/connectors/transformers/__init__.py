"""Saves and restores `Cache` objects of transformers. docs/engines/transformers.md is the guide.

* `prefix_store`: the interface. `inputs`: what a prompt consists of. `sessions`: stores conversations.
* `contents`: the tokens in a restored cache, which `forward` and `generate` fit to each call of the model.
* `state`, `digest`: the identity of a model. `watcher`: notices its changes. `probe`: the comparison.
* `sharing`: the namespace and the keys that follow from these.
"""

from ..conversations import SessionNotSaved
from .inputs import Unsupported
from .prefix_store import GPU_STAGING_BYTES, STAGING_BYTES, PrefixStore, of_parameters

__all__ = ["GPU_STAGING_BYTES", "STAGING_BYTES", "PrefixStore", "SessionNotSaved", "Unsupported", "of_parameters"]
