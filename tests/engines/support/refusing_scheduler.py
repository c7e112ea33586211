"""For vLLM's `--scheduler-cls`."""

from vllm.v1.core.sched.scheduler import Scheduler


class RefusingScheduler(Scheduler):
    def __init__(self, vllm_config, *args, **kwargs):
        assert vllm_config.kv_transfer_config is None, "this scheduler takes no connector"
        super().__init__(vllm_config, *args, **kwargs)
