"""The real vLLM's command line, with gates at the phases of its life. Its processes inherit them by forking."""

import multiprocessing

from .client import TOKENS
from .gates import pass_through


def main() -> None:
    pass_through("importing")
    # On a CPU, vLLM would spawn its processes, each of which takes seconds to import it again.
    forking = multiprocessing.get_context("fork")
    multiprocessing.get_context = lambda *_: forking
    from vllm.entrypoints.cli.main import main as run
    from vllm.v1.worker.cpu_worker import CPUWorker

    load = CPUWorker.load_model
    execute = CPUWorker.execute_model

    def load_model(worker, *arguments, **options):
        pass_through("loading")
        return load(worker, *arguments, **options)

    def execute_model(worker, step):
        # The gateway and the connector send requests of their own.
        if any(request.sampling_params.max_tokens == TOKENS for request in step.scheduled_new_reqs):
            pass_through("answering")
        return execute(worker, step)

    CPUWorker.load_model = load_model
    CPUWorker.execute_model = execute_model
    run()


if __name__ == "__main__":
    main()
