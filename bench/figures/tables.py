"""The tables of `make bench`. Each has a column for each processor, and all rows that apply to one, measured or not."""

from collections.abc import Callable, Iterator, Sequence
from statistics import mean, median

from .curves import Spread
from .markdown import table
from .parts import DEVICE_CASES, INTERFACES, L2_CASES, TRACES, WORKLOADS
from .results import FOLDER, Result, Samples, name_of

OURS = "KVKeep"
SPEED = "gb_per_s"
MISSING = "not measured"
INAPPLICABLE = "does not apply"
UNPUBLISHED = "No run is published."
CALLS = ("store", "load")
DIRECTIONS = ("gets", "puts")
CAPACITIES = (1, 2, 5, 10, 20, 50)
CODEC_FIGURES = {"compression": "ratio", "encoding": "encode_over_memcpy", "decoding": "decode_over_memcpy"}

Bars = dict[str, Spread]


class Row:
    def __init__(
        self,
        label: str,
        part: str,
        show: Callable[..., str],
        *arguments: object,
        draw: Callable[..., Bars] | None = None,
        needs: str = "",
    ) -> None:
        """`show` makes a cell from the part's samples and the `arguments`, and `draw` the bars of a chart.

        A row that `needs` a case applies only to the processors that can run that case.
        """
        self.label = label
        self.part = part
        self._show = show
        self._arguments = arguments
        self._draw = draw
        self._needs = needs

    def applies(self, result: Result) -> bool:
        samples = result.get("parts", {}).get(self.part, {}).get("samples", {})
        return not self._needs or self._needs in samples

    def cell(self, result: Result) -> str:
        if not self.applies(result):
            return INAPPLICABLE
        try:
            return self._show(result["parts"][self.part]["samples"], *self._arguments)
        except KeyError:
            return MISSING

    def bars(self, result: Result) -> Bars:
        try:
            return self._draw(result["parts"][self.part]["samples"], *self._arguments) if self._draw else {}
        except KeyError:
            return {}


def _ratios(samples: Samples, of: str, over: str, figure: str) -> list[float]:
    return [a / b for a, b in zip(samples[of][figure], samples[over][figure], strict=True)]


def _ratio(samples: Samples, of: str, over: str, figure: str = SPEED) -> str:
    ratios = _ratios(samples, of, over, figure)
    speed = f" at {median(samples[of][figure]):.1f} GB/s" if figure.endswith(SPEED) else ""
    return f"**{median(ratios):.2f}** ({min(ratios):.2f} to {max(ratios):.2f}){speed}"


def _ratio_bar(samples: Samples, of: str, over: str, figure: str = SPEED) -> Bars:
    return {OURS: Spread(_ratios(samples, of, over, figure))}


def _spaced(size: str) -> str:
    return f"{size[:-3]} {size[-3:]}"


def _l2_ratio(samples: Samples, call: str) -> str:
    return f"{median(_ratios(samples, OURS, 'fs_native', f'{call}_{SPEED}')):.2f}"


def _l2_failures(samples: Samples, call: str) -> str:
    shares = ((store, mean(samples[store][f"{call}_failed_percent"])) for store in samples)
    return "".join(f"; {share:.2g} % of {store}'s {call}s failed" for store, share in shares if share)


def _fastest_peer(samples: Samples) -> str:
    return max(sorted(samples.keys() - {OURS}), key=lambda store: median(samples[store][SPEED]))


def _misses(samples: Samples, store: str) -> str:
    return f"{mean(samples[store]['miss_percent']):.1f} %"


def _against_fastest(samples: Samples) -> str:
    peer = _fastest_peer(samples)
    return f"{_ratio(samples, OURS, peer)}; {_misses(samples, OURS)} misses, `{peer}` {_misses(samples, peer)}"


def full_tiers() -> Iterator[Row]:
    def draw(samples: Samples) -> Bars:
        return _ratio_bar(samples, OURS, _fastest_peer(samples))

    for name in INTERFACES:
        yield Row(f"{name}'s interface, mixed load on full tiers", f"full-{name}", _against_fastest, draw=draw)


def lmcache() -> Iterator[Row]:
    def show(samples: Samples, call: str) -> str:
        overall = _l2_ratio(samples, f"{call}_overall")
        return (
            f"{_ratio(samples, OURS, 'fs_native', f'{call}_{SPEED}')}; overall {overall}{_l2_failures(samples, call)}"
        )

    def draw(samples: Samples, call: str) -> Bars:
        return _ratio_bar(samples, OURS, "fs_native", f"{call}_{SPEED}")

    for call in CALLS:
        for size, rounds in L2_CASES:
            yield Row(f"{call}, {_spaced(size)}, {rounds} rounds", f"l2-{size}-{rounds}", show, call, draw=draw)


def transports() -> Iterator[Row]:
    def show(samples: Samples, *cases: str) -> str:
        return " / ".join(f"{median(samples[case][SPEED]):.1f}" for case in cases)

    def draw(samples: Samples, *cases: str) -> Bars:
        return {call: Spread(samples[case][SPEED]) for call, case in zip(DIRECTIONS, cases, strict=False)}

    def row(label: str, *cases: str) -> Row:
        return Row(label, "transports", show, *cases, draw=draw)

    paths = {
        "KVKeep, shared memory": "region_{}",
        "KVKeep, TCP": "port_{}",
        "KVKeep, TLS": "port_{}_tls",
        "Mooncake, shared memory": "mooncake_shm_agent {}",
        "Mooncake, TCP": "mooncake_tcp {}",
    }
    for label, path in paths.items():
        for blocks, suffix in (("64 blocks", " x64"), ("1 block", "")):
            yield row(f"{label}, {blocks}", *(path.format(op) + suffix for op in ("get", "put")))
    yield row("Redis, minimal client, 1 block", "redis get", "redis put")
    yield row("minimal server, shared memory, 1 block", "shm_copy get")
    yield row("`memcpy` on one core", "memcpy")


def sockets() -> Iterator[Row]:
    for protocol, tls in (("tcp", ""), ("tls", "_tls")):
        for call in ("get", "put"):
            for many in ("", ", 4 connections"):
                cases = f"port_{call}{tls}{many}", f"raw_{protocol} {call}{many}"
                yield Row(f"{protocol.upper()} {call}{many}", "transports", _ratio, *cases, draw=_ratio_bar)


def nvme() -> Iterator[Row]:
    orders = {"random": "at random", "prompt": "in a prompt's order"}
    for kind in ("raw", "compressed"):
        for size, order, _ in DEVICE_CASES:
            label = f"{kind} parts of {_spaced(size)}, {orders[order]}"
            yield Row(label, f"nvme-{size}-{order}", _ratio, kind, "fio", draw=_ratio_bar)


def codecs() -> Iterator[Row]:
    def widest(samples: Samples, codec: str, *isas: str) -> dict[str, list[float]]:
        cases = [f"{codec} {isa}" for isa in isas or ("avx512", "avx2", "scalar")]
        return samples[next((case for case in cases if case in samples), cases[0])]

    def draw(samples: Samples, *case: str) -> Bars:
        return {name: Spread(widest(samples, *case)[figure]) for name, figure in CODEC_FIGURES.items()}

    def show(samples: Samples, *case: str) -> str:
        best = widest(samples, *case)
        cell = " / ".join(f"{best[figure][0]:.2f}" for figure in CODEC_FIGURES.values())
        [error] = best["attention_error"]
        return cell + (f"; changes attention's output by {100 * error:.2f} %" if error else "")

    for codec in ("bf16x3", "bf16x4", "lz4", "zstd-huf", "int8g"):
        yield Row(f"`{codec}`", "codecs", show, codec, draw=draw)
    yield Row("`bf16x3` with only AVX2", "codecs", show, "bf16x3", "avx2", draw=draw, needs="bf16x3 avx512")


def encryption() -> Iterator[Row]:
    for call, label in (("get", "gets from NVMe"), ("put", "puts to NVMe")):
        yield Row(label, "encryption", _ratio, f"{call}, encrypted", f"{call}, plain", draw=_ratio_bar)


def cluster() -> Iterator[Row]:
    label = "a get through another node, against one over TCP from the holder"
    yield Row(label, "cluster", _ratio, "get on node 2 from node 1", "get over TCP, node 1")
    for call in ("get", "put"):
        local = f"{call}, node 1"
        yield Row(f"a local {call}, against a single server", "cluster", _ratio, local, f"{call}, single node")
        label = f"p99 of a {call} while both other nodes hang, against normal"
        yield Row(label, "cluster", _ratio, f"{local}, others stopped", local, "p99_us")
    label = "time until another node finds a new prefix"
    yield Row(label, "cluster", lambda samples: f"{median(samples['found on node 2']['p50_us']) / 1000:.0f} ms")


def pooling() -> Iterator[Row]:
    def show(samples: Samples, case: str) -> str:
        [ours] = samples[case]["cluster_hit"]
        [single] = samples[case]["one_node_hit"]
        return f"**{ours / single:.3f}** ({100 * ours:.1f} % against {100 * single:.1f} %)"

    for trace in TRACES:
        for nodes in (3, 7):
            yield Row(f"{trace}, {nodes} nodes", "pooling", show, f"{trace}, {nodes}")


def _hit_bars(samples: Samples, policy: str) -> Bars:
    return {f"{share} %": Spread(samples[f"{policy} at {share} %"]["token_hit_pct"]) for share in CAPACITIES}


def _hits(samples: Samples, policy: str) -> str:
    return " / ".join(f"{hits.mean:.1f}" for hits in _hit_bars(samples, policy).values())


def eviction() -> Iterator[Row]:
    sources = {f"recorded {name}": f"trace-{name}" for name in TRACES}
    sources |= {f"generated {name}": f"generated-{name}" for name in WORKLOADS}
    sources["first 3,000 requests of generated chat"] = "start"
    for label, source in sources.items():
        for policy in ("lru", "sage", "belady"):
            yield Row(f"{label}, `{policy}`", f"eviction-{source}", _hits, policy, draw=_hit_bars)


def hints() -> Iterator[Row]:
    for name in TRACES:
        yield Row(f"recorded {name}, `sage` with hints", f"hints-trace-{name}", _hits, "sage")


HITS = f"token hits in % at a capacity of {' / '.join(map(str, CAPACITIES))} %"
TABLES = {
    full_tiers: "against the fastest file store",
    lmcache: "against `fs_native`",
    transports: "GB/s of gets / puts",
    sockets: "against plain sockets",
    nvme: "against fio",
    codecs: "compression / encoding / decoding",
    encryption: "against no encryption",
    cluster: "three nodes",
    pooling: "token hits against one large server",
    eviction: HITS,
    hints: HITS,
}


def _source(result: Result) -> str:
    link = f"[{result['processor']}](../{FOLDER}/{name_of(result)}.json)"
    return f"- {link}: commit `{result['commit']}` on {result['date']}, {result['machine']}"


def _headline(result: Result) -> str:
    """The README's table: every engine's interface, on one processor."""

    def speed(samples: Samples) -> str:
        peer = _fastest_peer(samples)
        return f"**{median(_ratios(samples, OURS, peer, SPEED)):.2f}** times that of `{peer}`"

    def misses(samples: Samples) -> str:
        return f"{_misses(samples, OURS)} against {_misses(samples, _fastest_peer(samples))}"

    rows = ([name, *(Row(name, f"full-{name}", show).cell(result) for show in (speed, misses))] for name in INTERFACES)
    figures = table(["interface", "KVKeep's throughput", "blocks missed"], rows)
    return f"{figures}\n\nProcessor: {result['processor']}."


def marker(rows: Callable[[], Iterator[Row]]) -> str:
    return rows.__name__.replace("_", "-")


def texts(columns: Sequence[Result], quoted: Result) -> dict[str, str]:
    """Returns each generated text by its name. `quoted` is the run for the README."""
    found = {
        "runs": "\n".join(map(_source, columns)) or UNPUBLISHED,
        "headline": _headline(quoted) if quoted else UNPUBLISHED,
    }
    heads = [f"{each['processor']}, at `{each['commit']}`" for each in columns] or ["result"]
    columns = columns or [{}]
    for rows, title in TABLES.items():
        cells = ([row.label, *map(row.cell, columns)] for row in rows() if any(map(row.applies, columns)))
        found[marker(rows)] = table([title, *heads], cells)
    return found
