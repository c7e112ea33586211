"""vLLM's connector for a GPU, with a vLLM on the CPU. Its KV cache counts as memory of a GPU.

`KVKEEP_TEST_GPU=1 ops/dev/run tests/engines` uses this module instead of `kvkeep.connectors.vllm`.
"""

from fake_gpu import wait_for_stream
from kvkeep.connectors.vllm import KVKeepConnector as Connector


class KVKeepConnector(Connector):
    def handle_preemptions(self, kv_connector_metadata) -> None:
        super().handle_preemptions(kv_connector_metadata)
        wait_for_stream()

    def start_load_kv(self, forward_context, **kwargs) -> None:
        super().start_load_kv(forward_context, **kwargs)
        wait_for_stream()
