"""The seeds of random tests, which are the same in every run."""

import os


def seeds(count: int) -> range:
    """KVKEEP_SEED replaces the first seed, and KVKEEP_ROUNDS their number."""
    first = int(os.environ.get("KVKEEP_SEED") or 1)
    return range(first, first + int(os.environ.get("KVKEEP_ROUNDS") or count))
