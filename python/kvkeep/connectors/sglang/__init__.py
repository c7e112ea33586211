"""A storage backend for SGLang's HiCache. It moves pages between the host pool and KVKeep.

    --enable-hierarchical-cache --hicache-mem-layout page_first --hicache-storage-backend dynamic
    --hicache-storage-backend-extra-config '{"backend_name": "kvkeep", "module_path": "kvkeep.connectors.sglang",
        "class_name": "KVKeepStorage", "interface_v1": 1, "allocator": "shm", "hicache_storage_pass_prefix_keys": true,
        "kvkeep": {"endpoint": "local:/var/lib/kvkeep?dram=16GiB&nvme=200GiB"}}'

* `storage`: SGLang's interface. It raises no exceptions on the engine's threads.
* `options`: the options in `"kvkeep"`.
* `identity`, `settings`, `adapters`: what the engine computes. `engine`, `sharing`: what happens if that changes while it runs.
* `pools`: a host pool, its namespace, and its memory.
* `backups`: the pages of a failed backup, which are saved later.
* `hits`: how much of a prefix can be used, by the hit policies of the second version of the interface.

For each request, SGLang calls exists, and then get with the smallest result of all ranks. Pages that exists found are leased until the get, so
they are not evicted in between. docs/engines/sglang.md has the options.
"""

from .. import guard

try:
    from .storage import KVKeepStorage
except Exception as e:
    KVKeepStorage = guard.SGLANG.substitute(e)

__all__ = ["KVKeepStorage"]
