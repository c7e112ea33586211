"""Files, and the KV cache of documents."""

import base64

import openai
import pytest
from databases import Sqlite
from inputs import about, handbook, pdf
from llama_stack import Stack
from programs import eventually, llama
from scripted_connector import connect, save, stored
from sent_hints import hints_of
from test_responses import ask
from turns import say

TEXT = "Café one\ntwo"
FILES = {
    "pdf": pdf(TEXT.split("\n")),
    "utf-8": TEXT.encode(),
    "windows": TEXT.replace("\n", "\r\n").encode("utf-8-sig") + b"\r\n",
    "utf-16": TEXT.encode("utf-16"),
}
REFUSED = {
    "probably a scan": pdf(["stamp"], [], []),
    "damaged PDF": FILES["pdf"][:200],
    "fonts or structure": FILES["pdf"].replace(b"/F 10", b"/G 10"),
    "neither a PDF nor": b"PK\3\4\24\0\0\0",
    "line 1 is not UTF-8": TEXT.encode("cp1252"),
    "is empty": b"",
}


@pytest.mark.parametrize("kind", FILES)
def test_the_text_of_a_file_opens_its_message(api, engine, kind):
    data = "data:application/octet-stream;base64," + base64.b64encode(FILES[kind]).decode()
    response = ask(api, about("What?", file_data=data, filename="menu"))
    assert engine.prompt() == [("user", f"<document>\n{TEXT}\n<name>menu</name>\n</document>\nWhat?")]
    ask(api, list(api.responses.input_items.list(response.id)))
    assert engine.prompt(0) == engine.prompt(1)


@pytest.mark.parametrize("cause", REFUSED)
def test_a_file_that_cannot_be_read_is_refused_with_the_cause(api, cause):
    with pytest.raises(openai.BadRequestError, match=cause):
        api.files.create(file=REFUSED[cause], purpose="user_data")


def test_a_file_has_a_session_until_it_is_deleted_and_its_conversations_continue(api, engine, server, database):
    file = api.files.create(file=("menü.pdf", FILES["pdf"]), purpose="user_data")
    other = api.files.create(file=b"x", purpose="assistants", expires_after={"anchor": "created_at", "seconds": 3600})
    assert (file.filename, api.files.retrieve(file.id), api.files.content(file.id).read()) == (
        "menü.pdf",
        file,
        FILES["pdf"],
    )
    assert (list(api.files.list(limit=1)), list(api.files.list(purpose="user_data"))) == ([other, file], [file])
    conversation = api.conversations.create().id
    say(api, conversation, about("What?", file_id=file.id))
    eventually(lambda: len(engine.requests) == 2)
    assert engine.prompt(0)[0][1] == engine.prompt(1)[0][1] + "\nWhat?"
    with connect(server, "documents") as namespace:
        save(namespace, hints_of(engine.requests[1]))
        assert stored(namespace) and api.files.delete(file.id).deleted
        eventually(lambda: not stored(namespace), 120)
    say(api, conversation, "And?")
    assert engine.prompt()[0] == engine.prompt(0)[0]
    with pytest.raises(openai.NotFoundError):
        ask(api, about("What?", file_id=file.id))
    database.query("UPDATE files SET expires_at = expires_at - 3600000")
    eventually(lambda: database.count("files") == 0, every=0.2)


@pytest.mark.llama
def test_a_second_conversation_loads_the_document_after_a_restart_of_everything(tmp_path):
    with Stack(llama("model"), gateway_flags=(*Sqlite(tmp_path).flags, "--persistent")) as stack:
        client = stack.gateway.client()
        options = {"temperature": 0, "max_output_tokens": 16}
        file = client.files.create(file=("handbook.pdf", handbook(70)), purpose="assistants").id
        stack.wait_for_log("the KV cache is in namespace")
        client.responses.create(input=about("Which floor has room 7?", file_id=file), user="ada", **options)

        def sessions():
            return sorted(
                each["session_id"][:3] for each in stack.server.ctl("session", "list")["sessions"] if each["blocks"]
            )

        eventually(lambda: sessions() == ["con", "doc"], 120, every=0.3)
        client.delete("/users/ada", cast_to=object)
        eventually(lambda: sessions() == ["doc"], 120, every=0.3)
        stack.server.ctl("fsck", "--collect-garbage")
        stack.server.lose_memory()
        stack.server.start()
        stack.restart_engine()
        stack.wait_for_log("the KV cache is in namespace")
        second = client.responses.create(input=about("What color is the box?", file_id=file), user="bob", **options)
        loaded = second.usage.input_tokens_details.cached_tokens
        tokens = second.usage.input_tokens
        print(f"\n{loaded} of {tokens} tokens were loaded: {second.output_text}")
        assert loaded >= 0.95 * tokens
