"""The result of `Sessions.append`. The native module cannot define subclasses of `tuple`."""


class Appended(tuple[int, int, bool]):
    """The tuple (blocks, tokens, repeated), with the number of copies as attributes."""

    copies: int
    """Number of nodes that have all durable blocks and token ids of the session. 0: it has none."""
    wanted_copies: int
    """The setting `cluster.copies`, or 1 without a cluster."""
    revision: str | None
    """The revision that the append has given the session, if it required one."""
