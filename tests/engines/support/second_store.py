"""A second connector for vLLM, which keeps blocks in the workers' memory, and fails in the way that a request asks for."""

from dataclasses import dataclass, field

from kvkeep.connectors.vllm.placement import block_of
from vllm.distributed.kv_transfer.kv_connector.v1.base import (
    KVConnectorBase_V1,
    KVConnectorMetadata,
    KVConnectorTransferResults,
    SupportsHMA,
)


@dataclass
class Transfer:
    request_id: str
    order: dict
    """See `other_connectors.order`."""
    blocks: list
    """The group, the id and the prefix of each block."""


@dataclass
class Transfers(KVConnectorMetadata):
    loads: list = field(default_factory=list)
    saves: list = field(default_factory=list)


def _order_of(request):
    return (request.kv_transfer_params or {}).get("second_store", {})


class SecondStore(KVConnectorBase_V1, SupportsHMA):
    requires_kv_delivery = False

    def __init__(self, vllm_config, role, kv_cache_config):
        super().__init__(vllm_config, role, kv_cache_config)
        self._groups = kv_cache_config.kv_cache_groups
        self._step = Transfers()
        self._local_tokens = {}
        self._served = set()
        self._kept = {}
        self._stuck = set()
        self._results = KVConnectorTransferResults()
        self._invalid = set()

    # The scheduler.

    def bind_kv_cache_manager(self, kv_cache_manager):
        self._block_tokens = [each.block_size for each in kv_cache_manager.coordinator.single_type_managers]

    def get_num_new_matched_tokens(self, request, num_computed_tokens):
        order = _order_of(request)
        end = min(order.get("tokens", 0), request.num_tokens - 1)
        tokens = end - end % max(self._block_tokens) - num_computed_tokens
        if tokens <= 0 or request.request_id in self._served:
            return 0, False
        self._local_tokens[request.request_id] = num_computed_tokens
        return tokens, order["is_async"]

    def update_state_after_alloc(self, request, blocks, num_external_tokens):
        if num_external_tokens:
            self._served.add(request.request_id)
            first = self._local_tokens[request.request_id]
            self._step.loads.append(self._transfer(request, blocks, first, first + num_external_tokens))
        elif _order_of(request).get("outcome") == "kept":
            self._step.saves.append(self._transfer(request, blocks, 0, request.num_tokens))

    def _transfer(self, request, blocks, first, end):
        found = [
            (group, table[index], tuple(request.all_token_ids[: (index + 1) * size]))
            for group, (table, size) in enumerate(zip(blocks.get_block_ids(), self._block_tokens, strict=True))
            for index in range(first // size, min(len(table), end // size))
            if table[index]
        ]
        return Transfer(request.request_id, _order_of(request), found)

    def build_connector_meta(self, scheduler_output):
        step = self._step
        self._step = Transfers()
        return step

    def request_finished_all_groups(self, request, block_ids):
        return False, None

    # A worker.

    def register_kv_caches(self, kv_caches):
        self._kv_caches = kv_caches

    def _pages(self, group, block):
        layers = self._groups[group].layer_names
        return [block_of(self._kv_cache_config, layer, self._kv_caches[layer], block) for layer in layers]

    def start_load_kv(self, forward_context, **_):
        for load in self._connector_metadata.loads:
            outcome = load.order["outcome"]
            for group, block, prefix in load.blocks:
                is_lost = outcome == "lost" and len(prefix) > load.order["arrived"] and self._fails_here()
                if outcome in ("right", "lost") and not is_lost and prefix in self._kept:
                    for page, kept in zip(self._pages(group, block), self._kept[prefix], strict=True):
                        page.copy_(kept)
                    continue
                for page in self._pages(group, block):
                    # As raw bytes, too, this is a finite number.
                    page.fill_(0.5 if page.is_floating_point() else 60)
                if is_lost and len(self._groups) == 1:
                    self._invalid.add(block)
                elif is_lost:
                    self._results.failed_recving.add(load.request_id)
            if outcome == "stuck":
                self._stuck.add(load.request_id)
            elif load.order["is_async"]:
                self._results.finished_recving.add(load.request_id)

    def _fails_here(self):
        parallel = self._vllm_config.parallel_config
        return parallel.rank == parallel.world_size - 1

    def wait_for_save(self):
        for save in self._connector_metadata.saves:
            for group, block, prefix in save.blocks:
                self._kept[prefix] = [page.clone() for page in self._pages(group, block)]

    def get_transfer_results(self, finished_req_ids):
        results = self._results
        self._results = KVConnectorTransferResults()
        results.finished_recving |= self._stuck & finished_req_ids
        self._stuck -= finished_req_ids
        return results

    def get_block_ids_with_load_errors(self):
        invalid = self._invalid
        self._invalid = set()
        return invalid

    def wait_for_layer_load(self, *_): ...

    def save_kv_layer(self, *_, **__): ...
