"""--max-buffered-bytes limits the real process."""

import pytest
from databases import Sqlite
from memory_loads import messages, peak_ratio
from programs import Gateway
from raw_http import send


@pytest.mark.parametrize("load", ["short messages", "tools", "stored text"])
def test_the_peak_stays_within_one_and_a_half_times_the_limit(server, tmp_path, load):
    assert peak_ratio(load, 16, server.endpoint, *Sqlite(tmp_path).flags) <= 1.5


def test_connections_keep_no_large_buffers(server, postgres):
    assert peak_ratio("audio", 16, server.endpoint, crowd=100) <= 1.5
    assert peak_ratio("stored document", 32, server.endpoint, *postgres.new_database().flags) <= 1.5


def test_a_request_that_can_never_fit_is_told_so_and_a_large_reply_still_passes(recorder, server):
    with Gateway(recorder.url, server.endpoint, "--max-buffered-bytes", "1MiB") as gateway:
        for given in (messages(1000), "x" * 8_000_000):
            reply = send(gateway, "/v1/responses", {"input": given})
            assert reply.start == 413 and "--max-buffered-bytes" in reply.json["error"]["message"]
        recorder.replies["/v1/completions"] = (
            200,
            {},
            (large := {"text": "x" * 2_000_000, "usage": {"prompt_tokens": 1}}),
        )
        assert send(gateway, "/v1/completions", {}).json == large


def test_a_conversation_that_has_outgrown_the_memory_can_be_deleted(client, engine, server):
    path = f"/v1/conversations/{client.conversations.create(items=messages(1, 'x' * 500_000)).id}"
    with Gateway(engine.url, server.endpoint, "--max-buffered-bytes", "1MiB") as gateway:
        assert [send(gateway, path, method=method).start for method in ("GET", "DELETE", "GET")] == [413, 200, 404]


def test_large_items_keep_their_place_among_small_ones(api, engine):
    texts = [str(number) * size for number, size in enumerate([1, 60_000, 2, 90_000, 3])]
    conversation = api.conversations.create(items=[{"role": "user", "content": text} for text in texts]).id
    items = api.conversations.items.list(conversation).data[::-1]
    assert [item.content[0].text for item in items] == texts
    for given in ({"input": [{"id": item.id} for item in items]}, {"conversation": conversation, "input": []}):
        api.responses.create(**given)
        assert [word for _, text in engine.prompt() for word in text.split()] == texts
