"""The deprecated name of `weights`."""

import warnings

from .weights import of_weights, short

__all__ = ["of_weights", "short"]

warnings.warn(f"{__name__} is deprecated: use kvkeep.connectors.weights", DeprecationWarning, stacklevel=2)
