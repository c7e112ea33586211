"""The guide and the reference agree with their sources. python/tests/test_keys.py checks the vectors in Python."""

import json
import re
import subprocess

from testbed import ROOT

from stock import tools
from stock.guide import EXAMPLE, EXAMPLES, VECTORS, printed

NODE_PROGRAM = """
const { blockKeys, weightsId } = require("./node/keys");
const vectors = require("./vectors.json");
const toMedia = (each) => ({ ...each, firstToken: each.first_token, sha256: Buffer.from(each.sha256, "hex") });
const keysOf = (each) => blockKeys(each.token_ids, each.tokens_per_block, { ...each, media: each.media.map(toMedia) });
JSON.stringify([
  vectors.keys.map((each) => keysOf(each).map((key) => key.toString("hex"))),
  vectors.weights_ids.map((each) => weightsId(each.files, each.settings)),
]);
"""


def snake_case(name):
    return re.sub(r"\B[A-Z]", r"_\g<0>", name).lower()


def test_the_node_example_computes_the_test_vectors():
    keys, weights_ids = json.loads(subprocess.check_output([tools.node(), "--print", NODE_PROGRAM], cwd=EXAMPLES))
    assert keys == [case["keys"] for case in VECTORS["keys"]]
    assert weights_ids == [case["weights_id"] for case in VECTORS["weights_ids"]]


def test_the_guide_states_the_data_of_the_test_vectors():
    page = (ROOT / "docs/getting-started/connectors.md").read_text()
    assert json.loads(printed("getting-started/connectors.md", '"weights_id"')) == EXAMPLE["namespace"]
    assert f"`{EXAMPLE['prompt']}`" in page
    for index, block in enumerate(EXAMPLE["blocks"]):
        assert f"| {index} | `{block['key']}` | `{block['sha256'][:8]}` | {block['first_crc32']} |" in page


def test_the_reference_prints_the_service_config_of_the_examples():
    assert printed("reference/grpc.md", "retryPolicy") == (EXAMPLES / "service-config.json").read_text()


def test_the_reference_lists_every_kind_of_error_with_its_code():
    source = (ROOT / "kvstore/wire/src/convert.rs").read_text()
    kinds = re.findall(r"\(ErrorKind::(\w+), Code::(\w+)\)", source)
    expected = {(snake_case(kind), snake_case(code).upper()) for kind, code in kinds}
    outside_kinds = {("denied", "UNAUTHENTICATED"), ("hello_required", "FAILED_PRECONDITION")}
    rows = re.findall(r"^\| `(\w+)` \| `([A-Z_]+)` \|", (ROOT / "docs/reference/grpc.md").read_text(), re.MULTILINE)
    assert set(rows) == expected | outside_kinds
