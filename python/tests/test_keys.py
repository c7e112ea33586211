"""`kvkeep.keys` computes what docs/getting-started/connectors.md specifies. The guide's Python example links to the same file."""

import json
from operator import itemgetter

import pytest
from kvkeep.keys import Media, block_keys, weights_id
from testbed import ROOT

VECTORS = json.loads((ROOT / "proto/examples/vectors.json").read_text())


@pytest.mark.parametrize("case", VECTORS["keys"], ids=itemgetter("name"))
def test_keys_equal_the_test_vectors(case):
    media = [Media(each["first_token"], each["tokens"], bytes.fromhex(each["sha256"])) for each in case["media"]]
    inputs = {"salt": case["salt"], "adapter": case["adapter"], "media": media}
    keys = block_keys(case["token_ids"], case["tokens_per_block"], **inputs)
    assert [key.hex() for key in keys] == case["keys"]


@pytest.mark.parametrize("case", VECTORS["weights_ids"], ids=itemgetter("name"))
def test_weights_ids_equal_the_test_vectors(case):
    assert weights_id(case["files"], case["settings"]) == case["weights_id"]


def test_another_image_changes_the_keys_from_its_first_block_on():
    cat, dog = (block_keys(range(12), 4, media=[Media(7, 1, digest * 32)]) for digest in (b"c", b"d"))
    assert [one == other for one, other in zip(cat, dog)] == [True, False, False]


def test_inputs_that_would_silently_give_no_keys_or_a_shared_id_are_refused():
    with pytest.raises(ValueError, match="at least 1, but is -1"):
        block_keys(range(8), -1)
    with pytest.raises(ValueError, match="files is empty"):
        weights_id({}, {"dtype": "bf16"})
