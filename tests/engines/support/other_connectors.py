"""Configures `second_store` next to KVKeep. Unlike that module, this one does not import vLLM."""

NAME = "SecondStore"
SECOND_STORE = {"kv_connector": NAME, "kv_connector_module_path": "second_store", "kv_role": "kv_both"}


def together(*connectors, policy="recompute"):
    return {
        "kv_connector": "MultiConnector",
        "kv_role": "kv_both",
        "kv_load_failure_policy": policy,
        "kv_connector_extra_config": {"connectors": list(connectors)},
    }


def order(outcome, tokens=0, is_async=False, arrived=0):
    """Returns `kv_transfer_params` with which the second store loads a prompt up to `tokens`, once.

    | `outcome` | the store |
    |---|---|
    | kept | loads nothing, and keeps the prompt, which must be computed in one step |
    | right | delivers what it has kept |
    | wrong | delivers other values, and reports success |
    | lost | delivers the tokens up to `arrived`, and reports the others as lost, on the last rank only |
    | stuck | does not end its asynchronous load before the request is aborted |
    """
    return {"second_store": {"outcome": outcome, "tokens": tokens, "is_async": is_async, "arrived": arrived}}
