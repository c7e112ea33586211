"""Every setting of vLLM is part of the identity or declared harmless. No engine is run."""

import ast
import copy
import dataclasses
import os
import subprocess
import sys

import pytest
from harness import MODELS
from kvkeep._check import architectures
from kvkeep.connectors import versions
from kvkeep.connectors.identity import digest_of
from kvkeep.connectors.vllm.settings import SECTIONS, adapter_settings_of, settings_of
from sources import source_of


def settings_in(version):
    """Returns the names of the settings of a release by class."""
    folder = source_of("vllm", version) / "vllm/config"
    classes = [node for path in folder.glob("*.py") for node in ast.parse(path.read_text()).body]
    return {
        node.name: [field.target.id for field in node.body if isinstance(field, ast.AnnAssign)]
        for node in classes
        if isinstance(node, ast.ClassDef) and node.name in SECTIONS
    }


def configuration(**arguments):
    from vllm.engine.arg_utils import EngineArgs

    return EngineArgs(
        **{"model": str(MODELS / "small"), "skip_tokenizer_init": True} | arguments
    ).create_engine_config()


def digest(config):
    return digest_of([settings_of(config), adapter_settings_of(config)])


@pytest.fixture(scope="module")
def plain():
    return configuration()


@pytest.mark.parametrize("version", versions.TESTED["vllm"])
def test_each_setting_is_in_the_identity_or_declared_harmless(version):
    found = settings_in(version)
    assert found.keys() == SECTIONS.keys()
    undeclared = {name: section.undeclared(found[name]) for name, section in SECTIONS.items()}
    assert not any(undeclared.values()), f"decide about these in connectors/vllm/settings.py: {undeclared}"


def test_each_declared_setting_exists_and_is_declared_once():
    releases = [settings_in(version) for version in versions.TESTED["vllm"]]
    for name, section in SECTIONS.items():
        declared = " ".join(section).split()
        assert len(declared) == len(set(declared)), name
        assert set(declared) <= {setting for release in releases for setting in release[name]}, name


def test_each_setting_of_the_identity_changes_it():
    from vllm.config import MultiModalConfig

    config = configuration(enable_lora=True)
    config.model_config.multimodal_config = MultiModalConfig()
    sections = [config, config.model_config.multimodal_config]
    sections += [getattr(config, field.name) for field in dataclasses.fields(config)]
    before = digest(config)
    tried = set()
    for section in (each for each in sections if type(each).__name__ in SECTIONS):
        tried.add(type(section).__name__)
        for name in set(SECTIONS[type(section).__name__].identity.split()) & vars(section).keys():
            value = vars(section)[name]
            vars(section)[name] = "another value"
            assert digest(config) != before, name
            vars(section)[name] = value
    assert tried == SECTIONS.keys() - {"SpeculativeConfig"}


@pytest.mark.parametrize(
    "arguments",
    [
        {"quantization": "fp8"},
        {"kv_cache_dtype": "fp8"},
        {"hf_overrides": {"rms_norm_eps": 0.1}},
        {"hf_overrides": lambda config: setattr(config, "hidden_act", "gelu") or config},
        {"load_format": "dummy"},
        {"speculative_config": {"method": "draft_model", "model": str(MODELS / "medium"), "num_speculative_tokens": 2}},
    ],
    ids=lambda arguments: next(iter(arguments)),
)
def test_an_argument_that_changes_the_computation_changes_the_identity(plain, arguments):
    assert digest(configuration(**arguments)) != digest(plain)


def test_the_type_of_the_activations_counts_beside_that_of_the_cache():
    half, brain = (configuration(dtype=dtype, kv_cache_dtype="fp8") for dtype in ("float16", "bfloat16"))
    assert digest(half) != digest(brain)


def test_the_context_length_counts_only_if_it_chooses_the_rope(plain):
    assert digest(configuration(max_model_len=512, max_num_seqs=3, served_model_name="other", seed=5)) == digest(plain)
    factors = {"short_factor": [1.0] * 32, "long_factor": [4.0] * 32, "original_max_position_embeddings": 1024}
    rope = {"rope_parameters": {"rope_type": "longrope", "rope_theta": 1e4} | factors}
    short, long = (configuration(hf_overrides=copy.deepcopy(rope), max_model_len=length) for length in (1024, 4096))
    assert digest(short) != digest(long)


@pytest.mark.parametrize(("architecture", "identities"), [("gated delta", 2), ("llama", 1)])
def test_the_number_of_drafted_tokens_counts_only_with_recurrent_state(tmp_path, architecture, identities):
    config = configuration(
        model=architectures.model(architecture, tmp_path),
        dtype="bfloat16",
        speculative_config={"method": "ngram", "num_speculative_tokens": 2, "prompt_lookup_max": 3},
    )
    before = digest(config)
    config.speculative_config.num_speculative_tokens = 3
    assert len({before, digest(config)}) == identities


def test_a_variable_that_reorders_the_bytes_counts(plain, monkeypatch):
    before = digest(plain)
    monkeypatch.setenv("VLLM_ROCM_SHUFFLE_KV_CACHE_LAYOUT", "1")
    assert digest(plain) != before


def test_a_setting_of_a_newer_release_counts(plain):
    newer = dataclasses.make_dataclass("LoadConfig", ["load_format", "rotate_keys"])
    one = copy.copy(plain)
    other = copy.copy(plain)
    one.load_config = newer("auto", True)
    other.load_config = newer("auto", False)
    assert digest(one) != digest(other)


def test_the_identity_is_the_same_in_another_process_and_folder(plain, tmp_path):
    (tmp_path / "moved").symlink_to(MODELS / "small")
    program = f"import test_vllm_settings as t; print(t.digest(t.configuration(model='{tmp_path}/moved')))"
    environment = os.environ | {"PYTHONHASHSEED": "7"}
    other = subprocess.run([sys.executable, "-c", program], env=environment, capture_output=True, text=True, check=True)
    assert other.stdout.split()[-1] == digest(plain)
