"""Lets vLLM on a CPU run modes that it offers only on GPUs. Each function is a `before` of a `QuickEngine`."""


def _after_platform_check(change):
    from vllm.platforms.cpu import CpuPlatform

    check = CpuPlatform.check_and_update_config

    def check_and_change(_, config):
        check(config)
        change(config)

    CpuPlatform.check_and_update_config = classmethod(check_and_change)


def schedule_asynchronously():
    _after_platform_check(lambda config: setattr(config.scheduler_config, "async_scheduling", True))


def cache_prefixes_of_mla():
    """Without AMX, the kernel continues a prefix only if one token of the prompt is left."""
    _after_platform_check(lambda config: setattr(config.cache_config, "enable_prefix_caching", True))


def allocate_pipeline_buffers():
    """The buffers between the stages come from a warm-up, which an eager engine leaves out."""
    from vllm.v1.worker.cpu_model_runner import CPUModelRunner
    from vllm.v1.worker.cpu_worker import CPUWorker

    CPUWorker._should_warm_up_model = lambda worker: True
    CPUModelRunner.warming_up_model = lambda runner: runner._dummy_run(8)


def end_steps_at_checkpoints():
    """The kernel for Mamba2 has a state only at the end of a step."""
    from vllm.model_executor.layers.mamba.mamba_mixer2 import MambaMixer2

    del MambaMixer2.get_kv_cache_spec


def rewind_generators():
    """After each piece of a prompt, vLLM takes back the random numbers of a seeded request, which fails on a CPU."""
    import torch

    class Rewinding(torch.Generator):
        def get_offset(self):
            return 0

        def set_offset(self, _):
            self.manual_seed(self.initial_seed())

    torch.Generator = Rewinding
