"""An export and an erasure cover the files that only their user has brought, however the requests named that user."""

import pytest
from inputs import about
from plain_api import PlainApi, files_in
from programs import eventually
from sent_hints import hints_of


@pytest.fixture
def api(database_gateway, engine):
    return PlainApi(database_gateway)


def store_uses(api):
    """Returns the texts of Ada's files and of the others. Each says how its file was used."""
    made = []

    def use(text, **fields):
        made.append(text)
        return about("?", file_id=api.upload(text, **fields))

    def of_ada():
        return api.conversation(user="ada")

    api.ask(use("own: in her conversation"), conversation=of_ada())
    api.call(f"conversations/{of_ada()}/items", {"items": use("own: as an item")})
    first = api.ask("hello", safety_identifier="ada")
    api.ask(use("own: after her response"), first)
    api.ask(use("own: in a branch"), first)
    api.ask("It is me.", api.ask(use("own: before she was named")), user="ada")
    talk = api.conversation(items=use("own: before her conversation was named"))
    api.call(f"conversations/{talk}", {"metadata": {}, "user": "ada"})
    api.ask(use("own: under her other name"), conversation=of_ada(), safety_identifier="a-7")
    api.ask(sent := use("own: under one name and then two"), user="ada")
    api.ask(sent, user="ada", safety_identifier="a-7")
    call = {"type": "function_call", "call_id": "1", "name": "read", "arguments": "{}"}
    result = {"type": "function_call_output", "call_id": "1", "output": use("own: from a tool")[0]["content"]}
    api.ask([call, result], conversation=of_ada())
    own = len(made)

    api.ask(use("for assistants", purpose="assistants"), conversation=of_ada())
    api.ask(use("uploaded by Bob", user="bob"), conversation=of_ada())
    for text, other in {
        "also in Bob's conversation": {"conversation": api.conversation(user="bob")},
        "also in Bob's unstored request": {"user": "bob", "store": False},
        "also without a user": {},
    }.items():
        api.ask(sent := use(text), conversation=of_ada())
        api.ask(sent, **other)
    return made[:own], made[own:]


def assert_erases(api, database, own, others):
    assert files_in(api.export("ada")) == own
    assert api.delete("users/ada")["files"] == len(own)
    assert b"own: " not in database.everything()
    assert len(api.listed("files")) == len(others)
    # What he has shared only with her is left to him.
    of_bob = [text for text in others if "Bob" in text]
    assert files_in(api.export("bob")) == of_bob
    assert api.delete("users/bob")["files"] == len(of_bob)
    assert b"Bob" not in database.everything()


def test_a_file_belongs_to_the_user_to_whom_all_its_uses_belong(api, database):
    own, others = store_uses(api)
    own += ["own: unstored", "own: failed", "own: compacted", "own: in a deleted thread"]
    unstored, failed, compacted, deleted = (about("?", file_id=api.upload(text)) for text in own[-4:])
    first = api.ask("hello", user="ada")
    api.ask(unstored, first, store=False)
    assert api.status("responses", {"model": "absent", "input": failed, "previous_response_id": first["id"]}) == 404
    api.call("responses/compact", {"model": first["model"], "input": compacted, "previous_response_id": first["id"]})
    api.ask("It is me.", conversation=(talk := api.conversation(items=deleted)), user="ada")
    api.delete(f"conversations/{talk}")
    assert_erases(api, database, own, others)


def test_the_second_name_of_an_uploader_is_erased_too(api, database):
    api.upload("text", user="cy", safety_identifier="second name")
    api.delete("users/cy")
    assert b"second name" not in database.everything()


def test_an_erasure_finds_the_kv_cache_of_requests_that_do_not_repeat_the_name(api, engine, database):
    def sessions():
        return {hints_of(request).session for request in engine.requests if "Dee" in str(request["messages"])}

    document = about("?", file_id=(file := api.upload("handbook", purpose="assistants")))
    first = api.ask(document, conversation=api.conversation(user="dee"), instructions="About Dee")
    api.ask("Dee again", first, store=False, prompt_cache_retention="24h")
    api.call("responses/compact", {"model": first["model"], "previous_response_id": first["id"]})
    eventually(lambda: len(sessions()) == 4)
    # No gateway works off the jobs of this cluster.
    database.query("INSERT INTO clusters VALUES ('idle')")
    api.delete("users/dee")
    assert sessions() <= set(database.query("SELECT session FROM jobs WHERE cluster = 'idle' AND kind = 'delete'"))
    api.delete(f"files/{file}")
