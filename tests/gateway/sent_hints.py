"""Reads the hints of a request to the engine, as the connector does."""

import logging

from kvkeep.connectors.hints import HintReader, SessionHints


def hints_of(request: dict) -> SessionHints:
    return HintReader(logging.getLogger()).read(request["kv_transfer_params"]["kvkeep"])
