"""The identity of an SGLang engine, from the configuration that SGLang has resolved in this process."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable
from typing import Any

from sglang.srt.arg_groups.arg_utils import namespace_of
from sglang.srt.runtime_context import get_context, get_server_args, process_model_config

from .. import weights
from ..checkpoint import SETTINGS, WEIGHTS, Checkpoint
from ..identity import Identity, Named, Unknown, Weights, digest_of, model_settings, plain
from . import settings
from .options import Options

_FORMATS = {
    **dict.fromkeys(("auto", "gguf", "bitsandbytes", "layered", "flash_rl", "presharded"), WEIGHTS),
    **dict.fromkeys(("safetensors", "fastsafetensors", "instanttensor"), ("*.safetensors",)),
    **dict.fromkeys(("sharded_state", "runai_streamer"), ("*.safetensors",)),
    "mistral": ("consolidated*.safetensors",),
    "pt": ("*.pt",),
    "npcache": ("*.bin",),
}
"""The files that each `--load-format` reads. The other formats get their weights from somewhere else."""
_MORE_WEIGHTS = ("quantization_param_path", "modelopt_checkpoint_restore_path", "kt_weight_path", "uno_lora_path")
_NOT_THE_MODEL = ("context_len", "encoder_only", "language_only", "language_model_only")
"""Server arguments that SGLang copies into the model's configuration."""


def typed_arguments() -> Any | None:
    """Returns the arguments as the user has typed them. None: there is no engine in this process."""
    try:
        return get_server_args()
    except ValueError:
        return None


def resolved(name: str) -> Any:
    """Returns the value that SGLang has chosen for an argument. None: there is no engine, or no such argument."""
    try:
        return get_context().config_leaf(name)
    except ValueError:
        return None


def values_of(names: Iterable[str]) -> dict[str, object]:
    return {name: plain(resolved(name)) for name in names}


def identity_of(options: Options, model_name: str, started_ns: int | None) -> Identity:
    """`started_ns`: a time before the engine read its weights. Raises Unknown."""
    if options.weights_id:
        found: list[Weights] = [Named(options.weights_id)]
    elif typed_arguments() is None:
        found = [Checkpoint.find(options.model_path or model_name)]
    else:
        load_format = resolved("load_format")
        if options.model_path and load_format not in (*_FORMATS, "dummy"):
            # The user says which folder contains the weights that come from somewhere else.
            load_format = "auto"
        elif resolved("weight_cache_mode") == "client" and not options.model_path:
            raise Unknown("they come from a weight cache")
        model = options.model_path or resolved("model_path")
        found = [_checkpoint(model, resolved("revision"), load_format, started_ns)]
        found += [Checkpoint.find(path, loaded_after_ns=started_ns) for path in map(resolved, _MORE_WEIGHTS) if path]
    return Identity(digest_of(_settings()), tuple(found))


def with_draft(identity: Identity, options: Options, started_ns: int | None) -> Identity:
    """Returns the identity of pages that contain the KV cache of the draft model. Raises Unknown."""
    load_format = resolved("speculative_draft_load_format") or resolved("load_format")
    described = values_of(settings.OF_DRAFTS) | {"dummy": load_format == "dummy"}
    if options.draft_weights_id:
        draft: Weights = Named(options.draft_weights_id)
    elif model := resolved("speculative_draft_model_path"):
        draft = _checkpoint(model, resolved("speculative_draft_model_revision"), load_format, started_ns, "config.json")
    else:
        raise Unknown("SGLang names no draft model")
    return Identity(digest_of([identity.configuration, described]), (*identity.weights, draft))


def with_draft_if_known(identity: Identity, options: Options, started_ns: int | None) -> Identity:
    """For pages of the model that also contain layers of the draft. The model checks every token of the draft, so an
    unknown draft can cost speed, but no wrong token."""
    with contextlib.suppress(Unknown):
        return with_draft(identity, options, started_ns)
    return identity


def former_id_of(options: Options, model_name: str, is_draft: bool) -> str | None:
    """Returns the weights id with which KVKeep 0.2 registered a pool of this engine."""
    typed = typed_arguments()
    if options.weights_id:
        former: str | None = options.weights_id
    elif options.model_path or typed is None:
        former = weights.of_weights(options.model_path or model_name)
    else:
        former = None if typed.load_format == "dummy" else weights.of_weights(typed.model_path, typed.revision)
    if former is None or not is_draft:
        return former
    model = getattr(typed, "speculative_draft_model_path", None) or ""
    revision = getattr(typed, "speculative_draft_model_revision", None)
    draft = options.draft_weights_id or weights.of_weights(model, revision)
    return draft and f"{former}+{draft}"


def _settings() -> dict[str, object]:
    if typed_arguments() is None:
        return {}
    model = process_model_config()
    config = model_settings(model.hf_config)
    assert isinstance(config, dict)
    return values_of(settings.IDENTITY + settings.undeclared(namespace_of(type(get_server_args())))) | {
        "config": {key: value for key, value in config.items() if key not in _NOT_THE_MODEL},
        "model": plain([model.dtype, model.quantization]),
        "dummy": resolved("load_format") == "dummy",
    }


def _checkpoint(model: str, revision: str | None, load_format: str, started_ns: int | None, *more: str) -> Checkpoint:
    if load_format not in _FORMATS:
        raise Unknown(f"--load-format {load_format} does not read the model's files")
    if os.environ.get("SGLANG_USE_MODELSCOPE", "").lower() in ("1", "true") and not os.path.exists(model):
        raise Unknown("they come from ModelScope")
    return Checkpoint.find(
        model,
        revision,
        cache_dir=resolved("download_dir"),
        formats=_FORMATS[load_format],
        settings=(*SETTINGS, *more, *(("*.py",) if resolved("trust_remote_code") else ())),
        loaded_after_ns=started_ns,
    )
