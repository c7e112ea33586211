"""The native module of `kvkeep`. `import kvkeep` exports everything in it.

Rules for all calls:

* **Keys** are opaque and have 1 to 128 bytes. Pass a sequence of bytes-like objects, or one bytes-like object that has all
  keys, each of `key_len` bytes, one after the other. The second form is faster, because there is no Python object per key.
* **Parts.** A block has one part for each (group, rank) of the layout. `parts=[(group, rank), ...]` selects the same parts of
  every key. A list with one such list per key selects different ones. The default is `[(0, 0)]`. The items of a call are
  ordered by key, and within a key by its parts. Buffers, block ids and status codes have the same order.
* **Buffers** are the memory of the items in this process. Pass a sequence with one `BufferLike` per item, or a `Geometry` and
  `blocks`: one block id per item (a sequence of ints, or a buffer of int32 or int64).
* **Times** are seconds (float). As an argument, a time can also be a text with a unit, such as "500ms" or "7d", and so can the
  size of new memory ("4GiB"). **Tickets** and **lease ids** are ints.
* **Ownership of memory.** A call owns the memory that you pass to it until it returns. A submitted call owns it until you
  have polled its completion. During this time, do not read memory that a get fills, and do not write memory that a get fills
  or a put reads. The module keeps buffer objects (bytearray, memoryview, array, ndarray, mmap ...) alive, so they cannot be
  resized or freed. Memory that you pass as a raw `(address, length)` must stay mapped. There is one exception: if a part is
  **in doubt** (`GetResult.in_doubt`), the server can still write to its memory until `Namespace.settle` returns True.
  Normally this is only possible for memory in a `Region`. If the deadline of a call passes while the I/O thread of this
  process does not run, any memory can be in doubt.
* **Copies.** The server reads and writes memory in a `Region` itself, in one copy or straight from the disk. This includes
  buffers, slices and raw addresses inside of a region. All other memory goes through the socket, with one more copy. If one
  item of a call is outside of a region, all items of this call go through the socket.
* **Errors.** If the server is unreachable, stopped, too slow or restarting, calls return misses and raise nothing. `Error` is
  raised if the call itself is wrong. Sessions, `ready`, `remove`, `prefetch` and `watch_events` also raise it if the server
  is unreachable. Arguments of a wrong type or value raise TypeError, ValueError or BufferError.
* **Threads.** Every call that can wait releases the GIL. All objects can be used by several threads.
* **Forks.** A forked child can use the same objects. It is a new instance with its own connections, queues and event
  descriptors, so call `event_fd` again. Tickets of the parent are not valid in it. Buffers that calls of the parent used at
  the time of the fork stay locked in the child. `MappedBytes` and `Events` describe what ends in the child. Objects cannot be
  pickled: a spawned process must create its own.
* **Signals.** `wait`, `ready` and `Events` react to signals such as Ctrl-C while they wait. The other calls end at their
  deadlines.
"""

import builtins
from collections.abc import Callable, Iterator, Mapping, Sequence
from os import PathLike
from typing import Any, Literal, Self, TypeAlias, final

from typing_extensions import Buffer  # collections.abc.Buffer since Python 3.12

from ._appended import Appended

__all__ = [
    "ALREADY_PRESENT",
    "HIT",
    "IN_PROGRESS",
    "LOADING",
    "MISS",
    "PENDING",
    "REASONS",
    "REFUSED",
    "STORED",
    "THROTTLED",
    "TIERS",
    "CachedPrefix",
    "Call",
    "Client",
    "Completion",
    "Error",
    "Event",
    "EventBatch",
    "Events",
    "Geometry",
    "GetResult",
    "Gpu",
    "GpuOrder",
    "Group",
    "KvLayout",
    "Lease",
    "MappedBytes",
    "MappedPart",
    "MappedPrefix",
    "MemorySlice",
    "Namespace",
    "PutResult",
    "Query",
    "Region",
    "RequestInfo",
    "Restored",
    "Saved",
    "SessionInfo",
    "Sessions",
    "Tokens",
    "ValueLayout",
    "_RouterFeed",
    "__version__",
    "_choose_namespace",
    "_compare_probe",
    "_late_lengths",
    "_merge_sketches",
    "_sha256",
    "_sketch",
    "_sketch_distance",
]

__version__: str

Keys: TypeAlias = Sequence[Buffer] | Buffer
Parts: TypeAlias = Sequence[tuple[int, int]] | Sequence[Sequence[tuple[int, int]]]
BufferLike: TypeAlias = Buffer | tuple[int, int] | MemorySlice
"""An object with a contiguous buffer (a writable one for a get), a raw `(address, length)`, or a `MemorySlice`."""
Buffers: TypeAlias = Sequence[BufferLike] | Geometry
BlockIds: TypeAlias = Sequence[int] | Buffer
Time: TypeAlias = float | str
Tier: TypeAlias = Literal["gpu", "dram", "nvme", "remote", "archive"]
Durability: TypeAlias = Literal["cached", "durable"]
SessionDurability: TypeAlias = Literal["cached", "persistent", "durable"]

def _after_fork() -> None: ...
def _close_all() -> None: ...
def _duration(text: str, bare: float) -> float: ...
def _pinning_needs(client: Client, gpu_bytes: int, timeout: float) -> tuple[int, float] | None: ...
def _printable(text: str) -> str: ...

# For `kvkeep.connectors`. The module `identity` of the Rust SDK documents them.
def _choose_namespace(
    client: Client,
    name: str,
    layout: KvLayout,
    configuration: str,
    weights: str,
    suffix: str,
    former_id: Callable[[], str | None],
    is_named: bool,
    update_weights: bool,
    timeout: float,
) -> dict[str, Any]: ...
def _compare_probe(
    namespace: Namespace,
    note: str,
    sketch: str,
    late: Sequence[tuple[int, str]],
    tolerance: float,
    late_tolerance: float,
    call: Call,
) -> list[tuple[int | None, float, float]]: ...
def _late_lengths(context: int) -> list[int]: ...
def _merge_sketches(one: str, other: str) -> str: ...
def _sha256(path: PathLike[str], stamp: tuple[int, int, int, int], entry: str) -> str: ...
def _sketch(bands: Sequence[Buffer], signs: bytes) -> str: ...
def _sketch_distance(one: str, other: str) -> float: ...

# Codes in `CachedPrefix.statuses` and `GetResult.statuses`.
HIT: int
PENDING: int
LOADING: int
MISS: int
THROTTLED: int
# Codes in `PutResult.outcomes`.
STORED: int
ALREADY_PRESENT: int
IN_PROGRESS: int
REFUSED: int
# Names of the codes in `GetResult.reasons` and of those in `tiers`: `REASONS[code]`, `TIERS[code]`. Code 0 is None.
REASONS: tuple[str | None, ...]
TIERS: tuple[str | None, ...]

class Error(Exception):
    """The call is wrong, or the server refused it. The text says what to do."""

    kind: str
    """`invalid_argument`, `wrong_size`, `too_large`, `layout_mismatch`, `stale_weights`, `unknown_session`, `conflict`,
    `denied`, `config`, `unreachable`, `late` or another kind of the API."""
    message: str
    retryable: bool
    """The same call can succeed later."""
    retry_after: float | None
    context: dict[str, str]

@final
class Group:
    """A group of layers that need the same blocks and have parts of the same size.

    `rule`: the blocks of a prefix that the layers need: "all", the last ones ("window", tokens), or only the last one
    ("state"). `size`: the exact bytes of a part, or ("up_to", max), or ("multiple_of", step, max). `ranks`: parts per block.
    `replicated`: all ranks have the same bytes, so that one part is stored.
    """

    def __new__(
        cls,
        tokens_per_part: int,
        size: int | tuple[Literal["up_to"], int] | tuple[Literal["multiple_of"], int, int],
        *,
        rule: Literal["all", "state"] | tuple[Literal["window"], int] = "all",
        ranks: int = 1,
        replicated: bool = False,
    ) -> Self: ...

@final
class KvLayout:
    """The KV cache of one model. All ranks of an engine declare the same layout."""

    def __new__(
        cls,
        model: str,
        groups: Sequence[Group],
        *,
        dtype: str,
        memory_layout: str,
        hash_algorithm: str,
        tokens_per_block: int,
        hash_seed: str = "",
        tp: int = 1,
        pp: int = 1,
        cp: int = 1,
        canonical: bool = False,
        prefill_us_per_token: int = 0,
        prefill_doubles_at_tokens: int = 0,
        near_row_values: int = 0,
    ) -> Self:
        """`memory_layout`: the order of the dimensions within a part, in the engine's words. `hash_algorithm`, `hash_seed`:
        how the engine computes the keys. `canonical`: the bytes do not depend on `tp`, `pp` and `cp`, which are then 1.

        `prefill_us_per_token`: the time that the engine needs to compute a token. Lookups use it for the verdict "load or
        recompute", and eviction uses it to weigh blocks. 0: not declared. `prefill_doubles_at_tokens`: the context length at
        which a token takes twice this time. 0: all tokens take the same time. Layouts that differ only in these two fields
        are the same layout.

        `near_row_values`: if it is not 0, the caller accepts near blocks, whose bf16 values are rounded to 8 bits on their way to
        NVMe. It is the number of contiguous values of one token in a part (docs/concepts/compression.md)."""
    @property
    def fingerprint(self) -> str: ...
    def differences(self, other: KvLayout) -> list[str]:
        """Names of the fields that differ."""
    def __eq__(self, other: object) -> bool: ...
    def __hash__(self) -> int: ...

@final
class RequestInfo:
    """Facts about an inference request from which the eviction policy learns.

    `session`: id of the session; "": unknown. `client`: a number that identifies the user; 0: unknown. `hint`: when the next
    request of the session comes: "finished" (never), "paused" (at an unknown time), or in this number of seconds. `priority`: below 0, the policy divides the value of the blocks by 4;
    above 0, it multiplies the value by 4; None: unchanged.
    """

    def __new__(
        cls,
        kind: Literal["unspecified", "chat", "user", "tool", "subagent", "batch"] = "unspecified",
        *,
        input_tokens: int = 0,
        output_tokens: int = 0,
        session: str = "",
        client: int = 0,
        hint: Literal["finished", "paused"] | Time | None = None,
        priority: int | None = None,
    ) -> Self: ...

@final
class Call:
    """The context of a call. Create one per inference request and pass it to all calls of this request.

    `request_id`: at most 64 bytes; a str is encoded as UTF-8. It names the leases of the request. `deadline`: seconds for the
    whole call; None: the deadline of the client. `label`: for accounting, such as the name of the conversation; `kvkeep
    status` lists the labels that load most.

    `compute_us_per_token`: microseconds that the engine needs to compute a token of a prompt; 0: unknown. With it, the server
    estimates the time that the cache saves. It remembers the last value for the loads of the namespace that have none.
    `late_lookups`: lookups since the last call whose result came too late.

    `traceparent`: the trace of the request, as in the HTTP header of this name (W3C Trace Context). Servers add spans to it if they
    send traces to a collector.

    `order`: when a GPU copies the memory of the call, see `Gpu.order`. Use it for one call only.

    `policy_clock`: time of a replayed trace in seconds, for a server with `--policy-clock=request`.

    `sliding_deadline`: the deadline of a get or put begins again whenever the transfer, or the queue before it, makes progress.
    """

    def __new__(
        cls,
        request_id: bytes | str = b"",
        *,
        deadline: Time | None = None,
        info: RequestInfo | None = None,
        label: str = "",
        compute_us_per_token: int = 0,
        late_lookups: int = 0,
        traceparent: str = "",
        order: GpuOrder | None = None,
        policy_clock: float | None = None,
        sliding_deadline: bool = False,
    ) -> Self: ...
    @property
    def request_id(self) -> bytes: ...
    @property
    def deadline(self) -> float | None: ...
    def reported(self) -> Call:
        """Returns a copy without the label, whose lookup enters the hit rate only through `Namespace.report_prompt`."""
    def uncounted(self) -> Call:
        """Returns a copy without the label, whose tokens do not count as looked up, found or loaded. Use it for a lookup or get
        that saves the engine no work, such as the lookup before a put."""

@final
class Region:
    """Memory of this process that the server can read and write. It has the buffer protocol (writable bytes), and
    `memoryview(region)[a:b]` can be passed as a buffer.

    `Region(bytes)` allocates zeroed memory (a sealed memfd, which the server maps). It is unmapped when nothing uses it any
    more: the object, its buffers, its slices and its calls.
    """

    def __new__(cls, bytes: int | str) -> Self: ...
    @staticmethod
    def open(
        path: str | PathLike[str], offset: int = 0, bytes: int | None = None, *, also_at: int | None = None
    ) -> Region:
        """Makes a region of a file on tmpfs, such as the shared memory of an engine. `bytes` None: to the end of the file.
        The server gets the file descriptor. The file must never be truncated.

        `also_at`: the address at which the engine has mapped the same bytes (MAP_SHARED); raises `Error` if this is not the
        case. Buffers and raw addresses in this mapping then belong to the region as well. Each call takes up to 1 ms to check that the file is
        still mapped there. Do not unmap it while a `Geometry` or a `MemorySlice` of it exists."""
    @staticmethod
    def from_fd(fd: int, offset: int = 0, bytes: int | None = None, *, also_at: int | None = None) -> Region:
        """As `open`, from a file descriptor, which is duplicated. The server maps a memfd with F_SEAL_SHRINK. It reads and
        writes other files with system calls, with one more copy."""
    def __len__(self) -> int: ...
    @property
    def address(self) -> int:
        """The address of the region in this process."""
    def slice(self, offset: int, bytes: int, *, stride: int = 0, count: int = 1) -> MemorySlice:
        """The memory of one part: `count` pieces of `bytes` each, from `offset` on. Each piece begins `stride` bytes after
        the previous one."""
    def __buffer__(self, flags: int, /) -> memoryview: ...

@final
class Gpu:
    """A GPU of this process, with host memory between it and the store. Raises `Error` with the reason if there is no such GPU.

    `number`: as in PyTorch (`cuda:0`). It depends on `CUDA_VISIBLE_DEVICES`. `staging_bytes`: size of the host memory. It is divided into
    chunks of `chunk_bytes`, and no block can be larger than a chunk.

    `direct_copies`: the GPU copies straight from and to the memory of a server on this host, of which at most `max_pinned_bytes` are pinned
    (None: three quarters of the host's memory). `pin_pause_factor`: while an engine runs steps, each call that page-locks memory is
    followed by a pause this many times as long, from 0 to 100.
    """

    def __new__(
        cls,
        number: int = 0,
        *,
        staging_bytes: int | str = 268435456,
        chunk_bytes: int | str = 16777216,
        direct_copies: bool = True,
        max_pinned_bytes: int | str | None = None,
        pin_pause_factor: float = 2.0,
    ) -> Self: ...
    @property
    def direct_copies(self) -> bool:
        """Whether direct copies are on, and the driver has passed their trial."""
    @property
    def pinned_bytes(self) -> int:
        """How much of the server's memory is pinned for this GPU."""
    @property
    def direct_bytes(self) -> int:
        """The bytes that the GPU has copied straight from and to the server's memory."""
    @property
    def staged_bytes(self) -> int:
        """The bytes that the GPU has copied through its own host memory instead."""
    def pin(self, client: Client, *, timeout: Time = 30.0) -> bool:
        """Page-locks the tenant's memory in the server, including what the server has prepared, within the tenant's share. Call it before
        the engine serves. False: some is left, for example because the server is unreachable, or because the time is over and the rest is
        page-locked in the background."""
    def note_step(self) -> None:
        """Says that the engine runs a step, as each load and save does too. Page-locking stalls CUDA calls, so all GPUs of the server then
        make pauses in it for about a second."""
    def region(self, address: int, bytes: int) -> Region:
        """Memory on this GPU, for example a tensor (`tensor.data_ptr()`, `tensor.nbytes`). Keep it allocated as long as the region and its
        slices. The region has no buffer protocol, because the CPU cannot access the memory."""
    def order(self, stream: int = 0) -> GpuOrder:
        """The place of a call in the work of the GPU: its copies start after everything that was submitted to `stream` so far. `stream`: for
        example `torch.cuda.current_stream().cuda_stream`. Takes a few microseconds, and does not wait."""

@final
class GpuOrder:
    """The place of one call in the work of a GPU: `Call(order=gpu.order(stream))`."""

    def at_once(self) -> GpuOrder:
        """Returns an order whose copies do not wait for the work in the stream, which must not use the memory of the call."""
    def is_due(self) -> bool:
        """Whether the GPU has finished the work that precedes the call. It does not wait."""
    def fence(self) -> None:
        """Prevents further copies of the call, and lets the stream wait on the GPU for those that have started. Work that is submitted to the
        stream from now on can use the memory. The call still ends later: blocks that were not copied are misses, or are not stored."""

@final
class MemorySlice:
    """The memory of one part: one piece, several pieces of the same length and distance, or several slices (`slice + slice`).

    `memory`: an object with a writable buffer, which the slice keeps alive, or a raw `(address, length)`. `bytes` None: to
    the end of the memory. `stride`, `count`: as in `Region.slice`.
    """

    def __new__(
        cls,
        memory: Buffer | tuple[int, int],
        offset: int = 0,
        bytes: int | None = None,
        *,
        stride: int = 0,
        count: int = 1,
    ) -> Self: ...
    def __add__(self, other: MemorySlice) -> MemorySlice:
        """The memory of this slice, followed by that of the other one."""
    def __len__(self) -> int:
        """Bytes of the part."""
    @property
    def is_shared(self) -> bool:
        """All of the memory is in regions, so the server reads and writes it itself."""

@final
class Geometry:
    """The memory of all blocks of an engine. Calls then name blocks by their ids.

    `areas`: for each area, the memory of block 0 and the distance in bytes from one block to the next. The pieces of a part
    have the order of the areas. `blocks`: number of blocks, with the ids 0 to `blocks - 1`.

    Example: 32 layers in one allocation `kv`. Each layer has 1000 blocks of 4096 bytes, one after the other:
    `Geometry([(MemorySlice(kv, 0, 4096, stride=1000 * 4096, count=32), 4096)], 1000)`.
    """

    def __new__(cls, areas: Sequence[tuple[BufferLike, int]], blocks: int) -> Self: ...
    @property
    def blocks(self) -> int: ...
    @property
    def part_bytes(self) -> int: ...
    @property
    def is_shared(self) -> bool:
        """All of the memory is in regions, so the server reads and writes it itself."""
    def slice(self, block: int) -> MemorySlice:
        """The memory of one block."""

@final
class Lease:
    """A granted lease."""

    @property
    def id(self) -> int: ...
    @property
    def ttl(self) -> float:
        """Seconds from the reply until the lease ends."""
    @property
    def blocks(self) -> int: ...

@final
class CachedPrefix:
    """The result of a lookup: the longest cached prefix of a list of keys."""

    @property
    def prefix_blocks(self) -> int:
        """Length of the longest cached prefix that an engine can use."""
    @property
    def prefix_tokens(self) -> int: ...
    @property
    def lease(self) -> Lease | None:
        """None if the lookup did not request a lease, or if nothing was found."""
    @property
    def lease_id(self) -> int | None: ...
    @property
    def statuses(self) -> builtins.bytes:
        """A code per key, such as HIT. Empty unless the lookup requested statuses."""
    @property
    def tiers(self) -> builtins.bytes:
        """The slowest tier per key, as an index of TIERS. Empty unless the lookup requested statuses."""
    @property
    def bytes(self) -> int:
        """Bytes of the parts that the engine needs for this prefix."""
    @property
    def load_seconds(self) -> float | None:
        """Estimated time to load the prefix, from recent gets. None: one of its tiers has no recent measurement."""
    @property
    def nvme_read_seconds(self) -> float | None:
        """Time that the server's disks need for the blocks that are only on NVMe. None: there are none, or the disks have no
        recent measurement."""
    @property
    def nvme_wait_seconds(self) -> float:
        """Time for the reads of all clients that come before these, including those that `promote` has just begun."""
    @property
    def recompute_seconds(self) -> float | None:
        """Time to compute the prefix, from the declarations in the layout. None: not declared."""
    @property
    def verdict(self) -> Literal["load", "recompute"] | None:
        """Which one is faster. None: unknown, so load, which also measures the tier."""
    @property
    def reason(self) -> str | None:
        """Why the prefix is not longer. None: all keys were found."""
    @property
    def error(self) -> Error | None:
        """The query itself is wrong. Only for `lookup_many` and `submit_lookup`."""

@final
class Query:
    """One prefix to look up with `lookup_many`, `lookup_mapped` or `submit_lookup`. The arguments are those of
    `Namespace.lookup`."""

    def __new__(
        cls,
        keys: Keys,
        *,
        key_len: int | None = None,
        lease: Time | None = None,
        request_id: bytes | str = b"",
        promote: bool = False,
        statuses: bool = False,
        release: int | None = None,
    ) -> Self: ...

@final
class GetResult:
    """The result of a get, with a code per item."""

    def __len__(self) -> int:
        """Number of items."""
    @property
    def hits(self) -> int:
        """Number of hits before the first miss. The buffers of items that are not hits have undefined content."""
    @property
    def all_hit(self) -> bool: ...
    @property
    def statuses(self) -> bytes:
        """A code per item, such as HIT."""
    @property
    def reasons(self) -> bytes:
        """Why an item is not a hit, as an index of REASONS. 0: a hit."""
    @property
    def reason(self) -> str | None:
        """The reason of the first item that is not a hit."""
    @property
    def lengths(self) -> list[int]:
        """Bytes that were written to each buffer. 0: not a hit."""
    @property
    def in_doubt(self) -> list[int]:
        """Items whose memory the server can still write to. Do not use this memory before `Namespace.settle` returns True.
        Nearly always empty."""
    @property
    def retry_after(self) -> float | None:
        """Seconds after which to ask again for throttled items, if the server returned a time."""
    @property
    def tiers(self) -> bytes:
        """The tier from which each item was read, as an index of TIERS."""

@final
class ValueLayout:
    """Where a part has floating-point values. A put refuses the part if one of them is NaN or infinite."""

    def __new__(cls, runs: Sequence[tuple[int, int, str]]) -> ValueLayout:
        """`runs`: offset, length in bytes and type of at most 4,096 ascending runs. The types are float64, float32, float16, bfloat16,
        float8_e4m3fn, float8_e5m2, float8_e4m3fnuz and float8_e5m2fnuz. Leave out padding and quantized values."""
    @property
    def runs(self) -> list[tuple[int, int, str]]:
        """The runs, in which neighbours of one type are joined."""

@final
class PutResult:
    """The result of a put, with a code per part."""

    def __len__(self) -> int:
        """Number of parts."""
    @property
    def kept(self) -> int:
        """Number of parts before the first failure that are stored with the requested durability (STORED or
        ALREADY_PRESENT)."""
    @property
    def all_kept(self) -> bool: ...
    @property
    def outcomes(self) -> bytes:
        """A code per part: STORED, ALREADY_PRESENT, IN_PROGRESS or REFUSED."""
    @property
    def not_finite(self) -> list[int]:
        """The indices of the parts that were refused because they contain NaN or infinity."""
    @property
    def error(self) -> Error | None:
        """Why the first refused part was refused. `unreachable`: the server does not answer."""
    @property
    def retry_after(self) -> float | None:
        """Seconds after which to repeat the put of the first part that another client is writing or that was throttled."""

@final
class Completion:
    """A submitted call that has ended. Polling raises nothing: errors are in `error`."""

    @property
    def ticket(self) -> int: ...
    @property
    def request_id(self) -> bytes: ...
    @property
    def cancelled(self) -> bool:
        """The call was cancelled before its end."""
    @property
    def kind(self) -> Literal["get", "put", "lookup", "error"]: ...
    @property
    def get_result(self) -> GetResult | None: ...
    @property
    def put_result(self) -> PutResult | None: ...
    @property
    def lookup_results(self) -> list[CachedPrefix] | None:
        """One per query."""
    @property
    def error(self) -> Error | None:
        """The call itself is wrong (`kind` is "error")."""

@final
class MappedPrefix:
    """The result of a lookup, and where the parts are in the memory of the server. They can be read in place, without a copy.

    The object owns the lease. The lease is released when `release` was called and no buffer of a part exists any more, or
    when the object, its parts and their buffers no longer exist. Lookups of one request share a lease: it is released with
    the last of them. It also ends after its `ttl`. Then the server can reuse the memory while you read it, so call
    `MappedBytes.is_still_there` after each read.
    """

    @property
    def found(self) -> CachedPrefix: ...
    @property
    def parts(self) -> tuple[MappedPart, ...]:
        """The parts of the prefix, in order. Empty if the query has no lease, if the server is unreachable, or if this
        process cannot read in place: the server is on another host or does not trust this user (`auth.map_uids`). In the last
        case, `Namespace.describe()["route"]["mapped"]` is False. Use `Namespace.get_into` then."""
    def release(self) -> bool:
        """Releases the lease now, or, if buffers of parts exist, together with the last of them (returns False). New buffers
        are refused after it. Never waits. Idempotent. The end of a `with` block does the same."""
    def __enter__(self) -> MappedPrefix: ...
    def __exit__(self, *args: object) -> None: ...

@final
class MappedPart:
    """One part of a `MappedPrefix`."""

    @property
    def item(self) -> int:
        """Index of the key."""
    @property
    def group(self) -> int: ...
    @property
    def rank(self) -> int: ...
    @property
    def status(self) -> int:
        """HIT, LOADING or MISS. LOADING: the part is only on NVMe. Use `get_into`, or `prefetch` and another lookup."""
    @property
    def reason(self) -> str | None:
        """Why the part is not a hit."""
    @property
    def data(self) -> MappedBytes | None:
        """The bytes of the part. None: not a hit."""

@final
class MappedBytes:
    """The bytes of a part in the memory of the server. It has the buffer protocol: `memoryview(data)` is read-only. Requests
    for a writable buffer raise BufferError, and so do all requests after `MappedPrefix.release`.

    The memory stays mapped while this object or a buffer of it exists, even if the namespace is closed or the server has
    died. It is not mapped in a forked child. There, buffers from before the fork contain zeroes, `is_still_there` returns
    False, new buffers raise BufferError, and the lease stays with the parent. The handlers of `os.fork` do this: if your
    program forks in another way, do not read the memory in the child.
    """

    def __len__(self) -> int: ...
    @property
    def address(self) -> int:
        """Address in this process, for copies of your own (to a GPU). Valid while this object exists."""
    @property
    def version(self) -> int:
        """Version of the part. Each put that stores a part gives it a new one."""
    def is_still_there(self) -> bool:
        """Returns whether the memory had the bytes of this part until now. Call it after each read or copy. False: the bytes
        that you read are invalid; treat them as a miss. This happens if the lease has ended and the memory was reused, if the
        block was removed, and in a forked child."""
    def __buffer__(self, flags: int, /) -> memoryview: ...

@final
class Event:
    """A change of one block."""

    @property
    def sequence(self) -> int:
        """Number of the event, in ascending order. 0: part of a snapshot."""
    @property
    def what(self) -> Literal["stored", "promoted", "demoted", "removed", "unknown"]:
        """After "removed", the block can no longer be read. "unknown": an event of a newer server."""
    @property
    def handle(self) -> tuple[int, int]:
        """Namespace id and weights version of the block, as in `Namespace.describe()["handle"]`."""
    @property
    def key(self) -> builtins.bytes: ...
    @property
    def parent_key(self) -> builtins.bytes | None:
        """Key of the block before it. None: it is the first block of a prefix, or the previous one is unknown."""
    @property
    def index(self) -> int:
        """Index of the block in its prefix."""
    @property
    def token_ids(self) -> list[int]:
        """Token ids that were passed to the put. Empty in a snapshot."""
    @property
    def bytes(self) -> int: ...
    @property
    def tier(self) -> Tier | None: ...
    @property
    def groups(self) -> list[int]: ...

@final
class EventBatch:
    """Some events, in order."""

    @property
    def events(self) -> tuple[Event, ...]:
        """At most a few hundred."""
    @property
    def sequence(self) -> int:
        """Number of the last event. Pass it as `after_sequence` to continue later."""
    @property
    def gap(self) -> bool:
        """Events are missing, because the reader was too slow or requested events that are too old. Watch again with a
        snapshot."""
    @property
    def snapshot_end(self) -> bool:
        """The snapshot is complete. The next batches are changes."""

@final
class Events:
    """A stream of events. Iterating waits for the next batch, without the GIL; signals interrupt it (KeyboardInterrupt).

    The stream ends (StopIteration, or None and `ended`) with `close`, with its namespace, when the server ends it, and in a
    forked child, which must watch again. If the server becomes unreachable, the stream raises one `Error` (`unreachable`,
    retryable). Then watch again: after the last `EventBatch.sequence` if it is still the same server process, else with a
    snapshot. At most one batch waits in this process. A reader that is too slow gets a batch with `gap`. If several threads
    share the stream, each batch goes to one of them.
    """

    def next_batch(self, timeout: Time = 1.0) -> EventBatch | None:
        """The next batch. None: there was none in this time, or the stream has ended (`ended`)."""
    @property
    def ended(self) -> bool:
        """There will be no more batches. False while another thread waits."""
    def close(self) -> None:
        """Ends the stream, also for a thread that waits. Idempotent. The end of a `with` block does the same."""
    def __iter__(self) -> Iterator[EventBatch]: ...
    def __next__(self) -> EventBatch: ...
    def __enter__(self) -> Events: ...
    def __exit__(self, *args: object) -> None: ...

@final
class _RouterFeed:
    """Builds vLLM's KV events on a thread without the GIL. Internal to `connectors.vllm.announcer`, whose thread is its only user."""

    def __new__(
        cls,
        blocks: Namespace,
        segments: Namespace,
        *,
        stored_group: int,
        event_tokens: int,
        hashes_per_block: int,
        segment_blocks: int,
        event_group: int,
        int_hashes: bool,
        locality: str | None,
        ownership: str | None,
    ) -> _RouterFeed: ...
    def add(self, hashes: bytes, token_ids: bytes, tail: bytes, adapter_id: int | None, adapter_name: str | None) -> None:
        """Takes the whole blocks of a finished request: the joined hashes of vLLM's blocks, and native 32-bit token ids."""
    def set_can_load(self, can_load: bool) -> None:
        """While this is False, as it is at first, all blocks are withdrawn."""
    def repeat(self) -> None:
        """Announces all stored blocks again."""
    def take(self, timeout: float) -> tuple[list[bytes], list[str]] | None:
        """Waits for batches, each a MessagePack array of events, and for warnings. None: the thread has ended."""
    def close(self) -> None:
        """Lets the thread withdraw all blocks and end. Does not wait."""

@final
class Client:
    """The endpoint of a server, credentials and timeouts. Each namespace has its own connections.

    `endpoint`: `local:DIR?dram=4GiB&nvme=50GiB` (an embedded server, which is started if none is running), `unix:/path` or
    `http(s)://host:port`. Several nodes of a cluster are separated by commas, and the first one that answers is used.
    None: `KVKEEP_ENDPOINT`, else `http://127.0.0.1:7070`. `token`, `ca_file`: None: `KVKEEP_TOKEN`,
    `KVKEEP_CA`. `name`: name of this client in the log of the server. `instance`: 16 bytes that identify this engine.
    Processes with the same value share their leases. None: random.

    `deadline`: seconds for calls without a deadline. `liveness_timeout`: seconds without a sign of life after which the
    server counts as unreachable. `block_connections`: maximum number of concurrent lookups, gets and puts per namespace.
    Over TCP, a large one takes several connections and threads, and the limit grows with those (`KVKEEP_TCP_THREADS`)
    unless you pass a number.
    `transport`: "socket" (Unix socket), "port" (TCP) or the fastest that works. Raises `Error` (`config`) if the
    configuration is wrong.
    """

    def __new__(
        cls,
        endpoint: str | None = None,
        *,
        token: str | None = None,
        ca_file: str | PathLike[str] | None = None,
        name: str | None = None,
        instance: bytes | None = None,
        deadline: Time = 10.0,
        liveness_timeout: Time = 0.1,
        connect_timeout: Time = 2.0,
        block_connections: int | None = 16,
        transport: Literal["fastest", "socket", "port"] = "fastest",
    ) -> Self: ...
    @property
    def endpoint(self) -> str: ...
    @property
    def public_endpoint(self) -> str:
        """The endpoint without a user and password, for logs."""
    def namespace(
        self,
        name: str,
        layout: KvLayout | None = None,
        weights_id: str | None = None,
        *,
        queues: int = 1,
        max_in_flight: int = 64,
    ) -> Namespace:
        """Opens a namespace. The first call connects. `weights_id`: digest of the model weights and adapters; blocks of other
        weights are misses. `queues`: completion queues, 1 to 16. `max_in_flight`: calls of a queue that are running or wait
        to be polled, 1 to 512.

        Without `layout` and `weights_id`, it opens an existing namespace with its stored layout and current weights, to read what
        engines have stored. An engine must pass both, or it would share blocks with other weights. Unless a namespace has exactly
        this name, `name` can be any run of the parts between "/" and "@", in any letter case. This form waits for the server, and
        raises `Error`: `unknown_namespace` with the existing names, `invalid_argument` with the candidates if there are several,
        `unreachable`, or `late` after the client's deadline."""
    def namespaces(self, *, timeout: Time = 10.0) -> list[dict[str, Any]]:
        """Returns the namespaces of this client's tenant, without those of the server and of private sessions. Each has
        "name", "fingerprint" (as `KvLayout.fingerprint`), "weights_id" and "weights_version". It registers nothing.
        Raises `Error`: `unreachable` if there is no server, or `late` if it does not answer within `timeout` seconds."""

@final
class Namespace:
    """A namespace, with the connections, the I/O thread and the completion queues that this process uses for it."""

    @property
    def name(self) -> str: ...
    @property
    def layout(self) -> KvLayout: ...
    @property
    def instance(self) -> bytes:
        """Identifies this process to servers. A forked child has another one."""
    @property
    def sessions(self) -> Sessions: ...

    # These calls wait at most until their deadline. If the server is unreachable, they wait at most `liveness_timeout`.
    def lookup(
        self,
        keys: Keys,
        *,
        key_len: int | None = None,
        lease: Time | None = None,
        promote: bool = False,
        statuses: bool = False,
        release: int | None = None,
        call: Call | None = None,
    ) -> CachedPrefix:
        """Finds the longest cached prefix. `lease`: take a lease on it for this many seconds (0: the default of the server),
        named by the request id of the call. `promote`: start to load it into DRAM. `statuses`: also return a status per key.
        `release`: end this lease first."""
    def lookup_many(self, queries: Sequence[Query], *, call: Call | None = None) -> list[CachedPrefix]:
        """Looks up several prefixes in one call. If a query is wrong, its result has an `error`, and the others are not
        affected."""
    def lookup_mapped(self, query: Query, *, call: Call | None = None) -> MappedPrefix:
        """Looks up a prefix, takes a lease on it, and returns where its parts are in the memory of the server. For trusted
        processes on the host of the server. The query needs a `lease`. After a miss, or if reading in place is not possible,
        the result has no parts."""
    def lease(
        self, keys: Keys, *, key_len: int | None = None, ttl: Time | None = None, call: Call | None = None
    ) -> tuple[Lease | None, bytes]:
        """Takes a lease on blocks, or extends the lease of the same request id. Returns it with a status code per key."""
    def renew(self, lease: int, *, ttl: Time | None = None, call: Call | None = None) -> Lease | None:
        """Extends a lease. None: it has ended, or the server is unreachable."""
    def keep_renewed(self, lease: Lease) -> None:
        """Renews a lease in the background, until it is released or reaches the server's `limits.max_lease_life_ms`."""
    def release(self, leases: int | Sequence[int] = (), *, requests: Sequence[bytes | str] = ()) -> None:
        """Ends leases, by lease id or by request id. Returns at once and does not fail if the server is unreachable."""
    def report_prompt(
        self, prefix: CachedPrefix | None, *, blocks: int, own: int, requested: int = 0, loaded: int = 0, unvouched_tokens: int = 0,
        disk_busy: bool = False, load_failure: str = "io", request_id: bytes | str | None = None,
    ) -> None:
        """Adds a prompt to the hit rate, and returns at once. `prefix` is the result of its lookup with `statuses` and `Call.reported`, or
        None if that came too late. The others count blocks from the prompt's beginning: all that were looked up, those in the engine's
        own cache, and the ends of its load and of what has arrived. `unvouched_tokens` were not saved, because they depend on KV cache
        from a source that the connector cannot vouch for. With `blocks=0`, only those are reported. `disk_busy`: the stored blocks
        after the load were computed because NVMe would have taken too long. Otherwise they count as `cancelled`. `load_failure`, one
        of `REASONS`, says why requested blocks have not arrived. With the lookup's `request_id`, `kvkeep explain` names a busy disk."""
    def report_holes(self, *, outage_tokens: int = 0, hashing_tokens: int = 0, refused_tokens: int = 0) -> None:
        """Tells `kvkeep status` how many tokens the connector has given up on, and returns at once. Their saves failed because the server
        was unreachable, because the weights were still being hashed, or because the server refused them."""
    def touch(self, keys: Keys, *, key_len: int | None = None, call: Call | None = None) -> int:
        """Counts as a use of the blocks for the eviction policy. Returns how many of them are cached."""
    def get_into(
        self,
        keys: Keys,
        buffers: Buffers,
        blocks: BlockIds | None = None,
        *,
        key_len: int | None = None,
        parts: Parts | None = None,
        lease: int | None = None,
        call: Call | None = None,
    ) -> GetResult:
        """Reads parts into buffers. A part that does not fit into its buffer is a miss with the reason "layout"."""
    def put_from(
        self,
        keys: Keys,
        buffers: Buffers,
        blocks: BlockIds | None = None,
        *,
        key_len: int | None = None,
        parts: Parts | None = None,
        parent: bytes | None = None,
        first_block: int = 0,
        durability: Durability | None = None,
        keep: bool = False,
        unordered: bool = False,
        ttl: Time | None = None,
        priority: int = 0,
        token_ids: Sequence[Sequence[int]] | None = None,
        values: ValueLayout | Sequence[ValueLayout | None] | None = None,
        call: Call | None = None,
    ) -> PutResult:
        """Stores blocks from buffers. `parent`: key of the block before the first one; None: the prefix starts here.
        `first_block`: index of the first block in its prefix. `durability`: "durable" returns after the blocks are flushed to
        NVMe; None: "cached". `keep`: under load, wait instead of dropping blocks that are not on NVMe yet, and write those that
        another put is writing. `unordered`: the blocks do not belong to one prefix. `ttl`: remove the blocks after this many seconds. `token_ids`: one list per key,
        sent to watchers of events. `values`: those that must be finite, for all parts or for each."""

    # These calls do not wait. They return a ticket, or None if the queue is full; then nothing was done.
    def submit_get(
        self,
        keys: Keys,
        buffers: Buffers,
        blocks: BlockIds | None = None,
        *,
        queue: int = 0,
        key_len: int | None = None,
        parts: Parts | None = None,
        lease: int | None = None,
        call: Call | None = None,
    ) -> int | None: ...
    def submit_put(
        self,
        keys: Keys,
        buffers: Buffers,
        blocks: BlockIds | None = None,
        *,
        queue: int = 0,
        key_len: int | None = None,
        parts: Parts | None = None,
        parent: bytes | None = None,
        first_block: int = 0,
        durability: Durability | None = None,
        keep: bool = False,
        unordered: bool = False,
        ttl: Time | None = None,
        priority: int = 0,
        token_ids: Sequence[Sequence[int]] | None = None,
        values: ValueLayout | Sequence[ValueLayout | None] | None = None,
        call: Call | None = None,
    ) -> int | None: ...
    def submit_lookup(
        self, queries: Query | Sequence[Query], *, queue: int = 0, call: Call | None = None
    ) -> int | None: ...
    def poll(self, queue: int = 0, max: int = 64) -> list[Completion]:
        """Returns the oldest completions of a queue. Never waits."""
    def wait(self, queue: int = 0, max: int = 64, timeout: Time = 1.0) -> list[Completion]:
        """As `poll`, but waits for the first completion. Empty: there was none in this time."""
    def event_fd(self, queue: int = 0) -> int:
        """A file descriptor that is readable while the queue has completions. You do not have to read it: it is not readable
        any more when the queue is empty. Do not close it. A forked child has another one."""
    def cancel(self, ticket: int) -> bool:
        """Cancels a submitted call. Its completion arrives at once. Returns whether the call was still running."""
    def cancel_request(self, request_id: bytes | str) -> int:
        """Cancels all submitted calls of a request. Returns how many were still running."""

    def register_region(self, region: Region, *, timeout: Time = 10.0) -> bool:
        """Registers a region with the server now, so that the first call does not have to. False: the server is unreachable
        or refuses it, or the transport has no regions. Calls work in all cases; the next call that reaches the server registers the
        region. For memory of a GPU, this registers the host memory through which its blocks pass."""
    def settle(self, timeout: Time = 1.0) -> bool:
        """Waits until no memory is in doubt any more. Returns whether this is so."""

    def ready(self, timeout: Time = 10.0) -> bool:
        """Waits until the server is reachable and the namespace is registered. Raises `Error` if the server rejects this
        engine (`layout_mismatch`, `stale_weights`, `denied`). In that case, all other calls return misses. With
        `stale_weights`, `context["theirs"]` is the weights id of the namespace."""
    def update_weights(self, weights_id: str, *, call: Call | None = None) -> bool:
        """Makes other weights the current ones. Blocks of the former weights are misses from now on, for all engines. False:
        the server is unreachable."""
    def note(self, name: str, value: str | None = None, *, call: Call | None = None) -> str | None:
        """Atomically stores `value` unless the note exists, and returns the stored value. With `value` None, or with a
        token of the role `read`, it only reads. A note is durable, and lasts until the weights change. A namespace has
        up to 64 notes, with names of up to 64 bytes and values of up to 960 bytes. Raises `Error` if the server is
        unreachable, the weights have changed (`stale_weights`), or the server does not support notes (`version`)."""
    def remove(self, keys: Keys, *, key_len: int | None = None, call: Call | None = None) -> tuple[int, int, int]:
        """Removes blocks. Returns (removed, absent, held): `held` blocks are removed, but their space is free only after
        running reads and leases have ended."""
    def prefetch(
        self, keys: Keys, *, key_len: int | None = None, tier: Tier = "dram", call: Call | None = None
    ) -> tuple[int, int, int]:
        """Starts to load blocks into a faster tier. Returns (started, already there, refused)."""
    def watch_events(
        self,
        *,
        all_namespaces: bool = False,
        snapshot: bool = False,
        after_sequence: int = 0,
        call: Call | None = None,
    ) -> Events:
        """Streams changes of the cached blocks of this namespace, or of all namespaces of the tenant. `snapshot`: begin with
        all cached blocks. `after_sequence`: continue after this event; not together with `snapshot`. The deadline of the call
        applies until the stream is open. Raises `Error` if the server is unreachable or has too many watchers
        (`throttled`)."""
    def describe(self) -> dict[str, Any]:
        """The state of the connection, with these keys:

        * `process`, `instance`, `endpoint`, `namespace`: of this process
        * `handle`: (namespace id, weights version), or None before the registration
        * `state`: "unknown" (no call yet), "ready", "lost", "refused", or "stuck" (the I/O thread does not answer)
        * `why`: why the state is "lost" or "refused"
        * `route`: None, or a dict with `transport` ("socket" or "port"), `to` (path or address), `regions` and `mapped`
          (whether they work), and `why` (why no faster transport is used)
        * `breaker`: state of the circuit breaker
        * `server`, `server_epoch`: name and version of the server, and a number that changes with each of its starts
        * `counters`: as `counters()`
        * `client`: counters of the client
        * `queues`: (running calls, completions) of each queue
        * `regions`: (bytes, is registered) of each region
        * `text`: all of this as text
        """
    def counters(self) -> dict[str, int]: ...
    def inject(self, fault: Literal["none", "refused", "silent", "miss"]) -> None:
        """Simulates an unreachable server, for tests of your program. A forked child does not inherit it."""
    def close(self) -> None:
        """Cancels running calls and ends the I/O thread. Later calls raise `Error`. Idempotent."""
    @property
    def closed(self) -> bool: ...
    def __enter__(self) -> Namespace: ...
    def __exit__(self, *args: object) -> None: ...

@final
class SessionInfo:
    """The state of a session."""

    @property
    def id(self) -> str: ...
    @property
    def state(self) -> Literal["open", "closed"]: ...
    @property
    def durability(self) -> SessionDurability: ...
    @property
    def blocks(self) -> int: ...
    @property
    def tokens(self) -> int: ...
    @property
    def ttl(self) -> float | None: ...
    @property
    def expires_in(self) -> float | None: ...
    @property
    def priority(self) -> int: ...
    @property
    def attributes(self) -> dict[str, str]: ...
    @property
    def parent(self) -> tuple[str, int] | None:
        """The session from which it was forked, and the number of blocks that they share."""
    @property
    def pinned(self) -> Tier | None: ...
    @property
    def finished(self) -> bool: ...
    @property
    def created_unix_ms(self) -> int: ...
    @property
    def changed_unix_ms(self) -> int: ...
    @property
    def appends(self) -> int: ...
    @property
    def weights_current(self) -> bool:
        """False: its blocks were computed with other weights and cannot be used. Its token ids can."""
    @property
    def uid(self) -> int: ...
    @property
    def revision(self) -> str:
        """Names this state of the session, for the arguments `revision` and `if_revision` of later calls."""
    @property
    def replicas(self) -> list[int]:
        """Numbers of the nodes that have all its durable blocks and token ids."""

@final
class Saved:
    """The result of `Sessions.save`."""

    @property
    def session(self) -> SessionInfo:
        """The session afterwards. It has another conversation if another client has saved one at the same time."""
    @property
    def appended(self) -> Appended:
        """The result of the last append, with the number of copies."""
    @property
    def missing_blocks(self) -> int:
        """Number of blocks at the end that were left out, because the first of them is not stored on this node."""
    @property
    def branch(self) -> str | None:
        """The id of the new branch with the former conversation, if there is one."""
    @property
    def dropped(self) -> list[SessionInfo]:
        """The branches that were deleted because the session had too many."""

@final
class Restored:
    """The result of a restore."""

    @property
    def blocks(self) -> int:
        """Blocks in the tier."""
    @property
    def total_blocks(self) -> int: ...
    @property
    def bytes(self) -> int:
        """Bytes in the tier."""
    @property
    def total_bytes(self) -> int: ...
    @property
    def usable_blocks(self) -> int:
        """Length of the longest prefix that an engine can use."""
    @property
    def compute_from_token(self) -> int:
        """The engine must compute from this token on."""
    @property
    def tokens(self) -> int: ...
    @property
    def missing(self) -> list[tuple[int, int, str]]:
        """Runs of missing blocks: (first block, count, reason)."""
    @property
    def weights_current(self) -> bool: ...
    @property
    def late(self) -> bool:
        """The deadline passed before all blocks were loaded."""
    @property
    def lease_id(self) -> int | None: ...
    @property
    def is_whole(self) -> bool: ...
    @property
    def revision(self) -> str | None:
        """Of the state that was loaded. None while the session is returning from the archive, or from a server up to 0.5."""

@final
class Tokens:
    """Token ids of a session."""

    @property
    def ids(self) -> list[int]: ...
    @property
    def content(self) -> list[tuple[int, int, bytes]]:
        """Content without token ids, such as images: (first token, tokens, content id)."""
    @property
    def damaged(self) -> bool: ...
    @property
    def total(self) -> int: ...
    @property
    def revision(self) -> str | None:
        """Of the state that was read. None from a server up to 0.5."""

@final
class Sessions:
    """Sessions are conversations, documents and agents. Put the blocks first, then append them to the session.

    These calls use gRPC and raise `Error` if the server is unreachable. Each takes effect at one moment. A read with `revision` returns
    that state as long as the session has only grown since, and a change with `if_revision` is made only if the session has not changed
    at all. Both raise `conflict` otherwise.
    """

    def open(
        self,
        id: str,
        *,
        durability: SessionDurability | None = None,
        ttl: Time | None = None,
        priority: int = 0,
        attributes: Mapping[str, str] | None = None,
        parent: tuple[str, int] | None = None,
        call: Call | None = None,
    ) -> tuple[SessionInfo, bool]:
        """Opens a session, and creates it if it is new. Returns it and whether it was created. `parent`: (session id, number
        of its first blocks with which the new session begins)."""
    def open_private(
        self,
        id: str,
        *,
        durability: SessionDurability | None = None,
        ttl: Time | None = None,
        priority: int = 0,
        attributes: Mapping[str, str] | None = None,
        call: Call | None = None,
    ) -> tuple[str, SessionInfo, bool]:
        """Opens a session that has a data key of its own and shares no block. Deleting it destroys the key. The first result is the
        name of its namespace: connect to it for all puts, lookups, gets and further calls of the session. The server needs encryption."""
    def append(
        self,
        id: str,
        keys: Keys = (),
        *,
        key_len: int | None = None,
        from_block: int,
        token_ids: Sequence[int] | Buffer = (),
        from_token: int = 0,
        content: Sequence[tuple[int, int, bytes]] = (),
        if_revision: str | None = None,
        call: Call | None = None,
    ) -> Appended:
        """Appends blocks and token ids. `from_block` and `from_token` are the expected lengths; other lengths raise
        `conflict`. Returns the new lengths, and whether this append was done before: (blocks, tokens, repeated), with the
        attributes `copies` and `wanted_copies`. `token_ids`: ints, or a buffer of uint32, int32 or int64."""
    def save(
        self,
        id: str,
        token_ids: Sequence[int] | Buffer,
        keys: Keys = (),
        *,
        key_len: int | None = None,
        durability: SessionDurability | None = None,
        replace: bool = False,
        implicit: bool = False,
        if_revision: str | None = None,
        call: Call | None = None,
    ) -> Saved:
        """Stores a whole conversation: all its token ids, and the keys of its first blocks. Opens the session, and appends what it
        does not have yet. If the conversation diverges from a durable or persistent session, the former one is kept as a branch, unless `replace`
        is set. Several clients can save to one session at the same time. After an error, repeat the call.

        A connector sets `implicit` if its request merely had this id. Without a `durability`, the server can then evict a new session
        until somebody asks to keep it."""
    def branches(self, id: str, *, call: Call | None = None) -> builtins.list[SessionInfo]:
        """The former branches of a session, the newest one first."""
    def get(self, id: str, *, call: Call | None = None) -> SessionInfo: ...
    def list(
        self,
        prefix: str = "",
        *,
        durability: SessionDurability | None = None,
        state: Literal["open", "closed"] | None = None,
        attributes: Mapping[str, str] | None = None,
        all_namespaces: bool = False,
        limit: int = 1000,
        active_only: bool = False,
        call: Call | None = None,
    ) -> builtins.list[SessionInfo]:
        """Idle sessions follow the others, and are read from the archive. `active_only` leaves them out."""
    def keys(self, id: str, *, revision: str | None = None, call: Call | None = None) -> builtins.list[bytes | None]:
        """Keys of its blocks. None for blocks that are not cached on this node."""
    def restore(
        self, id: str, *, tier: Tier = "dram", lease: Time | None = None, call: Call | None = None
    ) -> Restored:
        """Loads the blocks of a session into a tier. At the deadline of the call, it returns with the blocks that were
        loaded."""
    def tokens(
        self, id: str, first: int = 0, count: int | None = None, *, revision: str | None = None, call: Call | None = None
    ) -> Tokens:
        """Token ids from `first` on. `count` None: all."""
    def fork(
        self, id: str, to: str, at_block: int | None = None, *, if_revision: str | None = None, call: Call | None = None
    ) -> tuple[SessionInfo, bool]:
        """Creates the session `to` with the first `at_block` blocks of another one (None: all). Returns it and whether it was
        created."""
    def truncate(
        self, id: str, blocks: int, *, keep_tokens: bool = False, if_revision: str | None = None, call: Call | None = None
    ) -> SessionInfo:
        """Shortens a session to this number of blocks."""
    def pin(self, id: str, tier: Tier = "dram", *, call: Call | None = None) -> SessionInfo:
        """Keeps the blocks of a session in a tier."""
    def unpin(self, id: str, *, call: Call | None = None) -> SessionInfo: ...
    def hint(
        self,
        id: str,
        *,
        finished: bool = False,
        paused: bool = False,
        due_in: Time | None = None,
        priority: int | None = None,
        call: Call | None = None,
    ) -> int:
        """Passes to the eviction policy what you expect of a session. Except for `priority`, the session need not be stored, if a
        recent request has named it. Returns the number of blocks to which this applies."""
    def close(self, id: str, *, call: Call | None = None) -> SessionInfo: ...
    def delete(self, id: str, *, if_revision: str | None = None, call: Call | None = None) -> bool:
        """Deletes a session with its branches. Returns whether it existed."""
