"""Session files hold the long conversations that the gateway stores as token ids."""

import tarfile
from array import array

import kvkeep

PIECE_IDS = 1 << 18
PIECES = 65


def test_more_than_64_mib_of_token_ids_survive_export_and_import(own, tmp_path):
    # Small ids take a debug build the least time to send.
    pieces = [array("I", range(n, n + 32)) * (PIECE_IDS // 32) for n in range(PIECES)]
    call = kvkeep.Call(deadline=60)
    with own.namespace(liveness_timeout=60) as ns:
        ns.sessions.open("photos", durability="durable", call=call)
        for n, ids in enumerate(pieces):
            ns.sessions.append("photos", [], from_block=0, token_ids=ids, from_token=n * PIECE_IDS, call=call)
    session = ("--timeout-ms", "1min", "session")
    own.ctl(*session, "export", "photos", tmp_path / "first.tar")
    own.ctl(*session, "import", tmp_path / "first.tar", "--id", "copy")
    own.ctl(*session, "export", "copy", tmp_path / "second.tar")
    with tarfile.open(tmp_path / "second.tar") as file:
        is_same = file.extractfile("tokens.u32").read() == b"".join(pieces)
    assert is_same
