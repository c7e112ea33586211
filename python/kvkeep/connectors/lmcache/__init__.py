"""An L2 adapter for LMCache. It moves chunks between LMCache's own memory (L1) and KVKeep.

    --l2-adapter '{"type": "plugin", "module_path": "kvkeep.connectors.lmcache", "class_name": "KVKeepAdapter",
        "adapter_params": {"endpoint": "local:/var/lib/kvkeep?dram=16GiB&nvme=200GiB"}}'

* `adapter`: LMCache's interface for L2 adapters, with tasks, three event descriptors, and locks, which are leases.
* `spaces`: maps LMCache's keys to namespaces, blocks and parts.
* `vllm`: a connector for vLLM that sends the engine's identity to LMCache's server, in the form of `tags`.
* `unshared`: the blocks that this connector stores once it knows the weights.
* `models`: the identities of engines that use LMCache's own connector instead.

docs/engines/lmcache.md has the options.
"""

from .. import guard

try:
    from .adapter import KVKeepAdapter
except Exception as e:
    KVKeepAdapter = guard.LMCACHE_ADAPTER.substitute(e)

__all__ = ["KVKeepAdapter"]
