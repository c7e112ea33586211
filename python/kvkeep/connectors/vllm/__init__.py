"""A KV connector for vLLM. It moves blocks between vLLM's KV memory and KVKeep.

    --kv-transfer-config '{"kv_connector": "KVKeepConnector", "kv_connector_module_path": "kvkeep.connectors.vllm",
        "kv_role": "kv_both", "kv_load_failure_policy": "recompute",
        "kv_connector_extra_config": {"endpoint": "local:/var/lib/kvkeep?dram=16GiB&nvme=200GiB"}}'

vLLM creates one `KVKeepConnector` in its scheduler process and one in each worker. They exchange the messages in `messages`:

    scheduler   on_new_request -> lookup, with a lease     get_num_new_matched_tokens: length of the cached prefix
                build_connector_meta -> Step ------------> worker  start_load_kv: gets into KV memory
                update_connector_output <- WorkerReport -          wait_for_save: puts from KV memory
                                                                   handle_preemptions: cancels puts of reused blocks

* `connector`: vLLM's interface. It raises no exceptions on the engine's threads.
* `options`: the options in `kv_connector_extra_config`.
* `layout`: the layout of vLLM's KV cache. `placement`: its memory. `workers`: the start of the workers. `releases`: the differences between releases of vLLM.
* `layout_request`: asks vLLM for contiguous blocks.
* `identity`, `settings`: the identity of the engine. `contact`: finds its namespace.
* `sharing`: the keys of each request, after resets and with `adapters`. `engine`: notices new weights. `probe`, `values`: the comparison.
* `scheduler`, `worker`: the two sides of the connector. `lookups`: running lookups and their results.
* `request_state`: what the scheduler knows of a request. `saver`: which blocks to save. `saves`: the blocks that are being saved. `holes`: those that are saved again. `handover`: prefill and decode on different engines.
* `provenance`: which blocks depend on the loads of other connectors.
* `announcer`: tells routers what is stored, through `publisher`, with the token ids in `segments`.
* `limits`: what a request forbids. `metrics`: counters and histograms. `prompt_report`: the server's hit rate.

docs/engines/vllm.md has the options, and docs/engines/README.md the tested releases.
"""

import contextlib

from .. import guard

try:
    from .connector import KVKeepConnector
except Exception as e:
    KVKeepConnector = guard.VLLM_CONNECTOR.substitute(e)

# MultiConnector finds the classes of its connectors by name. A ValueError means that it is registered already.
with contextlib.suppress(ValueError, ImportError, AttributeError, TypeError):
    from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory

    KVConnectorFactory.register_connector("KVKeepConnector", __name__, "KVKeepConnector")

__all__ = ["KVKeepConnector"]
