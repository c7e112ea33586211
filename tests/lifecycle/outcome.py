"""What a user has seen of one life of a command."""

from dataclasses import dataclass, field


@dataclass
class Outcome:
    is_struck: bool = False
    """It has reached the phase of its event."""
    is_stopped: bool = False
    """It was still serving after its events, and got SIGTERM."""
    status: int | None = None
    """None: it did not end."""
    answers: dict[str, str | None] = field(default_factory=dict)
    """The `first` one, the one `running` during the event, the one `after` it, and the one on a `recovered` disk."""
    left: list[str] | None = None
    """The roles of the processes that have outlived it, without the server."""
    server_stays: bool | None = None
    caches: list[str] = field(default_factory=list)
    """At each look, the cache was `on`, or its absence was `reported` by a metric, or it was `silent`."""
    lost: list[str] = field(default_factory=list)
    """The turns of this or a former life that should be stored, and are not."""
    sizes: dict[str, int] = field(default_factory=dict)
    free_shm: int | None = None
    output: str = field(default="", repr=False)
