"""The seeds of random tests, which are the same in every run. `make test-random` finds a test by its use of these functions."""

import os


def seed_or(default: int) -> int:
    """Returns KVKEEP_SEED, or `default`."""
    return int(os.environ.get("KVKEEP_SEED") or default)


def seeds(count: int, first: int = 1) -> range:
    """KVKEEP_SEED replaces the first seed, and KVKEEP_ROUNDS their number."""
    first = seed_or(first)
    return range(first, first + int(os.environ.get("KVKEEP_ROUNDS") or count))
