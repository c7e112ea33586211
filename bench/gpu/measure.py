"""The steps of bench/gpu/run. A step prints its results as JSON, one table row in each line. `measure.py page LOG` makes a page of them."""

from __future__ import annotations

import json
import mmap
import os
import platform
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import torch
import torch.nn.functional as F

import kvkeep
from kvkeep import _programs

os.environ.setdefault("KVKEEP_KVKEEPD", _programs.find("kvkeepd") or "")
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests/engines/support"))
sys.path.append(str(Path(__file__).resolve().parents[2] / "tests"))

from harness import ON_DEVICE, Server, wait_until

if ON_DEVICE:
    import fake_gpu  # noqa: F401

IS_TEST = ON_DEVICE
"""There is no GPU: little data, and the times mean nothing."""
DEVICE = "cpu" if IS_TEST else "cuda"
TOKENS, BLOCK_BYTES = 16, 2 << 20
"""A block of a model with 8 billion parameters."""
TRIES = 2 if IS_TEST else 4
MIB, GB = 1 << 20, 1e9

TABLES = {
    "machine": ("Machine", ""),
    "link": (
        "Lower bounds",
        "PyTorch's copies between pinned host memory and the GPU, and direct reads of a file by 8 threads.",
    ),
    "blocks": (
        "Blocks of 2 MiB",
        "Medians. The CPU time is that of the node and the client together. Targets: loads from DRAM reach 0.85 of the link with at most 8 cores, "
        "loads from NVMe 0.9 of the slower of disk and link.",
    ),
    "tier": ("Tier in GPU memory", "One load (medians). Target: 1 GiB from GPU memory in 4 ms."),
    "calls": (
        "Calls",
        "*At once* is one load of many chunks, and *in turns* are its chunks one after the other (medians). Targets: at once takes at most 0.65 of the "
        "time in turns if node and link are equally fast; a load from a suspended node is a miss after 100 ms and one step of the engine; a fence takes less than "
        "1 ms of CPU time.",
    ),
    "ttft": (
        "Time to first token",
        "A model with random weights computes a whole prompt, or only its last 64 tokens after the others were loaded from KVKeep, or were still in "
        "GPU memory. Target: `restored minus kept` is at most the value of the last column (1.3 x bytes / link).",
    ),
    "decode": (
        "Decoding beside transfers",
        "One sequence with 2,048 tokens. Target: the median is at most 2 % higher with saves.",
    ),
    "vllm": (
        "Deployments of vLLM",
        "A restarted engine must load as many tokens as its own cache held before, and generate the same ones from them.",
    ),
    "traffic": ("Traffic in vLLM", "Requests per second (mean / p90 time to the first token in ms), for the workloads of `make bench-pace`."),
    "hits": ("Hits in vLLM", "The p95 of the time to the first token. Target: the default is within one step of the faster of the others."),
    "killed": ("The node is killed during a load", ""),
}


def row(table: str, **values: object) -> None:
    print(json.dumps({"table": table} | {name.replace("_", " "): value for name, value in values.items()}), flush=True)


def synchronize() -> None:
    if not IS_TEST:
        torch.cuda.synchronize()


def seconds(work: Callable[[], object]) -> float:
    """Returns how long `work` and the GPU need."""
    synchronize()
    started = time.perf_counter()
    work()
    synchronize()
    return time.perf_counter() - started


def median_seconds(work: Callable[[], object], tries: int = TRIES) -> float:
    work()
    return statistics.median(seconds(work) for _ in range(tries))


def random_blocks(count: int) -> torch.Tensor:
    return torch.randint(0, 256, (count, BLOCK_BYTES), dtype=torch.uint8, device=DEVICE)


def random_keys(count: int) -> list[bytes]:
    return [os.urandom(32) for _ in range(count)]


def link() -> tuple[float, float]:
    """Returns the speed of copies to the GPU and from it, in bytes per second."""
    size = MIB if IS_TEST else 1 << 30
    there = torch.randint(0, 256, (size,), dtype=torch.uint8, device=DEVICE)
    here = torch.empty(size, dtype=torch.uint8, pin_memory=not IS_TEST)
    from_gpu = size / median_seconds(lambda: here.copy_(there, non_blocking=True))
    return size / median_seconds(lambda: there.copy_(here, non_blocking=True)), from_gpu


class Store:
    """A node, and blocks in GPU memory that it loads and saves."""

    def __init__(self, blocks: torch.Tensor, *, dram: str, nvme: str, chunk_bytes: int = 16 * MIB, is_scattered: bool = False):
        """`blocks`: the first dimension is that of the blocks, and each block is contiguous, as the connector asks of vLLM.

        `is_scattered`: `save` and `load` take them in a random order, as a pool does that has served many requests.
        """
        self._ids = torch.randperm(len(blocks)).tolist() if is_scattered else range(len(blocks))
        folder = Path(tempfile.mkdtemp())
        self.blocks, block_bytes = blocks, blocks[0].nbytes
        self.server = Server(folder / "node", dram="256MiB" if IS_TEST else dram, nvme=nvme).start()
        self.gpu = kvkeep.Gpu(0, chunk_bytes=chunk_bytes)
        self._layout = kvkeep.KvLayout(
            "bench",
            [kvkeep.Group(TOKENS, block_bytes)],
            dtype="random",
            memory_layout="random",
            hash_algorithm="random",
            tokens_per_block=TOKENS,
        )
        self.namespace = self.connect(liveness_timeout=2)
        region = self.gpu.region(blocks.data_ptr(), blocks.nbytes)
        self.memory = kvkeep.Geometry([(region.slice(0, block_bytes), block_bytes)], len(blocks))

    def __enter__(self) -> Store:
        return self

    def __exit__(self, *args: object) -> None:
        self.namespace.close()
        self.server.close()

    def connect(self, liveness_timeout: float) -> kvkeep.Namespace:
        client = kvkeep.Client(self.server.endpoint, deadline=60, liveness_timeout=liveness_timeout)
        namespace = client.namespace("bench", self._layout, "random")
        assert namespace.ready(30), namespace.describe()["text"]
        return namespace

    def call(self) -> kvkeep.Call:
        return kvkeep.Call(order=self.gpu.order(torch.cuda.current_stream().cuda_stream))

    def save(self, keys: list[bytes], durability: str = "cached") -> None:
        put = self.namespace.put_from(keys, self.memory, self._ids[: len(keys)], durability=durability, call=self.call())
        assert put.all_kept, f"{put.kept} of {len(keys)} blocks were stored: {put.error}"

    def load(self, keys: list[bytes]) -> kvkeep.GetResult:
        got = self.namespace.get_into(keys, self.memory, self._ids[: len(keys)], call=self.call())
        assert got.all_hit, f"{got.hits} of {len(keys)} blocks were loaded: {got.reason}"
        return got

    def wait_for_pinning(self) -> None:
        """A transfer has the server's new memory page-locked in the background. Until then, its copies are staged."""
        seen = None
        while seen != self.gpu.pinned_bytes:
            seen = self.gpu.pinned_bytes
            time.sleep(0.01 if IS_TEST else 0.5)

    def cpu_seconds(self) -> float:
        return self.server.cpu_seconds() + time.process_time()


def check(expected: torch.Tensor, found: torch.Tensor) -> None:
    wrong = int((expected != found).flatten(1).any(dim=1).sum())
    if wrong:
        sys.exit(f"WRONG BYTES in {wrong} of {len(expected)} blocks")


# Steps.


def start_agent(*words: str) -> subprocess.Popen:
    """Starts `kvkeep-agent`."""
    driver = {"LD_PRELOAD": os.environ["KVKEEP_TEST_CUDA"]} if IS_TEST else {}
    command = [_programs.find("kvkeep-agent"), *words]
    return subprocess.Popen(command, env=os.environ | driver, stdout=subprocess.PIPE, text=True)


def agent(*words: str) -> str:
    """Runs `kvkeep-agent`, and returns its output."""
    process = start_agent(*words)
    output = process.communicate()[0]
    assert process.returncode == 0, f"kvkeep-agent has failed: {output}"
    return output


class Agent:
    """A running `kvkeep-agent serve`."""

    def __init__(self, server: Server, gpu_bytes: str):
        self._process = start_agent("serve", "--gpu-bytes", gpu_bytes, "--endpoint", server.endpoint)
        assert any("is ready" in line for line in self._process.stdout), "kvkeep-agent has ended"

    def __enter__(self) -> Agent:
        return self

    def __exit__(self, *args: object) -> None:
        self._process.terminate()
        self._process.wait(30)


def machine() -> None:
    """Describes the machine."""
    cpus = [line.split(": ")[1] for line in Path("/proc/cpuinfo").read_text().splitlines() if "model name" in line]
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") >> 30
    found = json.loads(agent("--json", "probe"))
    query = ["nvidia-smi", "--query-gpu=driver_version,pcie.link.gen.max,pcie.link.width.max", "--format=csv,noheader"]
    driver = "none" if IS_TEST else subprocess.run(query, capture_output=True, text=True, check=True).stdout.strip()
    row(
        "machine",
        GPU=", ".join(gpu["name"] for gpu in found["gpus"]),
        driver_and_PCIe=driver,
        CPUs=f"{len(cpus)} x {cpus[0] if cpus else platform.machine()}",
        memory=f"{memory} GiB",
        kernel=platform.release(),
        PyTorch=torch.__version__,
        KVKeep=kvkeep.__version__,
        date=time.strftime("%Y-%m-%d"),
    )


def selftest() -> None:
    """Compares random copies."""
    print(agent("selftest", "--operations", "500" if IS_TEST else "10000"))


def disk_speed(folder: str) -> float:
    """Returns the speed of direct reads in bytes per second."""
    piece, pieces = 4 * MIB, 4 if IS_TEST else 512
    with tempfile.NamedTemporaryFile(dir=folder) as file:
        for _ in range(pieces):
            file.write(os.urandom(piece))
        file.flush()
        os.fsync(file.fileno())
        direct = os.open(file.name, os.O_RDONLY | os.O_DIRECT)

        def read(first: int) -> None:
            # Direct reads need aligned memory, which an anonymous mapping has.
            with mmap.mmap(-1, piece) as memory:
                for n in range(first, pieces, 8):
                    os.preadv(direct, [memory], n * piece)

        with ThreadPoolExecutor(8) as pool:
            took = seconds(lambda: list(pool.map(read, range(8))))
        os.close(direct)
    return pieces * piece / took


def blocks() -> None:
    """Saves and loads blocks, from DRAM and from NVMe."""
    to_gpu, from_gpu = link()
    disk = disk_speed(tempfile.gettempdir())
    row("link", to_the_GPU=speed(to_gpu), from_the_GPU=speed(from_gpu), disk=speed(disk))
    expected = random_blocks(8 if IS_TEST else 1024)
    for tier, dram, nvme, durability in (("DRAM", "12GiB", "off", "cached"), ("NVMe", "12GiB", "12GiB", "durable")):
        with Store(expected.clone(), dram=dram, nvme=nvme, is_scattered=True) as store:
            measure_blocks(store, expected, tier, durability, min(to_gpu, disk) if tier == "NVMe" else to_gpu)


def measure_blocks(store: Store, expected: torch.Tensor, tier: str, durability: str, bound: float) -> None:
    """`bound`: the highest possible speed of loads, in bytes per second."""
    sets, results = [random_keys(len(expected)) for _ in range(TRIES)], defaultdict(list)

    def measure(what: str, work: Callable[[], object]) -> None:
        store.wait_for_pinning()
        cpu = store.cpu_seconds()
        results[what].append(expected.nbytes / seconds(work))
        results[f"{what} CPU"].append((store.cpu_seconds() - cpu) / (expected.nbytes / GB))

    for keys in sets:
        measure("save", lambda: store.save(keys, durability))
    if tier == "NVMe":
        # DRAM is empty after a power cut.
        store.server.lose_power()
        store.server.start()
        wait_until(
            lambda: store.namespace.lookup(sets[-1]).prefix_blocks == len(expected), 30, "the node has its blocks"
        )
    tiers = bytearray()
    for keys in sets:
        store.blocks.zero_()
        measure("load", lambda: tiers.extend(store.load(keys).tiers))
        check(expected, store.blocks)
    share = sum(kvkeep.TIERS[code] == tier.lower() for code in tiers) / len(tiers)
    save, save_cpu, load, load_cpu = (statistics.median(results[w]) for w in ("save", "save CPU", "load", "load CPU"))
    row(
        "blocks",
        tier=tier,
        loads=speed(load),
        of_the_lower_bound=round(load / bound, 2),
        CPU_seconds_per_GB=round(load_cpu, 3),
        from_this_tier=f"{share:.0%}",
        saves=speed(save),
        CPU_seconds_per_GB_saved=round(save_cpu, 3),
    )


def speed(bytes_per_second: float) -> str:
    return f"{bytes_per_second / GB:.1f} GB/s"


def tier() -> None:
    """Loads blocks that stayed in the memory of the GPU, as after the restart of an engine, and the same blocks from DRAM."""
    expected = random_blocks(8 if IS_TEST else 512)
    with Store(expected.clone(), dram="4GiB", nvme="off") as store:
        keys = random_keys(len(expected))
        store.save(keys)
        store.wait_for_pinning()
        from_dram = median_seconds(lambda: store.load(keys))
        # An engine can use half of the memory in one call.
        with Agent(store.server, "64MiB" if IS_TEST else "4GiB"):
            wait_until(lambda: {kvkeep.TIERS[code] for code in store.load(keys).tiers} == {"gpu"}, 30, "the GPU has the blocks")
            store.blocks.zero_()
            from_gpu = median_seconds(lambda: store.load(keys))
            check(expected, store.blocks)
    row("tier", bytes=f"{expected.nbytes / GB:.1f} GB", from_GPU_memory=f"{from_gpu * 1e3:.1f} ms", from_DRAM=f"{from_dram * 1e3:.1f} ms")


def calls() -> None:
    """Measures how well the steps of a load overlap, a load from a suspended node, and a fence."""
    expected, chunk_bytes = random_blocks(32 if IS_TEST else 512), (2 if IS_TEST else 16) * MIB
    with Store(expected.clone(), dram="4GiB", nvme="off", chunk_bytes=chunk_bytes) as store:
        keys, per_chunk = random_keys(len(expected)), chunk_bytes // BLOCK_BYTES
        store.save(keys)

        def in_turns() -> None:
            for first in range(0, len(keys), per_chunk):
                chunk = range(first, first + per_chunk)
                got = store.namespace.get_into(keys[first : chunk.stop], store.memory, chunk, call=store.call())
                assert got.all_hit, got.reason

        if IS_TEST:
            # The link becomes as fast as the node.
            os.environ["FAKE_CUDA_MBPS"] = str(int(expected.nbytes / median_seconds(in_turns) / 1e6))
        store.wait_for_pinning()
        pairs = [(seconds(lambda: store.load(keys)), seconds(in_turns)) for _ in range(5)]
        at_once, turns = (statistics.median(times) for times in zip(*pairs))

        fences = []
        for _ in range(5):
            call_order = store.gpu.order(torch.cuda.current_stream().cuda_stream)
            store.namespace.submit_get(keys, store.memory, range(len(keys)), call=kvkeep.Call(order=call_order))
            time.sleep(at_once / 4)
            started = time.thread_time()
            call_order.fence()
            fences.append(time.thread_time() - started)
            assert store.namespace.wait(0, 1, 30), "a load did not end after its fence"

        short = store.connect(liveness_timeout=0.1)
        # The first call registers the memory, for which a node has more time.
        wait_until(lambda: short.get_into(keys, store.memory, range(len(keys))).all_hit, 20, "the node loads blocks")
        store.server.pause()
        started = time.perf_counter()
        got = short.get_into(keys, store.memory, range(len(keys)), call=store.call())
        missed = time.perf_counter() - started
        store.server.resume()
        assert got.hits == 0, "a suspended node sent blocks"
        wait_until(lambda: store.namespace.lookup(keys).prefix_blocks == len(keys), 20, "the node continues")
        store.load(keys)
        check(expected, store.blocks)
    row(
        "calls",
        chunks=len(keys) // per_chunk,
        at_once=milliseconds(at_once),
        in_turns=milliseconds(turns),
        ratio=round(at_once / turns, 2),
        miss_of_a_suspended_node=milliseconds(missed),
        CPU_time_of_a_fence=f"{1e3 * statistics.median(fences):.3f} ms, at most {1e3 * max(fences):.3f} ms",
    )


class Model:
    """A decoder like Llama with random weights. Its KV cache consists of blocks, each in one piece."""

    def __init__(self, max_tokens: int):
        big = dict(layers=32, width=4096, heads=32, kv_heads=8, inner=14336)
        shape = dict(layers=2, width=256, heads=4, kv_heads=2, inner=512) if IS_TEST else big
        self._heads, self._kv_heads, width = shape["heads"], shape["kv_heads"], shape["width"]
        self._dim, inner = width // self._heads, shape["inner"]
        torch.manual_seed(1)

        def weights(*size: int) -> torch.Tensor:
            return torch.randn(size, dtype=torch.bfloat16, device=DEVICE) * size[0] ** -0.5

        qkv = width + 2 * self._kv_heads * self._dim
        self._embedding = weights(32000, width)
        self._layers = [
            (weights(width, qkv), weights(width, width), weights(width, 2 * inner), weights(inner, width))
            for _ in range(shape["layers"])
        ]
        angles = torch.outer(torch.arange(max_tokens), 500000.0 ** -(torch.arange(0, self._dim, 2) / self._dim))
        self._rope = torch.polar(torch.ones_like(angles), angles).to(DEVICE)[:, None]
        size = (max_tokens // TOKENS, shape["layers"], 2, TOKENS, self._kv_heads, self._dim)
        self.kv = torch.zeros(size, dtype=torch.bfloat16, device=DEVICE)

    def _rotated(self, x: torch.Tensor, past: int) -> torch.Tensor:
        pairs = torch.view_as_complex(x.float().unflatten(-1, (-1, 2)))
        return torch.view_as_real(pairs * self._rope[past : past + len(x)]).flatten(-2).to(x.dtype)

    @torch.inference_mode()
    def next_token(self, ids: torch.Tensor, past: int) -> int:
        """Computes tokens after `past` tokens whose KV is in the cache, and returns the most likely next one."""
        x, total = self._embedding[ids], past + len(ids)
        at = torch.arange(past, total, device=DEVICE)
        # One new token attends to all. Without a past, the mask is the usual one.
        mask = (
            torch.ones(len(ids), total, dtype=torch.bool, device=DEVICE).tril(past) if past and len(ids) > 1 else None
        )
        for layer, (qkv, out, up, down) in enumerate(self._layers):
            projected = (F.rms_norm(x, x.shape[-1:]) @ qkv).unflatten(-1, (-1, self._dim))
            q, k, v = projected.split([self._heads, self._kv_heads, self._kv_heads], dim=1)
            self.kv[at // TOKENS, layer, 0, at % TOKENS] = self._rotated(k, past)
            self.kv[at // TOKENS, layer, 1, at % TOKENS] = v
            # Keys and values with the dimensions heads, tokens, width.
            cached = self.kv[: -(-total // TOKENS), layer].transpose(0, 1).flatten(1, 2)[:, :total].transpose(1, 2)
            k, v = cached.repeat_interleave(self._heads // self._kv_heads, dim=1)[:, None]
            q = self._rotated(q, past).transpose(0, 1)[None]
            attended = F.scaled_dot_product_attention(q, k, v, attn_mask=mask, is_causal=not past and len(ids) > 1)
            x = x + attended[0].transpose(0, 1).flatten(1) @ out
            gate, value = (F.rms_norm(x, x.shape[-1:]) @ up).chunk(2, dim=-1)
            x = x + (F.silu(gate) * value) @ down
        return int((F.rms_norm(x[-1], x.shape[-1:]) @ self._embedding.T).argmax())


def ttft() -> None:
    """Measures the time to the first token of a prompt whose beginning is known."""
    lengths, new = (128, 256) if IS_TEST else (2048, 8192, 32768), 64
    model, (to_gpu, _) = Model(lengths[-1]), link()
    with Store(model.kv, dram="8GiB", nvme="off") as store:
        for length in lengths:
            ids, past = torch.randint(0, 32000, (length,), device=DEVICE), length - new
            keys = random_keys(past // TOKENS)
            computed = median_seconds(lambda: model.next_token(ids, 0), 3)
            store.save(keys)
            known, tokens = model.kv[: len(keys)].clone(), []
            kept = median_seconds(lambda: tokens.append(model.next_token(ids[past:], past)))

            def restored() -> None:
                found = store.namespace.lookup(keys, lease=30)
                store.load(keys)
                tokens.append(model.next_token(ids[past:], past))
                store.namespace.release(found.lease_id)

            model.kv[: len(keys)].zero_()
            took = median_seconds(restored)
            check(known, model.kv[: len(keys)])
            assert len(set(tokens)) == 1, f"the restored cache gave other tokens: {tokens}"
            row(
                "ttft",
                prompt=f"{length} tokens",
                KV_cache=f"{known.nbytes / MIB:.0f} MiB",
                computed=milliseconds(computed),
                restored=milliseconds(took),
                kept=milliseconds(kept),
                restored_minus_kept=milliseconds(took - kept),
                target=milliseconds(1.3 * known.nbytes / to_gpu),
            )


def milliseconds(seconds: float) -> str:
    return f"{1e3 * seconds:.1f} ms"


def decode() -> None:
    """Measures the time per token while blocks are saved or loaded."""
    past, count, rounds, steps = (64, 8, 1, 5) if IS_TEST else (2048, 128, 5, 100)
    model, expected = Model(past + TOKENS), random_blocks(count)
    model.next_token(torch.randint(0, 32000, (past,), device=DEVICE), 0)
    ids, times, moved = torch.tensor([7], device=DEVICE), defaultdict(list), defaultdict(int)
    with Store(expected.clone(), dram="8GiB", nvme="off") as store:
        stored = random_keys(count)
        store.save(stored)
        submit = {
            "nothing": lambda: None,
            "saves": lambda: store.namespace.submit_put(
                random_keys(count), store.memory, range(count), call=store.call()
            ),
            "loads": lambda: store.namespace.submit_get(stored, store.memory, range(count), call=store.call()),
        }
        for _ in range(rounds):
            for what, start in submit.items():
                running = start()
                for _ in range(steps):
                    started = time.perf_counter()
                    model.next_token(ids, past)
                    if running is not None and store.namespace.poll():
                        moved[what] += expected.nbytes
                        running = start()
                    times[what].append(time.perf_counter() - started)
                while running is not None and not store.namespace.wait(0, 64, 10):
                    pass
        check(expected, store.blocks)
    for what, all_times in times.items():
        ordered, median = sorted(all_times), statistics.median(all_times)
        row(
            "decode",
            beside=what,
            p50=milliseconds(median),
            p99=milliseconds(ordered[len(ordered) * 99 // 100]),
            p50_ratio=round(median / statistics.median(times["nothing"]), 3),
            moved=speed(moved[what] / sum(all_times)),
        )


def killed() -> None:
    """Kills the node while it fills blocks of a load."""
    expected = random_blocks(16 if IS_TEST else 1024)
    with Store(expected.clone(), dram="4GiB", nvme="off") as store:
        keys = random_keys(len(expected))
        store.save(keys)
        whole = seconds(lambda: store.load(keys))
        store.blocks.zero_()
        store.namespace.submit_get(keys, store.memory, range(len(keys)), call=store.call())
        time.sleep(whole / 3)
        store.server.kill()
        since = time.perf_counter()
        done = store.namespace.wait(0, 1, 30)
        took = time.perf_counter() - since
        assert done, "the load did not end within 30 s"
        got = done[0].get_result
        hits = [n for n, status in enumerate(got.statuses) if status == kvkeep.HIT]
        check(expected[hits], store.blocks[hits])
        store.server.start()
        wait_until(lambda: store.namespace.lookup(keys).prefix_blocks == len(keys), 20, "the node has its blocks again")
        store.load(keys)
        check(expected, store.blocks)
        row(
            "killed",
            loaded_before=f"{len(hits)} of {len(keys)} blocks",
            the_load_ended_after=milliseconds(took),
            blocks_after_the_restart=f"all {len(keys)}",
            wrong_bytes="none",
        )


def vllm() -> None:
    from deployments import results

    failed = []
    for name, result in results():
        row("vllm", deployment=name, result=result)
        failed += [name] * result.startswith("FAILED")
    if failed:
        sys.exit(f"these deployments failed: {', '.join(failed)}")


def pace() -> None:
    import paced

    for table in (paced.traffic, paced.hits):
        for values in table():
            row(table.__name__, **values)


def page(log: str) -> None:
    """Prints the page."""
    rows = defaultdict(list)
    for line in Path(log).read_text().splitlines():
        if line.startswith('{"table"'):
            values = json.loads(line)
            rows[values.pop("table")].append(values)
    print("# Benchmarks on a GPU\n\n`bench/gpu/run` writes this page. Do not edit it.")
    for table, (title, text) in TABLES.items():
        if table in rows:
            names = list(rows[table][0])
            lines = [names, ["---"] * len(names), *([str(r[name]) for name in names] for r in rows[table])]
            print(f"\n## {title}\n\n{text}\n".rstrip() + "\n")
            print("\n".join(f"| {' | '.join(line)} |" for line in lines))


if __name__ == "__main__":
    # At the time limit of a step, its node ends, too.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("the time limit of this step is over"))
    step, *arguments = sys.argv[1:]
    {f.__name__: f for f in (machine, selftest, blocks, tier, calls, ttft, decode, killed, vllm, pace, page)}[step](*arguments)
