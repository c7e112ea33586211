"""Connectors for inference engines. Each is a folder, which needs the package of its engine only. The modules beside them are shared.

* `vllm`: a KV connector for vLLM. The server reads and writes vLLM's KV memory.
* `vllm_tier`: a secondary tier below vLLM's OffloadingConnector, which copies blocks between GPU and host memory.
* `sglang`: a storage backend for SGLang's HiCache.
* `lmcache`: an L2 adapter for LMCache.
* `transformers`: saves and restores `Cache` objects.
* `identity`, `checkpoint`: what decides the values of a KV cache. `binding`: the namespace that belongs to it.
* `comparison`: detects changes that the identity does not cover. `weights`: a quick weights id from samples.
* `late_saves`: saves the pages that SGLang or LMCache offered during an outage.
* `conversations`: saves finished requests to their sessions.
* `versions`: the supported releases of the engines. `interfaces`: what the connectors use of them.
* `guard`, `uncached`: with any other release, the engine runs without the cache.

docs/engines/ has a page for each engine.
"""
